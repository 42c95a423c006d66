"""Polars needs no integration: its objects pickle the native parts that a snapshot cannot read."""

from tests.stacks.checks import MARKS, SCRIPTS, check_exact_recoveries
from tests.transparent.harness import JobDescription, Kill

pytestmark = MARKS


def test_frames_in_a_dataset_are_recovered_exactly(tmp_path):
    check_exact_recoveries(tmp_path, JobDescription(SCRIPTS / "polars_labels.py"), Kill(18))
