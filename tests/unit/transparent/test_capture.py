"""The state beside the heap keeps the form that released checkpoints have, and each part gets its own back."""

import contextlib
import random
import sys
from unittest import mock

import pytest

from keepstep.transparent import capture
from keepstep.transparent.capture import CommitExtras, CommitPoint, ScriptState, StepInputs
from keepstep.transparent.problems import InexactRestoreError

TRAITS = ("optimizer", None, False)
SAVES = {"group": (1, ())}
GROUPS = b"groups"
RESOURCES = "resources"
ARGUMENTS = ("arguments", (1,), {"scale": 2})


@pytest.mark.parametrize(
    ("extras", "stored"),
    [
        (CommitExtras(StepInputs(), "resources", [], {}), (None, "resources")),
        (CommitExtras(StepInputs(loss=0.5), "resources", [TRAITS], {}), (0.5, "resources", TRAITS)),
        (CommitExtras(StepInputs(loss=ARGUMENTS), "resources", [], SAVES), (ARGUMENTS, "resources", SAVES)),
        (
            CommitExtras(StepInputs(arguments=((1,), {"scale": 2})), "resources", [TRAITS, TRAITS], SAVES),
            (ARGUMENTS, "resources", TRAITS, TRAITS, SAVES),
        ),
    ],
)
def test_extras_are_stored_as_plain_tuples(extras, stored):
    assert repr(extras.to_stored()) == repr(stored)
    assert CommitExtras.from_stored(stored, has_closure=extras.inputs.loss is not None) == extras


@pytest.fixture
def parts(monkeypatch):
    parts = mock.Mock()
    for module in ("loaders", "external_resources", "traits"):
        monkeypatch.setattr(capture, module, getattr(parts, module))
    parts.loaders.without_exit_waits = contextlib.nullcontext
    parts.heap.capture.return_value.problems = ()
    parts.tensors.capture.optimizer_traits.return_value = [TRAITS]
    parts.tensors.capture.after_capture.return_value = ((), ())
    parts.collectives.saves.capture.return_value = SAVES
    parts.collectives.groups.state.return_value = GROUPS
    parts.external_resources.capture.return_value = RESOURCES
    return parts


def point_with(loss):
    return CommitPoint(mock.Mock(), sys._getframe(), StepInputs(loss=loss), has_closure=True)


def capture_and_restore(parts, restore_heap):
    def restore(*_):
        restore_heap(extra)
        return extra

    script = ScriptState(parts.heap, parts.tensors, parts.collectives)
    state = script.capture(point_with(0.5), 7).state
    _, extra, _ = parts.heap.capture.call_args.args
    parts.heap.restore.side_effect = restore
    return script.restore(point_with(9.0), state, mock.Mock(), final=True)


@pytest.mark.parametrize("inexact_reason", ["", "a set has another order"])
def test_restore_gives_each_part_its_captured_state(parts, inexact_reason):
    def restore_heap(extra):
        if inexact_reason:
            raise InexactRestoreError(inexact_reason, extra)

    assert capture_and_restore(parts, restore_heap) == (StepInputs(loss=0.5), inexact_reason)
    assert parts.collectives.saves.restore.call_args == mock.call(SAVES, final=True)
    assert parts.traits.adopt.call_args == mock.call([TRAITS])
    assert parts.collectives.groups.load_state.call_args == mock.call(GROUPS)
    assert parts.external_resources.after_restore.call_args == mock.call(RESOURCES)


def test_client_that_draws_when_it_reconnects_leaves_the_restored_generator_alone(parts):
    parts.external_resources.after_restore.side_effect = lambda _: random.random()
    capture_and_restore(parts, restore_heap=lambda _: random.seed(3))
    assert random.random() == random.Random(3).random()


def test_loaders_and_clients_stop_before_their_objects_are_replaced(parts):
    def restore_heap(_):
        parts.loaders.before_restore.assert_called_once()
        parts.external_resources.before_restore.assert_called_once()
        parts.external_resources.after_restore.assert_not_called()

    capture_and_restore(parts, restore_heap)
    parts.heap.restore.assert_called_once()


def test_capture_waits_for_the_gpu_before_it_reads_tensors(parts):
    def read_tensors():
        device_wait.finish_within_capture.assert_called()
        return (), ()

    device_wait = mock.Mock()
    parts.tensors.capture.after_capture.side_effect = read_tensors
    ScriptState(parts.heap, parts.tensors, parts.collectives).capture(point_with(0.5), 7, device_wait)
    parts.tensors.capture.after_capture.assert_called_once()


def test_interrupted_capture_is_abandoned(parts):
    parts.heap.capture.side_effect = KeyboardInterrupt
    with pytest.raises(KeyboardInterrupt):
        ScriptState(parts.heap, parts.tensors, parts.collectives).capture(point_with(0.5), 7)
    parts.tensors.capture.abandon_capture.assert_called_once()
