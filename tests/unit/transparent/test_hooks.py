"""After a restore, `optimizer.step()` goes on with the lost rank's inputs."""

from unittest import mock

import pytest

from keepstep.transparent import hooks
from keepstep.transparent.capture import StepInputs
from keepstep.transparent.takeover.warmup import Restored


@pytest.fixture
def observer():
    observer = mock.Mock()
    observer.tensor_state.capture.continues_step.return_value = False
    return observer


def step(observer, update, *args, **kwargs):
    installed = hooks._Hooks(mock.Mock())
    installed._observer = observer
    with mock.patch.object(hooks, "zero"):
        return installed.wrap_step(update)(mock.Mock(param_groups=[]), *args, **kwargs)


@pytest.mark.parametrize(
    ("restored", "expected"),
    [
        (None, ((1,), {"scale": 2})),
        (Restored(StepInputs(arguments=((3,), {"scale": 4})), update_due=True), ((3,), {"scale": 4})),
        (Restored(StepInputs(), update_due=True), ((), {})),
        (Restored(StepInputs(arguments=((3,), {}))), None),
    ],
)
def test_update_gets_the_restored_arguments(observer, restored, expected):
    observer.before_update.return_value = restored
    assert step(observer, lambda _, *args, **kwargs: (args, kwargs), 1, scale=2) == expected
    assert observer.before_update.call_args.args[0].inputs.arguments == ((1,), {"scale": 2})


@pytest.mark.parametrize(
    ("restored", "loss", "is_updated"),
    [
        (None, 1.0, True),
        (Restored(StepInputs(loss=2.0), update_due=True), 2.0, True),
        (Restored(StepInputs(loss=2.0)), 2.0, False),
    ],
)
def test_step_returns_the_restored_loss(observer, restored, loss, is_updated):
    observer.before_update.return_value = restored
    assert step(observer, lambda _, closure: closure(), closure=lambda: 1.0) == loss
    assert observer.after_update.called == is_updated
