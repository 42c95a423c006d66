"""The real worker processes of one iterator, with their queues and the thread that pins their batches."""

from __future__ import annotations

import atexit
import contextlib
import os
import queue
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.utils.data import _utils

from keepstep.transparent import sandbox
from keepstep.transparent.loaders import scope
from keepstep.transparent.loaders.copies import keeper
from keepstep.transparent.loaders.detaching import Buffer
from keepstep.transparent.loaders.progress import Progress
from keepstep.transparent.loaders.worker import WorkerStart, batch_names, run_worker
from keepstep.transparent.process import clocks
from keepstep.transparent.snapshot.rules import declaring_functions
from keepstep.transparent.undo.tracker import tracker
from keepstep.worker.process.loader_processes import stop_workers

_JOIN_S = 10.0
_pinning: weakref.WeakSet[Processes] = weakref.WeakSet()


class Processes:
    """Starts workers as PyTorch does. `pin_device` is the accelerator's type, or None not to pin."""

    def __init__(self, context: Any, pin_device: str | None) -> None:
        self.workers: dict[int, Any] = {}
        self.requests: dict[int, Any] = {}
        self._context, self._pin_device = context, pin_device
        self._results = self._output = context.Queue()
        self._done = context.Event()
        self._pin_thread: threading.Thread | None = None
        self._pin_done = threading.Event()
        self._is_watched = False
        self._name = f"{os.getpid()}-{time.monotonic_ns()}"
        self._batches: dict[int, Iterator[str]] = {}
        if not sandbox.active() and scope.is_recording:  # forked workers write to the files that are open now
            tracker.watch_open_files(only_once=True)

    def start(
        self, number: int, loop: Callable[..., None], arguments: tuple[Any, ...], progress: Progress | None
    ) -> None:
        """Start a worker. With `progress`, it first gets to where its predecessor was."""
        point = None if progress is None else progress.copy.point
        # The worker empties the list, so that it does not hold a second buffer for the rest of its life.
        copy: list[Buffer] = [] if point is None else list(filter(None, [keeper.fetch(point.name)]))
        if self._context.get_start_method() != "fork":
            copy = list(map(bytes, copy))
        start = None if progress is None else WorkerStart(progress.state(), copy)
        requests = self._context.Queue()
        requests.cancel_join_thread()
        queues = (requests, self._results, self._done)
        worker = self._context.Process(
            target=run_worker,
            args=(loop, arguments, number, queues, start, declaring_functions, clocks.offsets(), self._name),
        )
        worker.daemon = True
        worker.start()
        self._batches[number] = batch_names(self._name, number)
        self.workers[number], self.requests[number] = worker, requests

    def note_delivery(self, number: int) -> None:
        """Note that the script gets a worker's next reply, so that what it wrote for that belongs to this step."""
        tracker.note_delivery(next(self._batches[number]))

    def watch(self) -> None:
        """Have `receive` report the death of a worker."""
        _utils.signal_handling._set_SIGCHLD_handler()
        self._is_watched = True

    def receive(self, timeout_s: float | None) -> Any:
        """Return the next message from any worker. Raises queue.Empty."""
        if self._pin_device is not None and self._pin_thread is None:
            self._start_pinning()
        try:
            with self._raising_on_worker_death():
                return self._output.get(timeout=timeout_s)
        except queue.Empty:
            if self._pin_thread is not None and not self._pin_thread.is_alive():
                raise RuntimeError("Pin memory thread exited unexpectedly") from None
            raise

    @contextlib.contextmanager
    def _raising_on_worker_death(self) -> Iterator[None]:
        """Let PyTorch's SIGCHLD handler raise, which alone ends the read of a killed worker's partial message.

        At other times its exception could land in a commit point, and be taken for a reason to end protection.
        """
        workers = list(self.workers.values()) if self._is_watched else []
        _utils.signal_handling._set_worker_pids(id(self), tuple(worker.pid for worker in workers))
        try:
            _utils.signal_handling._error_if_any_worker_fails()
            for worker in workers:
                if worker.exitcode:  # PyTorch does not see one that has been reaped
                    raise RuntimeError(
                        f"DataLoader worker (pid {worker.pid}) exited with status {worker.exitcode}"
                    )
            yield
        finally:
            _utils.signal_handling._remove_worker_pids(id(self))

    def finish(self) -> None:
        """Tell the workers that no more batches are needed."""
        tracker.note_delivery(f"{self._name}/")
        self._release()
        self._done.set()

    def stop(self) -> None:
        """End the workers within a deadline."""
        self._release()
        stop_workers(self._done, list(self.requests.values()), list(self.workers.values()))
        for one in (*self.requests.values(), self._results):
            one.cancel_join_thread()
            one.close()

    def _release(self) -> None:
        self._is_watched = False
        if self._pin_thread is not None and not self._pin_done.is_set():
            self._pin_done.set()
            self._results.put((None, None))  # wakes the thread
            self._pin_thread.join(_JOIN_S)
            self._results.cancel_join_thread()

    def _start_pinning(self) -> None:
        self._output = queue.Queue()
        device = torch.accelerator.current_device_index()
        self._pin_thread = threading.Thread(
            target=_utils.pin_memory._pin_memory_loop,
            args=(self._results, self._output, device, self._pin_done, self._pin_device),
            daemon=True,
        )
        self._pin_thread.start()
        _pinning.add(self)
        atexit.unregister(_finish_pinning)
        atexit.register(_finish_pinning)


def _finish_pinning() -> None:
    """End the threads before `multiprocessing` terminates the workers that they read from."""
    for processes in list(_pinning):
        processes.finish()
