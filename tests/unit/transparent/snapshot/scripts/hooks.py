"""Hooks on tensors and on kept autograd nodes, which are added, removed and have state. Also large mapped arrays and TorchScript."""
# ruff: noqa: F821  (the driver provides `commit` and `report`)

import mmap

import numpy as np
import torch
from torch.autograd.graph import get_gradient_edge

torch.utils.hooks.RemovableHandle.next_id = 0
first, second, third = (torch.ones(2, requires_grad=True) for _ in range(3))
calls, handles, outcome = [], [], []


def scaling(factor):
    def hook(parameter):
        nonlocal factor
        factor += 1
        parameter.grad.mul_(factor)

    return hook


def counting(name):
    count = 0

    def hook(*gradients):
        nonlocal count
        count += 1
        calls.append((name, count))

    return hook


def shard(number):
    with open(f"shard{number}", "a+b") as file:
        file.truncate(17 << 20)
        with mmap.mmap(file.fileno(), 0) as memory:
            memory[8] = number
        return np.frombuffer(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ), np.uint8, offset=8)


class Counting(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.count, self.seen, self.total = 0, [0.0], torch.zeros(())
        self.register_buffer("sum", torch.zeros(()))

    def forward(self, value):
        self.count += 1
        self.seen.append(float(value))
        self.total = self.total + value
        self.sum.add_(value)
        return self.count, sum(self.seen), float(self.total), float(self.sum)


scripted = torch.jit._script.script(Counting())
nodes, tokens = [get_gradient_edge(first).node], shard(9)
nodes[0].register_hook(counting("from the start"))
first.register_post_accumulate_grad_hook(scaling(2))
for step in range(5):
    commit()
    torch.utils.hooks.RemovableHandle.next_id = 10 * (step + 1)
    (first * second * third).sum().backward()
    outcome.append((first.grad.tolist(), second.grad.tolist(), third.grad.tolist(), tokens[0]))
    outcome.append(scripted(torch.tensor(step / 2)))
    if step == 1:
        second.register_post_accumulate_grad_hook(scaling(5))
        unread = get_gradient_edge(third).node
        handles += unread.register_prehook(counting("late")), nodes[0].register_prehook(counting("added"))
        unread.register_hook(counting("stays"))
        many = [get_gradient_edge(second).node] * 2000
        many[0].register_hook(counting("one of many"))
        tokens = shard(step)
    elif step == 3:
        for handle in handles:
            handle.remove()
report((outcome, calls))
