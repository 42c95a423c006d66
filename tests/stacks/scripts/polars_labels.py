"""Keeps Polars objects in its dataset: a constant frame, a frame that is written in place, and a series per step."""

import polars
import torch
import torch.distributed as dist


class Rows(torch.utils.data.Dataset):
    def __init__(self):
        self.labels = polars.DataFrame({"y": [row % 7 for row in range(10_000)]})
        self.scales = polars.DataFrame({"name": ["a", "b"], "scale": [1.0, 2.0]})

    def __len__(self):
        return 96

    def __getitem__(self, row):
        return torch.randn(4) * self.scales[row % 2, "scale"], float(self.labels[row, "y"])


dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.Adam(model.parameters())
rows = Rows()
for step, (inputs, labels) in enumerate(torch.utils.data.DataLoader(rows, 4)):
    (model(inputs)[:, 0] - labels).square().mean().backward()
    recent = polars.Series(labels.tolist()) if step > 3 else None
    optimizer.step()
    optimizer.zero_grad()
    if recent is not None:
        rows.scales[0, "scale"] += recent.mean() / 100
