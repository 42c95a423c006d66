"""Plots on rank 0 in three usual ways, all of them first after a step."""

import matplotlib.pyplot as plt
import torch
import torch.distributed as dist
from torch import nn

plt.rcParams["figure.figsize"] = (2, 2)
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
model = nn.parallel.DistributedDataParallel(nn.Linear(8, 8))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)


def plot_weights(step):
    plt.figure()
    plt.imshow(model.module.weight.detach().numpy())
    plt.colorbar()
    plt.savefig(f"weights-{step}.png")
    plt.close()


losses = []
for step in range(28):
    loss = model(torch.randn(4, 8)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    losses.append(loss.item())
    if rank == 0 and step % 13 == 0:
        plot_weights(step)
        figure, axes = plt.subplots()  # closed, but still in these variables at the next steps
        axes.plot(losses, label="loss")
        axes.legend()
        figure.savefig(f"loss-{step}.png")
        plt.close(figure)
        plt.figure("summary")  # only pyplot holds this one
        plt.scatter([step], losses[-1:])

if rank == 0:
    plt.figure("summary").savefig("summary.png")
dist.destroy_process_group()
