"""The unprotected API, used if the installed PyTorch lacks a feature that protection requires.

The script trains as under torchrun. This module uses only public PyTorch APIs.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sized
from typing import Any

import torch
import torch.distributed as dist

from keepstep.errors import UsageError
from keepstep.model_aware import passthrough
from keepstep.model_aware.loaders.epoch_split import GlobalBatchSampler
from keepstep.worker.process import devices, mode

REASON = "a required PyTorch feature is missing"  # set by the caller that selects the fallback


class Run:
    """An unprotected run with the same interface as `keepstep.model_aware.api.Run`."""

    is_protected = False
    live = True

    def __init__(self) -> None:
        self._looped = False

    @property
    def rank(self) -> int:
        """The global rank of this process."""
        return dist.get_rank()

    @property
    def world_size(self) -> int:
        """Number of ranks."""
        return dist.get_world_size()

    @property
    def device(self) -> torch.device:
        """The device of this worker's slot."""
        if torch.cuda.is_available():
            return torch.device("cuda", int(os.environ.get("LOCAL_RANK", "0")))
        return torch.device("cpu")

    def protect(self, *, per_rank: dict[str, Any] | None = None, **objects: Any) -> None:
        """Do nothing: an unprotected run restores no state."""

    def on_promote(self, work: Callable[[int], None]) -> Callable[[int], None]:
        """Return `work` without registering it: an unprotected run promotes no workers."""
        return work

    def batch_sampler(
        self,
        dataset: Sized,
        global_batch_size: int,
        *,
        shuffle: bool = True,
        seed: int = 0,
        drop_last: bool = False,
    ) -> GlobalBatchSampler:
        """Return a batch sampler whose global batches are the same at every world size."""
        return GlobalBatchSampler(
            dataset,
            global_batch_size,
            self.world_size,
            self.rank,
            shuffle=shuffle,
            seed=seed,
            drop_last=drop_last,
        )

    def steps(
        self, loader: Any = None, *, epochs: int | None = None, until: int | None = None
    ) -> Iterator[passthrough.PlainStep]:
        """Return an unprotected training loop."""
        if loader is None and until is None:
            raise UsageError("run.steps() requires a loader or until=<number of steps>.")
        if self._looped:
            raise UsageError(
                "run.steps() was called twice. A run has one loop: put all training phases in it."
            )
        self._looped = True
        if loader is not None and epochs is None and until is None:
            epochs = 1
        return iter(passthrough.PlainLoop(loader, epochs, until))

    def report(self, **values: Any) -> None:
        """Do nothing: only protected runs write reports."""

    def finish(self, work: Callable[[], None]) -> None:
        """Run `work` on rank 0."""
        if dist.get_rank() == 0:
            work()


_current: Run | None = None


def init(
    backend: str | None = None,
    *,
    symmetric: bool = False,
    on_rank_change: Callable[[int, int], None] | None = None,
) -> Run:
    """Initialize torch.distributed without protection. Raises UsageError on a second call."""
    global _current
    if _current is not None:
        raise UsageError("keepstep.init() was called twice in one process: call it once, at the start.")
    mode.choose_model_aware()
    backend = devices.resolve_backend(backend)
    devices.select_cuda_device(backend)
    if os.environ.get("KEEPSTEP_DISABLE") == "1" or "KEEPSTEP_SOCKET" not in os.environ:
        passthrough.start(backend, REASON)
    else:
        passthrough.start_in_job(backend, REASON)
    _current = Run()
    return _current
