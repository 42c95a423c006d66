"""Trains on a MuJoCo simulation that it reaches through views, and whose model it changes."""

import torch
import torch.distributed as dist
from mujoco_robot import Robot

dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(6, 1))
optimizer = torch.optim.Adam(model.parameters())
robot = Robot()
for step in range(32):
    observation = torch.from_numpy(robot.advance(torch.randn(()).item()))
    model(observation.float()).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 5 == 2:
        robot.randomize()
