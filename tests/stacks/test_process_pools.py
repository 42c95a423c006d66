"""A script's own process pools do not keep it from being verified."""

from tests.stacks.checks import MARKS, SCRIPTS, check_exact_recoveries
from tests.transparent.harness import JobDescription, Kill

pytestmark = MARKS


def test_a_job_with_the_pools_of_three_packages_recovers_exactly(tmp_path):
    job = JobDescription(SCRIPTS / "process_pools.py", environment={"HF_HUB_OFFLINE": "1"})
    check_exact_recoveries(tmp_path, job, Kill(21))
