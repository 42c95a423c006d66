"""The CPU time of the fleet monitor's analysis per window, from encoded reports to documents and plans.

The reports are simulated: 32 hosts per leaf, 16 spines, traced paths, and one lossy uplink.
"""

from __future__ import annotations

import gc
import json
import statistics
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))  # the repository root

from benchmarks.support.common import Options, start, table, write_results
from keepstep.monitor.network.analysis import GC_THRESHOLD, Analyser, DocumentSaver
from keepstep.monitor.network.collector import Collector
from keepstep.monitor.network.documents import decode_summary
from keepstep.monitor.network.encoding import decode_plans, encode_lines
from keepstep.monitor.network.windows import choose_window_s
from tests.support.net_reports import SimulatedFleet

WINDOWS_WITHOUT_DATA = 3


def measure(size: int, windows: int) -> tuple[float, float, float]:
    """Return the CPU time of the first measured window, the median of the later ones, and the parent's."""
    fleet = SimulatedFleet(size, hosts_per_leaf=32, spines=16, lost={"h5": 1})
    analyser = Analyser(Collector(), DocumentSaver(None))
    frames = analyser.respond(fleet.hosts, {}, {})
    times_s = []
    for _ in range(WINDOWS_WITHOUT_DATA + windows):
        hosts = json.loads(frames[0])["plans"]
        plans = dict(zip(hosts, map(decode_plans, frames[-len(hosts) :]), strict=True))
        reports = {host: encode_lines(answers) for host, answers in fleet.exchange(plans).items()}
        started_s = time.process_time()
        frames = analyser.respond(fleet.hosts, reports, {})
        times_s.append(time.process_time() - started_s)
    started_s = time.process_time()
    summary = decode_summary(frames[1])
    parent_s = time.process_time() - started_s
    if not summary.findings or len(summary.clocks) != size:
        raise SystemExit("the analysis missed the lossy uplink or a clock")
    first_s, *later_s = times_s[WINDOWS_WITHOUT_DATA:]
    return first_s, statistics.median(later_s), parent_s


def main(options: Options) -> None:
    gc.set_threshold(GC_THRESHOLD)
    figures: dict[str, float] = {}
    rows = []
    for size in (128,) if options.quick else (128, 1024):
        first_s, window_s, parent_s = measure(size, 4)
        figures |= {f"analysis_{size}_s": window_s, f"analysis_{size}_first_s": first_s}
        rows.append((size, f"{first_s:.2f}", f"{window_s:.2f}", f"{parent_s:.3f}", choose_window_s(size)))
    print(
        table(("hosts", "first window s", "later windows s", "summary in parent s", "default window s"), rows)
    )
    write_results(options, figures, packages=("numpy", "scipy"))


if __name__ == "__main__":
    start(main, __doc__)
