"""Tensors, arrays and their generators, with an autograd graph that spans the commit point."""
# ruff: noqa: F821  (the driver provides `commit` and `report`)

import copy
import hashlib

import numpy as np
import torch
from torch import nn


class Tagged(torch.Tensor):
    pass


torch.set_num_threads(1)
torch.manual_seed(0)
np.random.seed(0)
generator, discriminator = (nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Tanh()) for _ in range(2))
teacher = torch.jit._trace.trace(copy.deepcopy(generator), torch.randn(2, 4), check_trace=False)
teacher(torch.randn(2, 4))
optimizer = torch.optim.Adam(generator.parameters())
schedule = torch.optim.lr_scheduler.StepLR(optimizer, 2)
scaler = torch.amp.GradScaler("cpu")
own, modern, legacy = torch.Generator().manual_seed(1), np.random.default_rng(2), np.random.RandomState(3)
large = np.zeros((64, 64))
row, names = large[3, ::-2], np.array([f"n{i}" for i in range(2000)], object)
np.arange(100.0).tofile("data.bin")
flat = torch.zeros(8)
half, shared = flat[4:], flat.numpy()
data = torch.utils.data.TensorDataset(torch.randn(12, 4))
kept, outcome, total = None, [], 0
for epoch in range(2):
    for (batch,) in torch.utils.data.DataLoader(data, 4, shuffle=True):
        fake = generator(batch + torch.randn(4, 4, generator=own))
        commit()
        loss = (discriminator(fake) - teacher(batch)).square().mean()
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        schedule.step()
        total = total + loss
        row += modern.random() + legacy.rand() + np.random.rand()
        half += 1
        np.random.shuffle(names)
        torch.use_deterministic_algorithms(epoch == 1)
        outcome.append([total.item(), large.sum(), shared.sum(), names[0], repr(kept)])
        kept = [
            torch.eye(2).to_sparse() * loss.item(),
            batch.t().as_subclass(Tagged),
            torch.tensor([1j]).conj(),
            np.asfortranarray(large[2:40, :30] + 1),
            np.float32(loss.item()),
            np.memmap("data.bin", float, "r")[epoch:5],
            torch.empty(2, device="meta"),
            batch.shape,
            torch.are_deterministic_algorithms_enabled(),
        ]
weights = repr([*generator.state_dict().values(), discriminator[0].weight.grad])
report(hashlib.sha256(repr((outcome, weights)).encode()).hexdigest())
