"""The state beside the heap keeps the form that released checkpoints have, and each part gets its own back."""

import sys
from unittest import mock

import pytest

from keepstep.transparent import capture
from keepstep.transparent.capture import CommitExtras, CommitPoint, ScriptState, StepInputs
from keepstep.transparent.problems import InexactRestoreError

TRAITS = ("optimizer", None, False)
SAVES = {"group": (1, ())}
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
    parts.heap.capture.return_value.problems = ()
    parts.tensors.capture.optimizer_traits.return_value = [TRAITS]
    parts.tensors.capture.after_capture.return_value = ((), ())
    parts.collectives.saves.capture.return_value = SAVES
    return parts


def point_with(loss):
    return CommitPoint(mock.Mock(), sys._getframe(), StepInputs(loss=loss), has_closure=True)


@pytest.mark.parametrize("inexact_reason", ["", "a set has another order"])
def test_restore_gives_each_part_its_captured_state(parts, inexact_reason):
    script = ScriptState(parts.heap, parts.tensors, parts.collectives)
    state = script.capture(point_with(0.5), 7).state
    _, extra, _ = parts.heap.capture.call_args.args
    parts.heap.restore.side_effect = [InexactRestoreError(inexact_reason, extra) if inexact_reason else extra]
    assert script.restore(point_with(9.0), state, mock.Mock(), final=True) == (
        StepInputs(loss=0.5),
        inexact_reason,
    )
    parts.collectives.saves.restore.assert_called_once_with(SAVES, final=True)
    parts.collectives.groups.load_state.assert_called_once_with(parts.collectives.groups.state())
    parts.external_resources.after_restore.assert_called_once_with(parts.external_resources.capture())
    parts.traits.adopt.assert_called_once_with([TRAITS])


def test_interrupted_capture_is_abandoned(parts):
    parts.heap.capture.side_effect = KeyboardInterrupt
    with pytest.raises(KeyboardInterrupt):
        ScriptState(parts.heap, parts.tensors, parts.collectives).capture(point_with(0.5), 7)
    parts.tensors.capture.abandon_capture.assert_called_once()
