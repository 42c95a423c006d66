"""Run a script unprotected: under torchrun, plain python, KEEPSTEP_DISABLE=1, or in a job that cannot be protected.

The loop only yields batches, and exceptions propagate out of its blocks.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from types import TracebackType
from typing import Any

import torch
import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_post_hook

from keepstep.errors import UsageError
from keepstep.exit_codes import EXIT_WARMUP_FAILED
from keepstep.model_aware import sandboxing
from keepstep.model_aware.loaders.components import epoch_setter
from keepstep.model_aware.loaders.samplers import NO_BATCH
from keepstep.patching.patches import Patches
from keepstep.worker.groups.gloo import keep_until_exit
from keepstep.worker.session.startup import spare_start


def start(backend: str | None, reason: str) -> None:
    """Initialize torch.distributed from torchrun's environment, or with one rank. Rank 0 prints a notice."""
    if "RANK" in os.environ and "WORLD_SIZE" in os.environ:
        dist.init_process_group(backend)
    else:
        dist.init_process_group(backend or "gloo", store=dist.HashStore(), rank=0, world_size=1)
    keep_until_exit(dist.group.WORLD)
    if dist.get_rank() == 0:
        sys.stderr.write(f"keepstep: {reason}: the script runs unprotected.\n")
        sys.stderr.flush()


def start_in_job(backend: str | None, reason: str) -> None:
    """Like `start`, in a worker of `keepstep run`. The controller prints the notice, and a spare exits."""
    spare_start.report_unprotected(reason)
    if b"RANK" not in os.environb:  # `os.environ` would wait for a rank
        sys.stderr.write(f"keepstep: this spare exits: {reason}\n")
        sys.stderr.flush()
        os._exit(EXIT_WARMUP_FAILED)
    sandboxing.leave_sandbox(lambda text: sys.stderr.write(f"keepstep: {text}\n"))
    dist.init_process_group(backend)
    keep_until_exit(dist.group.WORLD)


class PlainStep:
    """One iteration of an unprotected loop."""

    def __init__(self, number: int, micro: int, index: int, batch: Any) -> None:
        self.number = number
        self.micro = micro
        self.index = index
        self.batch = batch

    def aside(self) -> AbstractContextManager[None]:
        """Return a context manager that does nothing."""
        return nullcontext()

    def __enter__(self) -> Any:
        return self.batch

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Let exceptions propagate."""


class PlainLoop:
    """An unprotected loop that counts updates like the protected one, so `step.number` and `until` agree.

    An update that a GradScaler skips also counts, although no optimizer hook runs for it.
    """

    def __init__(self, loader: Any, epochs: int | None, until: int | None) -> None:
        self._batches = self._iterate(loader, epochs)
        self._until = until
        self._updates = 0
        self._seen = 0
        self._micro = 0
        self._index = 0
        self._in_iteration = False
        self._hook = register_optimizer_step_post_hook(self._after_update)
        self._patches = Patches()
        self._patches.assign(torch.amp.GradScaler, "step", self._counted(torch.amp.GradScaler.step))

    def _iterate(self, loader: Any, epochs: int | None) -> Iterator[Any]:
        epoch, set_epoch = 0, epoch_setter(loader)
        while epochs is None or epoch < epochs:
            if loader is None:
                yield None
                continue
            set_epoch(epoch)
            is_empty = True
            for batch in loader:
                is_empty = False
                yield batch
            if is_empty and (epoch > 0 or epochs == 1):  # a checkpoint may be at the end of epoch 0
                raise UsageError(NO_BATCH)
            epoch += 1

    def _after_update(self, *_: Any) -> None:
        self._updates += 1

    def _counted(self, scaled_step: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(scaled_step)
        def step(scaler: torch.amp.GradScaler, *args: Any, **kwargs: Any) -> Any:
            before = self._updates
            result = scaled_step(scaler, *args, **kwargs)
            self._updates = max(self._updates, before + 1)
            return result

        return step

    def __iter__(self) -> Iterator[PlainStep]:
        try:
            yield from self._steps()
        finally:
            self._hook.remove()
            self._patches.remove()

    def _steps(self) -> Iterator[PlainStep]:
        number = 0
        while self._until is None or number < self._until:
            try:
                batch = next(self._batches)
            except StopIteration:
                break
            before = self._updates
            yield PlainStep(number, self._micro, self._index, batch)
            self._index += 1
            if self._updates > before:
                number, self._micro = number + 1, 0
            else:
                self._micro += 1
