"""tensorboardX passes the tests of TensorBoard's event files, and a job that uses it recovers."""

import pytest

from keepstep.transparent.integrations.tensorboard import TensorBoardX
from tests.stacks.checks import MARKS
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
