"""An interrupted forward pass runs its `always_call` hooks, as it would for an exception."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.distributed._composable import checkpoint

from keepstep.errors import StepInterrupted
from keepstep.model_aware.collectives.interrupt import run_always_call_hooks


class Lost(nn.Linear):
    """A module that interrupts the step when it is called."""

    lost = False

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if self.lost:
            raise StepInterrupted
        return super().forward(x)


def test_always_call_hooks_run_innermost_first_after_interruption() -> None:
    inner = nn.Sequential(nn.Linear(2, 2), last := Lost(2, 2))
    model = nn.Sequential(inner, nn.Linear(2, 2))
    ended: list[tuple[str, int]] = []
    for name, module in (("outer", model), ("inner", inner), ("first", inner[0]), ("last", last)):
        module.register_forward_hook(
            lambda _, arguments, output, name=name: ended.append((name, len(arguments))), always_call=True
        )
    inner.register_forward_hook(lambda *_: ended.append(("unasked", 0)))
    last.lost = True
    with pytest.raises(StepInterrupted) as caught:
        model(torch.ones(1, 2))
    assert ended == [("first", 1)]
    run_always_call_hooks(caught.value)
    assert ended == [("first", 1), ("last", 1), ("inner", 1), ("outer", 1)]


def gradients(model: nn.Module, lost: Lost | None = None) -> list[torch.Tensor]:
    """Return the gradients of one step. With `lost`, interrupt it at that module and retry."""
    if lost is not None:
        lost.lost = True
        with pytest.raises(StepInterrupted) as caught:
            model(torch.ones(2, 4)).square().sum().backward()
        lost.lost = False
        run_always_call_hooks(caught.value)
        del caught  # also frees the frames that hold the interrupted step's state
    model.zero_grad()
    model(torch.ones(2, 4)).square().sum().backward()
    return [parameter.grad.clone() for parameter in model.parameters() if parameter.grad is not None]


@pytest.mark.slow
def test_retry_after_interrupted_checkpointed_forward_gives_same_gradients() -> None:
    torch.manual_seed(0)
    blocks = [nn.Sequential(nn.LayerNorm(4), Lost(4, 4), nn.ReLU(), Lost(4, 4)) for _ in range(3)]
    model = nn.Sequential(*map(checkpoint, blocks), nn.Linear(4, 4))
    baseline = gradients(model)
    assert len(baseline) == 20
    for block in blocks:
        for lost in (block[1], block[3]):
            assert all(map(torch.equal, baseline, gradients(model, lost)))
