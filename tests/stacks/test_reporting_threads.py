"""Threads that only report cost a job neither its protection nor its verification."""

from tests.stacks.checks import MARKS, SCRIPTS
from tests.transparent.harness import JobDescription, Kill, check
from tests.transparent.harness.drills import Drills

pytestmark = MARKS


def test_tensorboardx_and_progress_bars_recover_exactly(tmp_path):
    job = JobDescription(SCRIPTS / "reporting_threads.py", ignored=["*tfevents*"])
    outcome = check(tmp_path, job, [Drills(), Kill(20, ranks=(0,))])
    assert [incident["bit_exact"] for incident in outcome.incidents] == [True], outcome.describe()
