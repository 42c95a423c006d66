"""Digests of the tensors that an optimizer trains, which `keepstep prove` compares between runs."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable, Mapping
from typing import Any

import torch.distributed as dist
from torch import Tensor
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from keepstep.transparent.tensors.storages.layout import OptimizerValues, StorageLayout, has_storage
from keepstep.worker.process.cuda_graphs import is_capturing
from keepstep.worker.session.reports import ReportWriter
from keepstep.worker.tensors import fingerprint
from keepstep.worker.tensors.tensors import local_tensor
from keepstep.worker.tensors.wrappers import find_wrappers, with_wrappers


class CallRecorder:
    """Writes digests before each call of `optimizer.step()` and at the end, with or without Keepstep.

    A job under torchrun has no commit points, so it can be compared only at these calls. The digests that precede a
    call are written as the result of the previous one. A hook after the call would change what snapshots hold.
    """

    def __init__(self, folder: str, is_wanted: Callable[[], bool] = lambda: True) -> None:
        self._reports = ReportWriter(folder, worker=0)
        self._is_wanted = is_wanted
        self._rank = 0
        self._calls = 0
        self._tensors: dict[str, Tensor] = {}
        register_optimizer_step_pre_hook(self._before_call)

    def _before_call(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        hooked_step = sys._getframe(1)
        callers = traceback.walk_stack(hooked_step.f_back)
        is_inner_optimizer = any(caller.f_code is hooked_step.f_code for caller, _ in callers)
        if is_inner_optimizer or not dist.is_initialized() or is_capturing():
            return
        self._rank = dist.get_rank()
        self._tensors = named_tensors(optimizer)
        self.write()
        self._calls += 1

    def write(self) -> None:
        """Write the result of the last call, if there was one."""
        if self._calls and self._is_wanted():
            line = report_line("fingerprint", self._calls - 1, self._tensors)
            uses_gpu = any(tensor.is_cuda for tensor in self._tensors.values())
            self._reports.write(self._rank, line | {"uses_gpu": uses_gpu})


def report_line(kind: str, step: int, tensors: Mapping[str, Tensor]) -> dict[str, Any]:
    """Return the line of a rank's report file that has the digests of `tensors`."""
    digests = fingerprint.digests({name: tensor for name, tensor in tensors.items() if _is_readable(tensor)})
    return {kind: True, "step": step, "digest": fingerprint.combine_digests(digests), "tensors": digests}


def named_tensors(optimizer: Optimizer) -> dict[str, Tensor]:
    """Return an optimizer's tensors, and the other parameters and buffers of the wrapped models that it trains."""
    layout = StorageLayout(OptimizerValues({0: optimizer}))
    labels = layout.labels()
    found = {labels[one.name].removeprefix("optimizer0/"): one.tensor for one in layout.regions}
    found |= {path: one for path, one in layout.parameters.items() if path not in labels}  # shared storages
    for wrapper in find_wrappers(with_wrappers()):
        if layout.parameter_ids.isdisjoint(map(id, wrapper.parameters())):
            continue
        for name, tensor in (*wrapper.named_parameters(), *wrapper.named_buffers()):
            if id(tensor) not in layout.parameter_ids:
                found[name if name not in found else f"{name} ({len(found)})"] = tensor
    return found


def _is_readable(tensor: Tensor) -> bool:
    """Return whether a tensor has its bytes. FSDP frees the storages of gathered parameters."""
    local = local_tensor(tensor)
    return has_storage(local) and local.untyped_storage().nbytes() > 0
