"""An early warm-up gives way when its node runs short of memory, but not once the job depends on it."""

import subprocess
import sys
from pathlib import Path

import pytest

from keepstep.exit_codes import EXIT_WARM_UP_STOPPED

PROGRAM = """
import time
from keepstep.transparent.sandbox import early_warm_up
shortage = None
early_warm_up.begin(lambda: shortage)
time.sleep(0.2)
print("running", flush=True)
{assignment}
shortage = "no memory is left"
time.sleep({wait_s})
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("assignment", "wait_s", "status"), [("", 30, EXIT_WARM_UP_STOPPED), ("early_warm_up.end()", 0.5, 0)]
)
def test_lack_of_memory_ends_only_a_warm_up_without_a_rank(assignment, wait_s, status):
    program = PROGRAM.format(assignment=assignment, wait_s=wait_s)
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.returncode, done.stdout) == (status, "running\n")
    assert ("no memory is left" in done.stderr) == bool(status)


SCORES = """
from pathlib import Path
from keepstep.transparent.sandbox import early_warm_up
score = Path("/proc/self/oom_score_adj")
early_warm_up.begin(lambda: None)
print(int(score.read_text()))
early_warm_up.end()
print(int(score.read_text()))
"""


@pytest.mark.slow
def test_kernel_kills_a_warm_up_first_until_it_has_a_rank():
    usual = Path("/proc/self/oom_score_adj").read_text().strip()
    scores = subprocess.check_output([sys.executable, "-c", SCORES], text=True, timeout=60)
    assert scores.split() == ["1000", usual]
