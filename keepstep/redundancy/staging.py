"""Copy parts to host memory, so that they can be sent while training changes the originals.

The training thread never waits for a GPU here. It enqueues the copies, and the sending thread waits for them.
"""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from keepstep.redundancy import entries
from keepstep.redundancy.entries import Part
from keepstep.transfer.buffers import memory_of

_POLL_S = 0.0002
_COPY_TIMEOUT_S = 600.0  # the copy is queued behind the step's kernels and collectives
_GRANULE_BYTES = 64 << 10


@dataclass(slots=True)
class Staged:
    """An entry in host memory, or on its way there."""

    header: bytes
    payload: Tensor
    buffer: Tensor  # contains `payload`
    copied: list[torch.cuda.Event]
    abandoned: bool = False

    @property
    def size_bytes(self) -> int:
        return len(self.header) + self.payload.nbytes

    def chunks(self) -> Iterator[bytes | memoryview]:
        """Yield the entry's bytes once they have arrived. Raises OSError if they do not."""
        deadline_s = time.monotonic() + _COPY_TIMEOUT_S
        try:
            for event in self.copied:
                torch.cuda.set_device(event.device)  # a new thread would create a context on GPU 0
                while not event.query():
                    if self.abandoned or time.monotonic() > deadline_s:
                        raise RuntimeError("it did not finish")
                    time.sleep(_POLL_S)
        except RuntimeError as error:
            raise OSError(f"a copy from the GPU failed: {error}") from error
        yield self.header
        yield memory_of(self.payload)


class Stager:
    """Stages entries in reused buffers: faulting in new pages would cost more than the copy."""

    def __init__(self) -> None:
        self._free: list[Tensor] = []
        self._idle: list[Tensor] = []  # free since before the last `trim`

    def stage(self, parts: Sequence[Part], *, overlap: bool) -> tuple[Staged, list[Tensor] | None]:
        """Copy the parts as they are at this point of the current stream.

        Args:
            overlap: Pack them on their GPU first, if it has room. The copy to the host then runs on a side
                stream, without delaying the current one.

        Returns:
            The entry, and a copy of each part on its own device if one was made.
        """
        size_bytes = entries.payload_bytes(parts)
        devices = {part.values.device for part in parts}
        gpus = [device for device in devices if device.type == "cuda"]
        buffer = self._buffer(size_bytes, pinned=bool(gpus))
        staged = Staged(entries.header(parts), buffer[:size_bytes], buffer, [])
        if overlap and gpus and len(devices) == 1:
            with contextlib.suppress(torch.OutOfMemoryError):
                packed = torch.empty(size_bytes, dtype=torch.uint8, device=gpus[0])
                copies = _copy(parts, packed)
                stream = _side_stream(gpus[0])
                stream.wait_stream(torch.cuda.current_stream(gpus[0]))
                with torch.cuda.stream(stream):
                    staged.payload.copy_(packed, non_blocking=True)
                packed.record_stream(stream)
                staged.copied.append(stream.record_event())
                return staged, copies
        copies = _copy(parts, staged.payload)
        staged.copied += [torch.cuda.current_stream(gpu).record_event() for gpu in gpus]
        return staged, None if gpus else copies

    def release(self, staged: Staged) -> None:
        """Reuse the memory of an entry that has been sent."""
        if not staged.copied:  # PyTorch caches pinned memory itself
            self._free.append(staged.buffer)

    def trim(self) -> None:
        """Free the buffers that were not used since the last call."""
        self._idle, self._free = self._free, []

    def _buffer(self, size_bytes: int, *, pinned: bool) -> Tensor:
        size_bytes += -size_bytes % _GRANULE_BYTES
        for pool in () if pinned else (self._idle, self._free):
            for index, buffer in enumerate(pool):
                if size_bytes <= buffer.numel() <= size_bytes + size_bytes // 4:
                    return pool.pop(index)
        with torch.inference_mode(False):
            return torch.empty(size_bytes, dtype=torch.uint8, device="cpu", pin_memory=pinned)


def _copy(parts: Sequence[Part], payload: Tensor) -> list[Tensor]:
    views = entries.placed(parts, payload)
    for view, part in zip(views, parts, strict=True):
        view.copy_(part.values, non_blocking=True)
    return views


@functools.cache
def _side_stream(device: torch.device) -> torch.cuda.Stream:
    # PyTorch reuses streams of equal priority, and NCCL's have normal priority by default.
    return torch.cuda.Stream(device, priority=-1)
