"""State that only native fields lead to: a ContextVar's default, late tensor hooks, and hooks on kept autograd nodes.

With the argument `omit`, it also has an object that a snapshot captures only in part.
"""

import contextvars
import hashlib
import logging
import re
import sys

import torch
import torch.distributed as dist
from torch import nn

settings = contextvars.ContextVar("settings", default={"weight": 1.0})  # noqa: B039
is_bias = re.compile(r".*bias$").match
logger = logging.getLogger("train")
if "omit" in sys.argv:
    logger.digest = hashlib.sha256()


class DataParallel(nn.Module):
    """Averages each gradient in a hook on its accumulator, as Megatron-LM's wrapper does."""

    def __init__(self, module):
        super().__init__()
        self.module, self.accumulators = module, []
        for parameter in module.parameters():
            self.accumulators.append(parameter.expand_as(parameter).grad_fn.next_functions[0][0])
            self.accumulators[-1].register_hook(self.averaging(parameter))

    @staticmethod
    def averaging(parameter):
        calls = 0

        def hook(*unused):
            nonlocal calls
            calls += 1
            dist.all_reduce(parameter.grad)
            parameter.grad.div_(2 + 1 / calls)

        return hook


def apply_mask(parameter):
    parameter.grad.mul_(mask)


dist.init_process_group("gloo")
torch.manual_seed(0)
model = DataParallel(nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8)))
optimizer = torch.optim.Adam(model.parameters(), 0.01)
torch.manual_seed(1 + dist.get_rank())
handles = []
for step in range(40):
    if step == 14:
        settings.get()["weight"] = 0.25
        mask = model.module[0].weight.detach().abs() > 0.1
        model.module[0].weight.register_post_accumulate_grad_hook(apply_mask)
        handles.append(model.accumulators[-1].register_prehook(lambda gradients: (gradients[0].sign(),)))
    if step == 34:
        handles.pop().remove()
    logger.debug("step %d", step)
    inputs = torch.randn(4, 8)
    decay = sum(value.square().sum() for name, value in model.named_parameters() if not is_bias(name))
    loss = settings.get()["weight"] * (model.module(inputs) - inputs.sin()).square().mean() + 0.01 * decay
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
