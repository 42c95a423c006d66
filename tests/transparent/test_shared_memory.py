"""Views keep sharing memory with their owners through drills and recoveries."""

from pathlib import Path

from tests.stacks.checks import MARKS, check_exact_recoveries
from tests.transparent.harness import JobDescription, Kill

pytestmark = MARKS


def test_a_job_that_reads_its_state_through_views_is_recovered_exactly(tmp_path):
    job = JobDescription(Path(__file__).with_name("scripts") / "shared_memory.py")
    check_exact_recoveries(tmp_path, job, Kill(16), Kill(23))
