"""The time from killing a rank until the dashboard shows the incident in Chromium.

The job is DDP with two ranks and a hot spare under `keepstep run`. The page notes when it has drawn the incident,
and when it has drawn the timeline of the finished recovery.
"""

from __future__ import annotations

import os
import random
import signal
import statistics
import sys
import tempfile
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))  # the repository root

from benchmarks.support.common import Options, start, table, write_results
from tests.browser.chromium import Chromium, find_chromium
from tests.browser.dashboard import Dashboard, printed_url
from tests.integration.jobs import HOT
from tests.integration.paused_job import UNLIMITED, paused_job

SEED = 1
KILLS_PER_JOB = 2
ARGUMENTS = ("--no-loader", "--step-s", "0.05", "--until", str(UNLIMITED), *HOT)
# Stores the Unix time of the first frame that has each element.
WATCH = """window.seen = {{}};
(function watch(selectors) {{
  for (const [name, selector] of Object.entries(selectors)) {{
    if (document.querySelector(selector)) seen[name] ??= Date.now() / 1000;
  }}
  if (!seen.timeline) requestAnimationFrame(() => watch(selectors));
}})({{incident: "#incident-{number}", timeline: "#incident-{number}:not(.open) .phase"}})"""


def measure(chromium: Chromium, folder: Path, chance: random.Random) -> list[tuple[float, float]]:
    """Run one job. Return the delays of the incident and of its timeline, for each kill."""
    folder.mkdir()
    delays = []
    with paused_job(folder, ARGUMENTS, ranks=2) as job:
        job.resume()
        page = Dashboard(chromium, printed_url(lambda: job.output))
        for rank in range(KILLS_PER_JOB):
            job.ready("hot")
            page.wait_for("#protection .good")
            time.sleep(chance.uniform(0, 2))  # any phase of the page's polling
            status = job.status()
            chromium.evaluate(WATCH.format(number=status["incidents"] + 1))
            killed_s = time.time()
            os.kill(next(one["pid"] for one in status["workers"] if one["rank"] == rank), signal.SIGKILL)
            seen = page.wait("seen.timeline && seen", then=lambda: time.sleep(0.5))
            delays.append((seen["incident"] - killed_s, seen["timeline"] - killed_s))
    return delays


def main(options: Options) -> None:
    if find_chromium() is None:
        raise SystemExit("Chromium is not installed (Debian: apt-get install chromium)")
    chance = random.Random(SEED)
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder,
        Chromium(Path(folder) / "chromium") as chromium,
    ):
        jobs = [Path(folder) / f"job{number}" for number in range(1 if options.quick else 10)]
        delays = [pair for job in jobs for pair in measure(chromium, job, chance)]
    figures, rows = {"dashboard_kills": float(len(delays))}, []
    for name, values in zip(("incident", "timeline"), zip(*delays, strict=True), strict=True):
        figures |= {f"{name}_shown_s": statistics.median(values), f"{name}_shown_max_s": max(values)}
        rows.append((name, statistics.median(values), max(values)))
    print(table((f"shown after {len(delays)} kills", "median s", "maximum s"), rows))
    write_results(options, figures, seeds={"kills": SEED})


if __name__ == "__main__":
    start(main, __doc__)
