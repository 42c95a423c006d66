"""MuJoCo's models and data are restored with the arrays and tensors that view them."""

import os
import sys

from tests.stacks.checks import MARKS, SCRIPTS, check_exact_recoveries
from tests.transparent.harness import JobDescription, Kill
from tests.unit.transparent.snapshot import running

pytestmark = MARKS


def test_every_commit_point_of_a_simulation_is_restored(tmp_path, monkeypatch):
    monkeypatch.setitem(running.ENVIRONMENT, "PYTHONPATH", os.pathsep.join(sys.path))
    running.assert_restorable(SCRIPTS / "mujoco_snapshots.py", tmp_path)


def test_a_job_with_views_of_a_simulation_is_recovered_exactly(tmp_path):
    check_exact_recoveries(tmp_path, JobDescription(SCRIPTS / "mujoco_views.py"), Kill(18), Kill(27))
