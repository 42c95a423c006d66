"""The README's quick start in model-aware mode.

The import and the five numbered lines are the only changes from plain DDP.

keepstep run --nproc-per-node 2 --spares 1 examples/model_aware.py
"""

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import keepstep

run = keepstep.init(backend="auto")  # 1: replaces dist.init_process_group
torch.manual_seed(0)
points = torch.randn(8192, 16, 64).to(run.device)
data = TensorDataset(points, points.sin())
loader = DataLoader(data, batch_size=256, sampler=DistributedSampler(data))
model = DistributedDataParallel(
    torch.nn.TransformerEncoderLayer(64, 8, 1024, batch_first=True).to(run.device)
)
optimizer = torch.optim.AdamW(model.parameters())
run.protect(model=model, optimizer=optimizer)  # 2: state to restore on a replacement
for step in run.steps(loader, epochs=50):  # 3: replaces the epoch and batch loops
    with step as (x, y):  # 4: retried if a rank fails
        loss = torch.nn.functional.mse_loss(model(x), y)
        loss.backward()
        run.report(loss=loss.item())  # 5: optional: record the loss
        optimizer.step()
        optimizer.zero_grad()
print(f"the last loss is {loss.item()}")
