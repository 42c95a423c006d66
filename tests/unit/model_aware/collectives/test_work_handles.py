"""The handles that a script gets for its collectives never hide an abort."""

from unittest.mock import Mock

import pytest
import torch

from keepstep.model_aware.collectives.work import BackgroundWork, GuardedWork
from keepstep.worker.groups.cuda_work import DeviceWork


@pytest.mark.parametrize("method", ["wait", "get_future"])
def test_background_thread_learns_of_an_aborted_gpu_collective(method):
    group = Mock(wait_for=Mock(side_effect=RuntimeError("aborted")))
    work = BackgroundWork(Mock(spec=DeviceWork), group, "allreduce")
    with pytest.raises(ConnectionError, match="allreduce: aborted"):
        getattr(work, method)()


def test_future_of_a_gpu_collective_has_its_result():
    tensor = torch.ones(1)
    work = BackgroundWork(Mock(spec=DeviceWork), Mock(), "allreduce", [tensor])
    assert work.get_future().value()[0] is tensor


def test_future_of_a_cpu_collective_does_not_block():
    group = Mock()
    work = BackgroundWork(Mock(), group, "allreduce")
    assert work.get_future() is work.inner_work.get_future()
    group.wait_for.assert_not_called()


@pytest.mark.parametrize(
    ("kind", "is_completed", "is_checked"),
    [(DeviceWork, True, True), (DeviceWork, False, False), (object, True, False)],
)
def test_polling_checks_the_result_of_a_completed_gpu_collective(kind, is_completed, is_checked):
    operation = Mock(work=Mock(spec=kind), is_completed=lambda: is_completed)
    assert GuardedWork(operation, Mock()).is_completed() == is_completed
    assert operation.wait_for_result.called == is_checked
