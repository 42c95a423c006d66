"""`keepstep rehearse` on GPUs."""

import pytest

from tests.transparent.test_rehearsal import LAYOUTS, assert_saves_and_agrees

pytestmark = pytest.mark.timeout(900)


@LAYOUTS
@pytest.mark.usefixtures("baselines")
def test_job_equals_its_baseline_after_a_rehearsal(tmp_path, layout):
    assert_saves_and_agrees(tmp_path, layout)
