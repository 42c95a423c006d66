"""Only an unforeseen error in a restore is reported as Keepstep's own."""

from unittest.mock import MagicMock

import pytest
import torch
import torch.distributed as dist

from keepstep.core.failure_reports import RESTORE_CRASHED
from keepstep.worker.groups.cuda_group import CommunicatorSetupError
from keepstep.worker.session.recovery.recovery_steps import attempt, reporting_own_errors
from keepstep.worker.tensors.tensors import dtype_named
from keepstep.worker.transfer import TransferError


def reported_reason(work) -> str:
    session = MagicMock()

    def restore(generation):
        with reporting_own_errors(session):
            work()

    assert not attempt(session, restore, MagicMock())
    (event,) = session.dispatch.call_args.args
    return event.reason


def raising(error):
    def work():
        raise error

    return work


@pytest.mark.parametrize(
    ("work", "text"),
    [
        (lambda: torch.zeros(2).copy_(torch.zeros(3)), "RuntimeError: The size of tensor a"),
        (lambda: dtype_named("float1"), "ValueError: unknown dtype"),
    ],
)
def test_unforeseen_error_is_marked(work, text) -> None:
    assert f"{RESTORE_CRASHED}: {text}" in reported_reason(work)


@pytest.mark.parametrize(
    "kind",
    [TransferError, TimeoutError, dist.DistNetworkError, CommunicatorSetupError, torch.OutOfMemoryError],
)
def test_error_that_another_generation_may_cure_is_not_marked(kind) -> None:
    assert reported_reason(raising(kind("it failed"))) == f"{kind.__name__}: it failed"


def test_error_of_the_script_stays_its_own() -> None:
    with pytest.raises(KeyError):
        reported_reason(raising(KeyError("in load_state_dict")))
