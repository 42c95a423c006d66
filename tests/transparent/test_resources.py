"""Nothing piles up in a rank: neither garbage with each step, nor descriptors and threads with each recovery."""

from __future__ import annotations

import json
import time
from pathlib import Path

import psutil
import pytest

from keepstep.worker.groups.gloo import HOLD_S
from tests.transparent.harness import Call, JobDescription, Kill, run_protected
from tests.transparent.harness.drills import Drills

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

# gloo never ends an operation whose peer died in the middle of a message, so its group must stay.
# With this test's small messages, that follows a few kills in a thousand.
MAX_KEPT_GROUPS = 2
FDS_PER_GROUP = 4
THREADS_PER_GROUP = 3


@pytest.mark.parametrize(("layout", "steps"), [("ddp", 1020), ("fsdp", 220)])
def test_steps_leave_no_garbage(tmp_path: Path, layout: str, steps: int) -> None:
    outcome = run_protected(tmp_path, JobDescription("resources.py", [layout, str(steps), "64"], spares=0))
    assert outcome.exit_code == 0 and "protection off" not in outcome.console, outcome.describe()
    assert [json.loads(text) for name, text in outcome.files().items() if "garbage" in name] == [{}, {}]


def test_recoveries_leave_no_descriptors_or_threads(tmp_path: Path) -> None:
    counts: list[tuple[int, int, int]] = []

    def count(run_dir: Path) -> None:
        """Take the least counts of the survivor. It closes a generation's connections after HOLD_S."""
        survivor, samples = psutil.Process(int((run_dir.parent / "outputs" / "pid-0").read_text())), []
        time.sleep(HOLD_S)
        for _ in range(10):
            samples.append((survivor.num_fds(), survivor.num_threads()))
            time.sleep(0.2)
        kept = (run_dir / "logs" / "worker-0.stderr").read_text().count("kept a group")
        counts.append((min(fds for fds, _ in samples), min(threads for _, threads in samples), kept))

    # The collector is off from step 20, so nothing is freed by chance.
    measure = Call(20, count, pace_s=60.0)
    # The first drills come first: one that waits for the held job keeps a connection to its rank.
    plan = [Drills(), *[Kill(20)] * 5, measure, *[Kill(20)] * 15, measure]
    outcome = run_protected(
        tmp_path, JobDescription("resources.py", ["ddp", "130", "64"], timeout_s=550.0), plan
    )
    assert outcome.exit_code == 0 and not outcome.pending, outcome.describe()
    (early_fds, early_threads, early_kept), (late_fds, late_threads, late_kept) = counts
    kept = late_kept - early_kept
    assert kept <= MAX_KEPT_GROUPS, counts
    assert late_fds <= early_fds + kept * FDS_PER_GROUP, counts
    assert late_threads <= early_threads + kept * THREADS_PER_GROUP, counts
