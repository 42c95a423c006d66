"""The order of the DCGAN tutorial: the generator's graph is built before the discriminator's update and used after it.

Also has a variable that leads to another module at each step, a list that is shuffled in place, and an appended log.
"""

import csv
import random

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
random.seed(rank)
data = [(torch.randn(16), label) for label in range(2000)]
generator = DistributedDataParallel(
    nn.Sequential(nn.Linear(16, 128), nn.BatchNorm1d(128), nn.ReLU(), nn.Linear(128, 16), nn.Tanh())
)
discriminator = DistributedDataParallel(nn.Sequential(nn.Linear(16, 128), nn.LeakyReLU(), nn.Linear(128, 1)))
encoders = [nn.Linear(16, 16).requires_grad_(False) for _ in range(3)]
generator_optimizer = torch.optim.Adam(generator.parameters())
discriminator_optimizer = torch.optim.Adam(discriminator.parameters())
criterion, ones = nn.BCEWithLogitsLoss(), torch.ones(8, 1)

with open(f"log{rank}.csv", "a", newline="") as log:
    writer = csv.writer(log)
    for epoch in range(3):
        random.shuffle(data)
        for start in range(0, 32, 8):
            encoder = random.choice(encoders)
            real = encoder(torch.stack([sample for sample, _ in data[start : start + 8]]))
            fake = generator(torch.randn(8, 16))
            discriminator.zero_grad()
            criterion(discriminator(torch.cat([real, fake.detach()])), torch.cat([ones, 0 * ones])).backward()
            discriminator_optimizer.step()
            generator.zero_grad()
            loss = criterion(discriminator(fake), ones)
            loss.backward()
            generator_optimizer.step()
            writer.writerow([epoch, start, loss.item()])
