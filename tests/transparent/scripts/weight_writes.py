"""Writes its weights and reads its gradients between updates. The model is too large to be copied at every step."""

import copy

import torch
import torch.distributed as dist
from marks import mark
from torch import nn

STEPS, WIDTH, EVALUATION_STEPS = 23, 1030, (6, 14)

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
net = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.BatchNorm1d(WIDTH), nn.ReLU(), nn.Linear(WIDTH, 4))
model = nn.parallel.DistributedDataParallel(net, gradient_as_bucket_view=True)
average = copy.deepcopy(net).requires_grad_(False)
optimizer = torch.optim.AdamW(net.parameters(), lr=torch.tensor(1e-3), foreach=False)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.9)
scaler = torch.amp.GradScaler("cpu", init_scale=1024.0, growth_interval=3)
lines = []


def validation_loss():
    with torch.no_grad():
        loss = net(torch.randn(8, WIDTH)).square().mean()
    dist.all_reduce(loss)
    return loss.item()


def evaluate_average():
    backup = [parameter.detach().clone() for parameter in net.parameters()]
    for parameter, averaged in zip(net.parameters(), average.parameters(), strict=True):
        parameter.data.copy_(averaged)
    mark("swapped")
    loss = validation_loss()
    for parameter, saved in zip(net.parameters(), backup, strict=True):
        parameter.data.copy_(saved)
    return loss


for step in range(STEPS):
    loss = model(torch.randn(8, WIDTH)).square().mean()
    scaler.scale(loss * (float("inf") if step in (3, 11) else 1.0)).backward()
    scaler.step(optimizer)
    scaler.update()
    scheduler.step()
    norm = nn.utils.get_total_norm([one.grad for one in net.parameters()]).item() if step > 8 else None
    optimizer.zero_grad()
    net[3].weight.data.clamp_(-0.03, 0.03)
    for averaged, parameter in zip(average.parameters(), net.parameters(), strict=True):
        averaged.data.lerp_(parameter.detach(), 0.1)
    if step == 18:  # as after a loss spike
        lines.append(optimizer.state[net[0].weight]["exp_avg"].norm().item())
        for state in optimizer.state.values():
            state["exp_avg"].zero_()
        torch._foreach_mul_([state["exp_avg_sq"] for state in optimizer.state.values()], 0.5)
        lines.append(validation_loss())
        net[0].reset_parameters()
        dist.broadcast(net[0].weight.data, 0)
        dist.broadcast(net[0].bias.data, 0)
        mark("reset")
    lines.append((step, loss.item(), norm, evaluate_average() if step in EVALUATION_STEPS else None))

net.load_state_dict(
    {name: 0.5 * (one + average.state_dict()[name]) for name, one in net.state_dict().items()}
)
mark("loaded")
lines.append(validation_loss())
torch.save([lines, net.state_dict(), average.state_dict()], f"result{rank}.pt")
dist.destroy_process_group()
