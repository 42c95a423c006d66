"""A temporary two-rank NCCL communicator whose every wait can be cancelled.

PyTorch waits for the peer inside C++, where nothing can interrupt it safely. So one thread of the link makes all
calls, the abort included. If the peer dies meanwhile, the caller leaves that thread to PyTorch's timeout.
"""

from __future__ import annotations

import contextlib
import queue
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from keepstep import clock
from keepstep.core.worker.standstill import quiet_period_s
from keepstep.worker.process.cuda_graphs import select_gpu, side_stream
from keepstep.worker.process.devices import without_error_handling
from keepstep.worker.process.standstill import CollectiveSample, sampler
from keepstep.worker.process.torch_internals import HAS_NCCL2, RELEASE
from keepstep.worker.transfer.errors import TransferError

Wait = Callable[[Callable[[], bool]], None]  # returns when its argument is true, or raises

ABORT_TIMEOUT_S = 10.0


class NcclLink:
    """One end of the communicator, on the current device. NCCL errors raise TransferError. Always call `close`."""

    def __init__(self, rank: int, wait: Wait) -> None:
        self._rank = rank
        self._wait = wait
        self.aborting = threading.Event()
        self._backend: Any = None
        self._stream = side_stream()
        self._in_flight: torch.Tensor | None = None  # kept allocated until NCCL is done with it
        self._chunks = 0
        self._calls: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()  # one at a time
        self._returned = threading.Event()
        self._error: str | None = None
        self._thread = threading.Thread(target=self._serve, name="keepstep-transfer", daemon=True)
        self._thread.start()

    def connect(self, store: dist.Store, timeout_s: float) -> None:
        """Create the backend. Call once the peer is known to do the same, with a `store` that only these two use."""

        @without_error_handling()
        def create() -> None:
            options: Any = dist.ProcessGroupNCCL.Options(is_high_priority_stream=True)
            options._timeout = timedelta(seconds=timeout_s)
            # Before 2.10, a nonblocking send queries NCCL without the watchdog's lock.
            if RELEASE >= (2, 10):
                options.config.blocking = 0  # a blocking setup has no timeout
            if HAS_NCCL2:
                self._backend = dist.ProcessGroupNCCL2(store, self._rank, 2, options, self._stream.device)
            else:
                self._backend = dist.ProcessGroupNCCL(store, self._rank, 2, options)

        sampler.watch(self)
        self._call(create)

    def send(self, data: torch.Tensor) -> None:
        """Send a contiguous tensor, and return when it may be overwritten."""
        self._run("send", data)

    def receive(self, data: torch.Tensor) -> None:
        """Fill a contiguous tensor. Verify it afterwards: a peer that aborts can leave anything in it."""
        self._run("recv", data)

    def _run(self, name: str, data: torch.Tensor) -> None:
        if sampler.is_paused:
            sampler.wait_while_paused(self)
        self._in_flight = data
        self._chunks += 1
        self._stream.wait_stream(torch.cuda.current_stream())
        # `wait` only makes the link's stream follow the operation.
        self._call(lambda: getattr(self._backend, name)([data], 1 - self._rank, 0).wait())
        self._wait(self._has_completed)
        self._in_flight = None

    def sample_collectives(self) -> CollectiveSample:
        """Return whether a chunk is in flight, and which. Selects the GPU."""
        select_gpu(self._stream.device)
        is_busy = self._in_flight is not None and not (self._returned.is_set() and self._stream.query())
        quiet_s = quiet_period_s(is_in_collective=is_busy, has_other_work=False, has_graphs=False)
        return CollectiveSample(state=(self._chunks, is_busy), quiet_s=quiet_s)

    def _has_completed(self) -> bool:
        if (status := self._backend.get_error().name) != "SUCCESS":
            raise TransferError(f"NCCL error: {status}")
        return self._stream.query()

    def _call(self, call: Callable[[], None]) -> None:
        self._returned.clear()
        self._calls.put(call)
        self._wait(self._returned.is_set)
        if self._error is not None:
            raise TransferError(f"NCCL error: {self._error}")

    def close(self) -> None:
        """Abort the communicator. Raises TransferError if its kernel still runs after ABORT_TIMEOUT_S."""
        self.aborting.set()
        # Without a chunk in flight, the peer's kernel can only be waiting.
        sampler.release(self, waits=self._in_flight is not None)
        self._calls.put(None)
        clock.join(self._thread, ABORT_TIMEOUT_S)
        if self._in_flight is not None and not self._stream.query():
            raise TransferError(f"an NCCL transfer still runs {ABORT_TIMEOUT_S:.0f} s after its abort")

    def _serve(self) -> None:
        while (call := self._calls.get()) is not None:
            try:
                select_gpu(self._stream.device)
                torch.cuda.set_stream(self._stream)
                call()
            except Exception as error:  # also those of the store
                self._error = str(error)
            self._returned.set()
        if self._backend is not None:
            with contextlib.suppress(RuntimeError):  # the training thread sees a CUDA error too
                self._backend.abort()
                while self._in_flight is not None and not self._stream.query():
                    time.sleep(0.01)
            self._backend = None
