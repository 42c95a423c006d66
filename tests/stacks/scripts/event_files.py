"""Logs with TensorBoard and tensorboardX, and reads each curve back from one event file. A pool makes the inputs."""

import glob

import multiprocess
import tensorboardX
import torch
import torch.distributed as dist
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from torch.utils.tensorboard import SummaryWriter


def prepare():
    with multiprocess.Manager() as manager:
        scales = manager.list([1, 2])
        total = sum(scales)
    return total, multiprocess.Pool(1)  # its fork reconnects the proxy


scale, pool = prepare()
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
writers = [SummaryWriter("board"), tensorboardX.SummaryWriter("board-x")] if dist.get_rank() == 0 else []
for step in range(70):
    loss = (model(torch.randn(4, 4)) - pool.apply(pow, (step, 2, scale))).square().mean()
    for writer in writers:
        writer.add_scalar("loss", loss.item(), step)
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
pool.terminate()
for writer in writers:
    writer.close()
if writers:
    with open("curves.txt", "w") as file:
        for path in sorted(glob.glob("board*/events.*")):
            points = EventAccumulator(path).Reload().Scalars("loss")
            print([(point.step, point.value) for point in points], file=file)
