"""Where an emergency save may interrupt a model-aware script."""

import signal
import threading
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest
import torch
from torch import nn

from keepstep import clock
from keepstep.core.actions import RescueCheckpoint
from keepstep.core.worker.machine import WorkerMachine
from keepstep.errors import StepInterrupted
from keepstep.model_aware.checkpointing.interruption import ScriptInterrupter
from keepstep.model_aware.state.registry import Protected
from keepstep.model_aware.validation.weight_mutation import WeightMutationChecker
from keepstep.wire.signals import INTERRUPT_SIGNAL
from keepstep.worker.session.checkpoint_control import CheckpointControl
from tests.unit.core.checkpointing_job import SPEC


def session_of(model):
    session = Mock(protected=Protected(), machine=SimpleNamespace(step_count=9))
    session.protected.add(model=model, optimizer=torch.optim.SGD(model.parameters()))
    return session


@pytest.fixture
def model():
    """Yield the model of a rank whose step is aborted."""
    model = nn.Sequential(*(nn.Linear(2, 2) for _ in range(4)))
    session = session_of(model)
    checker = WeightMutationChecker(session)
    checker.step_begins()
    previous = signal.getsignal(INTERRUPT_SIGNAL)
    ScriptInterrupter(session, checker.are_unchanged).install()
    yield model
    signal.signal(INTERRUPT_SIGNAL, previous)


def is_interrupted(call=lambda function: function()):
    try:
        call(lambda *_: signal.raise_signal(INTERRUPT_SIGNAL) or True)
    except StepInterrupted:
        return True
    return False


@torch.no_grad()
def test_script_is_not_interrupted_at_any_point_of_a_swap(model):
    originals = [parameter.clone() for parameter in model.parameters()]
    for parameter in model.parameters():
        parameter.data.add_(1)
        assert not is_interrupted()
    for parameter, original in zip(model.parameters(), originals, strict=True):
        assert not is_interrupted()
        parameter.data.copy_(original)
    assert is_interrupted()


def test_last_tensor_is_no_reason_to_refuse_a_script():
    model = nn.Sequential(*(nn.Linear(2, 2) for _ in range(4)))
    checker = WeightMutationChecker(session_of(model))
    checker.step_begins()
    model[-1].bias.data.add_(1)
    assert not checker.are_unchanged()
    checker.step_begins()


def test_call_into_keepstep_is_not_interrupted(model):
    assert not is_interrupted(lambda function: clock.wait(function, 1.0))


def test_cleanup_after_an_interruption_is_not_interrupted(model):
    try:
        raise StepInterrupted("first")
    except StepInterrupted:
        assert not is_interrupted()


@pytest.mark.parametrize("is_past_loop", [False, True])
def test_code_after_the_loop_keeps_its_collectives(is_past_loop):
    session = MagicMock(lock=threading.Condition(), machine=WorkerMachine(0), is_past_barriers=is_past_loop)
    control = CheckpointControl(session, SPEC, Mock(), Mock())
    control.emergency_saver = Mock()
    control._on_emergency_save(RescueCheckpoint(worker=0, ranks=()))
    assert control.emergency_save_due and session.abort.called != is_past_loop
