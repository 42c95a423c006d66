"""Records the scalars on which an unmodified script calls `backward()`, for the chart of its loss, and counts the calls.

A scalar is copied at once, so that no graph stays alive and the script may change it afterwards. Nothing here is
part of a snapshot, and nothing waits for a GPU. A value that cannot be read for free is left out of the chart.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import sys
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from keepstep.patching.pytorch import torch_patches
from keepstep.transparent import step_values
from keepstep.transparent.deferred import until_backward
from keepstep.worker.process.cuda_graphs import is_capturing
from keepstep.worker.process.uncompiled import never_compile

PASSES_UNTIL_REPORT = 300  # few scripts accumulate more than 256 batches in a step


class BackwardLoss:
    """The sum of a step's scalars. Scripts that accumulate gradients usually divide their loss by the batch count."""

    def __init__(self) -> None:
        self.is_recording = False
        self.reads_gpus = True  # False once no commit point will wait for a GPU again
        self._sum: Tensor | float | None = None  # a tensor is on a GPU
        self._ended: Tensor | float | None = None  # a tensor is on the host, and valid after `_copied`
        self._copied: torch.cuda.Event | None = None

    def add(self, root: object) -> None:
        """Count a root of a backward pass, if it is a scalar."""
        # The script's modes must not see these calls. A GPU's error will reach the script through its own.
        with contextlib.suppress(RuntimeError), torch._C.DisableTorchFunction():
            if type(root) is DTensor and all(placement.is_replicate() for placement in root.placements):
                root = root._local_tensor
            if not isinstance(root, Tensor) or not _is_readable_scalar(root):
                step_values.recorder.has_graphed_backward |= is_capturing()
                return
            if root.is_cuda and not self.reads_gpus:
                return
            value = root.detach().reshape(()).to(torch.float32, copy=True) if root.is_cuda else root.item()
            step_values.recorder.add_loss(value)
            self._sum = value if self._sum is None else self._sum + value

    def end_step(self, *, waits_for_gpu: bool) -> None:
        """Call at a commit point. If that `waits_for_gpu` afterwards, its wait covers the copy to the host."""
        total, self._sum = self._sum, None
        self._ended = self._copied = None
        if not isinstance(total, Tensor):
            self._ended = total
        elif waits_for_gpu:
            with contextlib.suppress(RuntimeError), torch._C.DisableTorchFunction():
                on_host = total.to("cpu", non_blocking=True)
                self._copied = torch.cuda.current_stream(total.device).record_event()
                self._ended = on_host

    def read(self) -> float | None:
        """Return the sum of the step that has ended, or None if it has none or that has not left the GPU."""
        with contextlib.suppress(RuntimeError):
            if self._ended is not None and (self._copied is None or self._copied.query()):
                return float(self._ended)
        return None


def _is_readable_scalar(root: Tensor) -> bool:
    """Return whether `root` is one real number, whose copy no subclass, tracer or CUDA graph would notice."""
    return (
        type(root).__torch_dispatch__ is Tensor.__torch_dispatch__
        and not torch._C._len_torch_dispatch_stack()
        and root.numel() == 1
        and root.is_floating_point()
        and (root.is_cpu or (root.is_cuda and not torch.cuda.is_current_stream_capturing()))
    )


class PassCounter:
    """Counts the calls of `backward()` and `autograd.grad()` before the first commit point, on any thread."""

    def __init__(self) -> None:
        self._report: Callable[[int], object] | None = None
        self._passes = itertools.count(1)
        self._pid = 0

    def start(self, report: Callable[[int], object]) -> None:
        """Call `report` once with the count, if that reaches `PASSES_UNTIL_REPORT` before `stop`."""
        self._report = report
        self._pid = os.getpid()

    def stop(self) -> None:
        self._report = None

    def count(self) -> None:
        report = self._report
        # A forked child must not write to the rank's connection.
        if report is not None and next(self._passes) == PASSES_UNTIL_REPORT and os.getpid() == self._pid:
            report(PASSES_UNTIL_REPORT)


recorder = BackwardLoss()
passes = PassCounter()


def install() -> None:
    """Pass the roots of backward passes to `recorder`. With a PyTorch that lacks the helper, there is no chart.

    The patched helper returns before the pass begins. A wrapper of `backward()` itself would be on the stack during
    the pass, where tracebacks show it and `torch.compile` has to trace it.
    """
    original = getattr(torch.autograd, "_make_grads", None)
    if original is None or not hasattr(torch._C, "_len_torch_dispatch_stack"):
        return

    @functools.wraps(original)
    def make_grads(outputs: Any, *args: Any, **kwargs: Any) -> Any:
        gradients = original(outputs, *args, **kwargs)
        if (
            not torch.compiler.is_dynamo_compiling()
            and recorder.is_recording
            and torch._C._current_graph_task_id() < 0  # activation checkpointing nests passes
        ):
            passes.count()
            until_backward.run()
            if sys._getframe(1).f_code.co_name == "backward":  # `torch.autograd.grad` calls it too
                for root in outputs:
                    recorder.add(root)
        return gradients

    never_compile(make_grads)
    torch_patches.assign(torch.autograd, "_make_grads", make_grads)
