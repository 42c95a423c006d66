"""The unprotected loop counts steps and shuffles like the protected one."""

from __future__ import annotations

import pytest
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from keepstep.errors import UsageError
from keepstep.model_aware.passthrough import PlainLoop


def test_sampler_inside_batch_sampler_reshuffles_each_epoch() -> None:
    data = torch.arange(64)
    batches = BatchSampler(DistributedSampler(data, num_replicas=1, rank=0), 64, drop_last=False)
    first, second = (
        step.batch.tolist() for step in PlainLoop(DataLoader(data, batch_sampler=batches), 2, None)
    )
    assert first != second and sorted(first) == sorted(second) == data.tolist()


def test_update_skipped_by_scaler_counts_as_step() -> None:
    before = torch.amp.GradScaler.step
    model = torch.nn.Linear(1, 1)
    optimizer, scaler = torch.optim.SGD(model.parameters(), lr=0.1), torch.amp.GradScaler("cpu")
    seen = []
    for step in PlainLoop(None, None, 3):
        with step:
            loss = model(torch.ones(1, 1)).sum() * (float("inf") if step.number == 1 else 1.0)
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        seen.append((step.number, step.micro))
    assert seen == [(0, 0), (1, 0), (2, 0)]
    assert torch.amp.GradScaler.step is before


@pytest.mark.timeout(20)
def test_empty_loader_is_rejected() -> None:
    before = torch.amp.GradScaler.step
    loader = DataLoader(torch.arange(3), 4, drop_last=True)
    with pytest.raises(UsageError, match="yields no batches"):
        next(iter(PlainLoop(loader, None, 3)))
    assert torch.amp.GradScaler.step is before
