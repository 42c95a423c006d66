"""Read and write GPU tensors in chunks through a few pinned buffers, from any thread.

Only memory copies run here, on a side stream. They need no kernel and no allocation, so training can continue.
"""

from __future__ import annotations

import contextlib
import functools
import queue
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator

import torch

from keepstep import clock
from keepstep.worker.process.cuda_graphs import select_gpu, side_stream
from keepstep.worker.tensors.buffers import memory_of
from keepstep.worker.transfer.protocol import CHUNK_BYTES

BUFFERS = 4
_POLL_S = 0.00002
_LONGEST_POLL_S = 0.001  # each poll takes the GIL from the training thread
_STREAMED_BYTES = 4 << 20
_READ_TIMEOUT_S = 4.0  # less than `StateServer.withdraw` waits for its readers
_WRITE_TIMEOUT_S = 30.0


class _Pool:
    """The side stream and the pinned buffers of one device."""

    def __init__(self, device: torch.device) -> None:
        self.stream = side_stream(device)
        self._free: queue.SimpleQueue[torch.Tensor] = queue.SimpleQueue()
        self._failed = False
        for _ in range(BUFFERS):
            self._free.put(torch.empty(CHUNK_BYTES, dtype=torch.uint8, device="cpu", pin_memory=True))

    @contextlib.contextmanager
    def acquire(self, timeout_s: float) -> Iterator[torch.Tensor]:
        try:
            buffer = clock.get(self._free, timeout_s)
        except queue.Empty:
            raise OSError("no pinned buffer became free in time") from None
        try:
            if self._failed:
                raise OSError("an earlier copy between host and device failed")
            yield buffer
        finally:
            self._free.put(buffer)

    def copy(self, target: torch.Tensor, source: torch.Tensor, deadline_s: float) -> None:
        try:
            select_gpu(self.stream.device)
            with torch.cuda.stream(self.stream):
                target.copy_(source, non_blocking=True)
            done = self.stream.record_event()
            while not done.query():
                if clock.running_s() > deadline_s:
                    raise RuntimeError("timed out")
                time.sleep(_POLL_S)
        except RuntimeError as error:
            # The copy may still run: retire these buffers, and order later work after it.
            self._failed = True
            _pool.cache_clear()
            if target.is_cuda:
                torch.cuda.default_stream().wait_stream(self.stream)
            raise OSError(f"a copy between host and {self.stream.device} failed: {error}") from error


_pool = functools.cache(_Pool)


def release_buffers() -> None:
    """Return the idle pinned buffers to PyTorch's allocator."""
    _pool.cache_clear()


class DeviceBuffer:
    """The bytes of a contiguous CUDA tensor, accessed after all work queued on the current stream so far.

    `read` and `write` take at most CHUNK_BYTES, and raise OSError if the device fails or does not respond.
    """

    readonly = False

    def __init__(self, tensor: torch.Tensor) -> None:
        self.nbytes = tensor.nbytes
        # `.data` has its own version counter: like a write to CPU memory, this is invisible to autograd.
        self.data = tensor.data.as_strided((tensor.numel(),), (1,)).view(torch.uint8)
        self._pool = _pool(tensor.device)
        self._pool.stream.wait_stream(torch.cuda.current_stream(tensor.device))

    def read(self, offset: int, into: memoryview) -> None:
        size, deadline_s = len(into), clock.running_s() + _READ_TIMEOUT_S
        with self._pool.acquire(_READ_TIMEOUT_S) as pinned:
            self._pool.copy(pinned[:size], self.data[offset : offset + size], deadline_s)
            into[:] = memory_of(pinned)[:size]

    def write(self, offset: int, data: memoryview) -> None:
        size, deadline_s = len(data), clock.running_s() + _WRITE_TIMEOUT_S
        with self._pool.acquire(_WRITE_TIMEOUT_S) as pinned:
            memory_of(pinned)[:size] = data
            self._pool.copy(self.data[offset : offset + size], pinned[:size], deadline_s)


def await_event(
    event: torch.cuda.Event, timeout_s: float, cancelled: Callable[[], bool] = lambda: False
) -> None:
    """Poll an event. Raises RuntimeError if the device fails, after the timeout, or when cancelled."""
    deadline_s = clock.running_s() + timeout_s
    pause_s = _POLL_S
    while not event.query():
        if cancelled() or clock.running_s() > deadline_s:
            raise RuntimeError("a copy on the GPU did not finish")
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, _LONGEST_POLL_S)


class DeviceReader:
    """Reads the concatenation of flat uint8 tensors that no kernel writes any more, once.

    Their GPU must be the thread's current one. Methods raise RuntimeError if it fails or does not respond.
    """

    def __init__(self, sources: Iterable[torch.Tensor]) -> None:
        self._sources = deque(sources)
        self.device = self._sources[0].device
        self.size_bytes = sum(len(source) for source in self._sources)
        self._stream = _pool(self.device).stream

    def read_into(self, views: Iterable[memoryview]) -> None:
        """Fill pinned memory. All copies are queued before the first is awaited."""
        for view in views:
            self._start_copy(torch.frombuffer(view, dtype=torch.uint8))
        await_event(self._stream.record_event(), _WRITE_TIMEOUT_S)

    def chunks(self) -> Iterator[memoryview]:
        """Yield the bytes. Each chunk is valid until the next, and the following ones are copied meanwhile."""
        copying: deque[tuple[torch.Tensor, torch.cuda.Event]] = deque()
        free: list[torch.Tensor] = []
        left_bytes = self.size_bytes
        while left_bytes or copying:
            while left_bytes and len(copying) < BUFFERS:
                size_bytes = min(left_bytes, _STREAMED_BYTES)
                if not free:  # PyTorch caches pinned memory
                    free.append(torch.empty(size_bytes, dtype=torch.uint8, device="cpu", pin_memory=True))
                buffer = free.pop()[:size_bytes]
                self._start_copy(buffer)
                copying.append((buffer, self._stream.record_event()))
                left_bytes -= size_bytes
            buffer, copied = copying.popleft()
            await_event(copied, _WRITE_TIMEOUT_S)
            yield memory_of(buffer)
            free.append(buffer)

    def _start_copy(self, target: torch.Tensor) -> None:
        with torch.cuda.stream(self._stream):
            while len(target):
                source = self._sources.popleft()
                count = min(len(source), len(target))
                target[:count].copy_(source[:count], non_blocking=True)
                target = target[count:]
                if count < len(source):
                    self._sources.appendleft(source[count:])


Buffer = memoryview | DeviceBuffer


def flat(buffer: Buffer) -> Buffer:
    """Return the buffer as a flat sequence of bytes."""
    if not buffer.nbytes:
        return memoryview(b"")
    return buffer.cast("B") if isinstance(buffer, memoryview) else buffer
