"""A GPU job's shuffled stream continues from a saved copy of its buffer."""

from pathlib import Path

import pytest

from tests.transparent.harness import JobDescription, Kill, check
from tests.transparent.test_buffers import NO_DRILLS, logs_of

pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("baselines")]
SCRIPT = Path(__file__).with_name("scripts") / "shuffled_images.py"


def test_spawned_worker_with_pinned_batches_reads_only_what_came_after_a_copy(tmp_path):
    job = JobDescription(SCRIPT, options=NO_DRILLS, unverified="drill")
    outcome = check(tmp_path, job, [Kill(110, ranks=(1,))])
    assert logs_of(outcome).count("prepared the early image") == 2, outcome.describe()
