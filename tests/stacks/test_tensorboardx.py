"""tensorboardX passes the tests of TensorBoard's event files, and a job that uses it recovers."""

import dataclasses

import pytest

from keepstep.transparent.integrations.tensorboard import TensorBoardX
from tests.stacks.checks import MARKS, SCRIPTS
from tests.transparent.harness import JobDescription, Kill, Stop
from tests.transparent.harness.commands import command
from tests.transparent.harness.drills import Drills
from tests.transparent.harness.life_cycle import MIGRATION, LifeCycle
from tests.unit.transparent.integrations.test_tensorboard import TestEventFile, start, steps_by_file  # noqa: F401

pytestmark = MARKS


@pytest.fixture
def resource():
    return TensorBoardX


def test_a_rank_whose_file_has_the_same_name_keeps_the_events(start, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setattr("time.time", lambda: 1e9)
    rank = start(host="node")
    rank.train(0)
    start(host="node")
    rank.train(1)
    assert steps_by_file(tmp_path) == [[0, 1]]


class TestWholeCurves(LifeCycle):
    job = JobDescription(
        SCRIPTS / "event_files.py", options=("--checkpoint-every", "8steps"), ignored=("*tfevents*",)
    )
    plan = (
        Drills(step=6),
        Kill(21, ranks=(0,)),
        Kill(25, ranks=(0,)),
        Stop(32, saved=True),
        Kill(36, ranks=(0,)),
        dataclasses.replace(command("migrate", "--rank", "0"), pace_s=MIGRATION.pace_s),
    )
