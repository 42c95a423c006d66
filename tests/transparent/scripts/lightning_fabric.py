"""Lightning Fabric with mixed precision, a reduced loss and checkpoints."""

import lightning
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


def train(fabric):
    fabric.seed_everything(5)
    points = torch.randn(96, 16)
    loader = DataLoader(TensorDataset(points, points.sin()), batch_size=8, shuffle=True)
    model = nn.Sequential(nn.Linear(16, 64), nn.GELU(), nn.Dropout(0.1), nn.Linear(64, 16))
    model, optimizer = fabric.setup(model, torch.optim.AdamW(model.parameters(), lr=0.01))
    loader = fabric.setup_dataloaders(loader)
    losses = []
    for _ in range(5):
        for inputs, targets in loader:
            optimizer.zero_grad()
            loss = nn.functional.mse_loss(model(inputs), targets)
            fabric.backward(loss)
            optimizer.step()
            losses.append(fabric.all_reduce(loss.detach()).item())
        fabric.save("last.ckpt", {"model": model, "optimizer": optimizer})
    with open(f"result{fabric.global_rank}.txt", "w") as out:
        print(losses, file=out)


lightning.Fabric(accelerator="cpu", devices=2, strategy="ddp", precision="bf16-mixed").launch(train)
