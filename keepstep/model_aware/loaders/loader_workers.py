"""Detect the death of DataLoader worker processes, and seed the workers per batch.

PyTorch's SIGCHLD handler raises at an arbitrary point in the main thread, such as in backward or in the
optimizer. The handler here only counts signals, and raises only during a read that would otherwise block on a
dead worker. Each batch's indices carry a seed, so that any worker process can repeat the augmentation.
"""

from __future__ import annotations

import contextlib
import multiprocessing.connection
import multiprocessing.process
import random
import signal
import sys
import threading
import time
from collections.abc import Iterator
from typing import Any

import torch
from torch.utils.data import _utils
from torch.utils.data.dataloader import _MultiProcessingDataLoaderIter

from keepstep.model_aware import script_files
from keepstep.worker.process.loader_processes import (
    stop_workers,
)

_PINNED_POLL_S = 0.05  # a pinning thread's queue has no file descriptor to wait on
_DEATH_GRACE_S = 5.0  # how long to wait for a worker to exit after a failed read, on a busy machine


class LoaderWorkerDeath(RuntimeError):  # noqa: N818  # describes an event
    """A DataLoader worker exited unexpectedly. The message is the same as PyTorch's."""


class _SigchldState:
    """State of the SIGCHLD handler: the number of child exits, and the iterator that is currently reading."""

    def __init__(self) -> None:
        self.children_ended = 0
        self.receiving: WatchedIterator | None = None
        self.installed = False


_sigchld = _SigchldState()


def children_ended() -> int:
    """Return the number of SIGCHLD signals so far. A change means that a worker may have died."""
    return _sigchld.children_ended


def install_sigchld_handler() -> None:
    """Replace PyTorch's SIGCHLD handler and prevent it from being installed later. Other handlers still run.

    Like PyTorch, do nothing outside the main thread.
    """
    if threading.current_thread() is not threading.main_thread():
        return
    current = signal.getsignal(signal.SIGCHLD)
    if _sigchld.installed and getattr(current, "_keepstep", False):
        return
    previous = _unwrap_torch_handler(current)

    def count_child(signum: int, frame: Any) -> None:
        _sigchld.children_ended += 1
        if callable(previous):
            previous(signum, frame)
        iterator = _sigchld.receiving
        if iterator is not None:
            iterator.raise_if_dead()

    count_child._keepstep = True  # type: ignore[attr-defined]
    signal.signal(signal.SIGCHLD, count_child)
    _utils.signal_handling._SIGCHLD_handler_set = True
    _sigchld.installed = True


def _unwrap_torch_handler(handler: Any) -> Any:
    """Return the handler that PyTorch's handler wraps, or `handler` itself if it is not PyTorch's."""
    if getattr(handler, "__module__", None) != _utils.signal_handling.__name__:
        return handler
    for cell in getattr(handler, "__closure__", None) or ():
        return cell.cell_contents
    return None


class SeededIndices:
    """The indices of one batch. Unpickling them in a worker seeds that worker's generators."""

    __slots__ = ("batch", "epoch", "indices", "name", "seed")

    def __init__(self, seed: int, epoch: int, batch: int, indices: Any, name: str = "") -> None:
        self.seed, self.epoch, self.batch, self.indices = seed, epoch, batch, indices
        self.name = name  # of the batch, in the undo log

    def __reduce__(self) -> Any:
        return _seed_and_unwrap, (self.seed, self.epoch, self.batch, self.indices, self.name)


def _seed_and_unwrap(seed: int, epoch: int, batch: int, indices: Any, name: str) -> Any:
    """Seed the generators and return `indices`. Runs in the worker just before it loads the batch."""
    script_files.begin_batch(name)
    mixed = hash((seed, epoch, batch)) & (2**63 - 1)  # hashes of ints are the same in every process
    torch.default_generator.manual_seed(mixed)
    random.seed(mixed)
    numpy = sys.modules.get("numpy")
    if numpy is not None:
        numpy.random.seed([mixed & 0xFFFFFFFF, mixed >> 32])
    return indices


class WatchedIterator(_MultiProcessingDataLoaderIter):
    """PyTorch's multi-process iterator, extended to raise LoaderWorkerDeath as soon as a worker dies."""

    def raise_if_dead(self) -> None:
        """Raise LoaderWorkerDeath if a worker of this iterator has exited."""
        if self._shutdown:
            return
        dead = [str(worker.pid) for worker in self._workers if not worker.is_alive()]
        if dead:
            raise LoaderWorkerDeath(f"DataLoader worker (pid(s) {', '.join(dead)}) exited unexpectedly")

    def _reset(self, loader: Any, first_iter: bool = False) -> None:
        """Pass the base seed to the index source first, because PyTorch starts prefetching in this method."""
        self._index_sampler.set_base_seed(self._base_seed)
        super()._reset(loader, first_iter)

    def _try_get_data(self, timeout: float = _utils.MP_STATUS_CHECK_INTERVAL) -> Any:
        if self._pin_memory:
            return self._try_get_pinned(timeout)
        sources: list[Any] = [
            self._worker_result_queue._reader,  # type: ignore[attr-defined]
            *(worker.sentinel for worker in self._workers),
        ]
        ready = multiprocessing.connection.wait(sources, timeout)
        if ready and sources[0] not in ready:
            self.raise_if_dead()
        if not ready:
            return False, None
        try:
            with self._raising_on_worker_death():
                return super()._try_get_data(timeout)
        except (RuntimeError, OSError, EOFError):
            # Data from a dead worker cannot be opened, and its exit may become visible slightly later.
            # PyTorch also replaces an exception raised during its read with its own.
            self._join_exiting_workers(multiprocessing.connection.wait(sources[1:], _DEATH_GRACE_S))
            self.raise_if_dead()
            raise

    def _join_exiting_workers(self, sentinels: list[Any]) -> None:
        """Join exiting workers. A process closes its files shortly before `is_alive` becomes false."""
        for worker in self._workers:
            if worker.sentinel in sentinels:
                worker.join(timeout=_DEATH_GRACE_S)

    def _try_get_pinned(self, timeout: float) -> Any:
        deadline = time.monotonic() + timeout
        while True:
            got, data = super()._try_get_data(min(_PINNED_POLL_S, timeout))
            if got or time.monotonic() >= deadline:
                return got, data
            self.raise_if_dead()

    @contextlib.contextmanager
    def _raising_on_worker_death(self) -> Iterator[None]:
        """Let the SIGCHLD handler raise. Only an exception ends the read of a killed worker's partial
        message.
        """
        if threading.current_thread() is not threading.main_thread():
            yield
            return
        _sigchld.receiving = self
        try:
            self.raise_if_dead()
            yield
        finally:
            _sigchld.receiving = None

    def discard(self) -> None:
        """Stop the workers within a deadline. PyTorch's own shutdown can block on a lock held by a dead worker."""
        if self._shutdown:
            return
        self._shutdown = True
        _utils.signal_handling._remove_worker_pids(id(self))
        self._worker_pids_set = False
        if hasattr(self, "_pin_memory_thread"):
            self._pin_memory_thread_done_event.set()
        stop_workers(self._workers_done_event, self._index_queues, self._workers)
        queues = list(self._index_queues)
        if not hasattr(self, "_pin_memory_thread"):  # that thread may read the queue for up to 5 s more
            queues.append(self._worker_result_queue)
        for queue in queues:
            queue.cancel_join_thread()
            queue.close()
