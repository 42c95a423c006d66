"""Protection returns as soon as an asynchronous save has ended."""

from __future__ import annotations

from tests.stacks.checks import MARKS, SCRIPTS
from tests.transparent.harness import JobDescription, Kill, check

pytestmark = MARKS


def test_failure_three_steps_after_a_save_is_recovered(tmp_path):
    job = JobDescription(SCRIPTS / "asynchronous_save.py", volatile=("*.metadata",))
    [incident] = check(tmp_path, job, [Kill(at="soon after the save")]).incidents
    assert "inexact_reason" not in incident
