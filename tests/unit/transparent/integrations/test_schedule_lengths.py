"""A scheduler that loads the state of another length is named, and stays as the script has loaded it."""

import pytest
import torch
from torch.optim import lr_scheduler

from keepstep.patching.patches import Patches
from keepstep.transparent import notices
from keepstep.transparent.integrations.schedule_lengths import SCHEDULE_WATCH


def one_cycle(optimizer, length):
    return lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=length)


def nested(optimizer, length):
    parts = [lr_scheduler.LinearLR(optimizer), lr_scheduler.CosineAnnealingLR(optimizer, length)]
    return lr_scheduler.SequentialLR(optimizer, parts, [5])


def linear(optimizer, length):
    from transformers.optimization import get_linear_schedule_with_warmup

    return get_linear_schedule_with_warmup(optimizer, 0, length)


@pytest.mark.parametrize(
    ("build", "text"),
    [
        (one_cycle, "OneCycleLR.total_steps is 60"),
        (nested, "CosineAnnealingLR.T_max is 60"),
        pytest.param(linear, "LambdaLR has the rate", marks=pytest.mark.slow),
    ],
)
def test_only_another_length_is_named(build, text, monkeypatch, request):
    added = []
    monkeypatch.setattr(notices, "add", added.append)
    patches = Patches()
    request.addfinalizer(patches.remove)
    SCHEDULE_WATCH.install(lr_scheduler, patches)
    saved, same, longer = (build(torch.optim.SGD([torch.zeros(1)]), length) for length in (30, 30, 60))
    saved.optimizer.step()
    saved.step()
    same.load_state_dict(saved.state_dict())
    assert not added
    longer.load_state_dict(saved.state_dict())
    assert len(added) == 1 and text in added[0]
    assert longer.state_dict() == saved.state_dict()
