"""Views of host and GPU memory keep sharing it through drills and recoveries."""

import pytest

from tests.transparent.harness import JobDescription, Kill, check
from tests.transparent.harness.drills import Drills

pytestmark = [pytest.mark.timeout(400), pytest.mark.usefixtures("baselines")]


def test_a_job_that_reads_its_state_through_views_is_recovered_exactly(tmp_path):
    outcome = check(tmp_path, JobDescription("shared_memory.py"), [Drills(), Kill(23)])
    assert outcome.incidents[0]["bit_exact"], outcome.describe()
