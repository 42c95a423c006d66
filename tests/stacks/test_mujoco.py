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


LARGE_MODEL = """
    import os
    import mujoco
    if os.environ.get("AS_RELEASED"):  # release 0.4.0 had no rules for MuJoCo
        from keepstep.transparent.integrations import mujoco as rules
        from keepstep.transparent.snapshot import heap as heaps
        rules._Structs.applies = lambda self, obj: False
        heaps.VERSION = 3
    model = mujoco.MjModel.from_xml_string(
        '<mujoco><asset><hfield name="ground" nrow="1200" ncol="1200" size="1 1 1 1"/></asset>'
        '<worldbody><body><freejoint/><geom size="1"/></body></worldbody></mujoco>'
    )
    data = mujoco.MjData(model)
    for step in range(3):
        mujoco.mj_step(model, data)
        commit()
    report(data.qpos.tolist())
"""


def test_a_released_snapshot_with_the_digest_of_a_large_model_is_restored(tmp_path, monkeypatch):
    monkeypatch.setitem(running.ENVIRONMENT, "PYTHONPATH", os.pathsep.join(sys.path))
    script = running.write_script(tmp_path, LARGE_MODEL)
    monkeypatch.setenv("AS_RELEASED", "1")
    original = running.record(script, tmp_path)
    monkeypatch.delenv("AS_RELEASED")
    restored = running.restore(script, tmp_path)
    # The first snapshot has a digest of the data too, which no other process could reproduce in that release either.
    assert [report["outcome"] for report in restored[1:]] == [original["outcome"]] * 2, restored
