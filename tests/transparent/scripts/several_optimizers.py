"""Two optimizers that step together, a third that steps in turn with them, and a probe on rank 0 only."""

import torch
import torch.distributed as dist
from marks import mark
from torch import nn
from torch.nn.parallel import DistributedDataParallel

ROUNDS, WIDTH = 7, 1030


def train_probe(probe, optimizer, features):
    probe(features).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def main():
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(rank)
    if rank == 0:
        probe = nn.Linear(WIDTH, 3)
        probe_optimizer = torch.optim.Adam(probe.parameters())
    generator = DistributedDataParallel(
        nn.Sequential(nn.Linear(8, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))
    )
    critic = DistributedDataParallel(nn.Sequential(nn.Linear(WIDTH, 8), nn.Tanh(), nn.Linear(8, 1)))
    first = torch.optim.Adam(generator.module[0].parameters())
    second = torch.optim.SGD(generator.module[2].parameters(), lr=0.01, momentum=0.9)
    critic_optimizer = torch.optim.RMSprop(critic.parameters(), lr=1e-3)
    for _ in range(ROUNDS):
        generator.zero_grad()
        fake = generator(torch.randn(4, 8))
        critic(fake).mean().backward()
        first.step()
        mark("between")
        nn.utils.clip_grad_norm_(generator.module[2].parameters(), 0.1)
        second.step()
        mark("critic")
        critic_optimizer.zero_grad()
        scores = critic(torch.cat([fake.detach(), torch.randn(4, WIDTH)]))
        (scores[4:].mean() - scores[:4].mean()).backward()
        critic_optimizer.step()
        for parameter in critic.parameters():
            parameter.data.clamp_(-0.05, 0.05)
        if rank == 0:
            train_probe(probe, probe_optimizer, fake.detach())
            mark("probed")
    if rank == 0:
        torch.save([probe.state_dict(), generator.state_dict(), critic.state_dict()], "result.pt")
    dist.destroy_process_group()


main()
