"""Read, sample, checksum and copy the memory of storages, on any device.

Copies and checksums work on flat uint8 tensors. Samples and checksums are equal on every device.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import hashlib
import math
import operator
import struct
import time
from array import array
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, compress, repeat
from typing import Any, NamedTuple

import torch
from torch import Tensor, UntypedStorage

from keepstep.inputs.host_memory import room_for_copies_bytes
from keepstep.worker.process import native
from keepstep.worker.process.cuda_graphs import select_gpu, side_stream
from keepstep.worker.tensors.buffers import host_memory
from keepstep.worker.tensors.checksums import checksums
from keepstep.worker.tensors.device_budget import budget_of
from keepstep.worker.tensors.tensor_bytes import device_bytes
from keepstep.worker.tensors.tensors import dtype_named
from keepstep.worker.tensors.value_format import Segment

CHUNK_BYTES = 2 << 20  # the unit of checksums
SAMPLE_BYTES = 24
_WHOLE_BYTES = 64  # the sample of a smaller tensor is the tensor
_CHUNKS_PER_CALL = 1024  # bounds the scratch memory of a checksum
_ALWAYS_GRANTED_BYTES = 64 << 10  # a copy of this size is made however little host memory is free
_READING_LASTS_S = 1.0
_FIRST_ADDRESS = 1  # no buffer can start at the null pointer
_ADDRESS_SPACE_BYTES = 1 << 62

#: Blocks of memory: either dense tensors or whole storages.
Blocks = Sequence[Tensor] | Sequence[UntypedStorage]


class Geometry(NamedTuple):
    """How a tensor views its storage."""

    dtype: str
    shape: tuple[int, ...]
    stride: tuple[int, ...]
    offset: int

    @classmethod
    def of(cls, tensor: Tensor) -> Geometry:
        return cls(str(tensor.dtype), tuple(tensor.shape), tensor.stride(), int(tensor.storage_offset()))

    def view(self, storage: UntypedStorage) -> Tensor:
        empty = torch.empty(0, dtype=dtype_named(self.dtype), device=storage.device)
        return empty.set_(storage, self.offset, self.shape, self.stride)


def view_of(storage: UntypedStorage) -> Tensor:
    """Return a storage's bytes. Writes through the result are invisible to autograd."""
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)


def allocate(size_bytes: int, device_type: str) -> UntypedStorage:
    """Return a zeroed storage on this worker's device of that type."""
    return torch.zeros(size_bytes, dtype=torch.uint8, device=device_type).untyped_storage()


def fits(storage: UntypedStorage, size_bytes: int, device_type: str) -> bool:
    return storage.nbytes() == size_bytes and storage.device.type == device_type


class _HostRoom:
    """Grants host memory for copies. Reading the limits takes too long to do it for each tensor at each step."""

    def __init__(self) -> None:
        self._read_s = -math.inf
        self._room_bytes = 0
        self._has_granted = False  # since the reading; those copies may have been freed again

    def take(self, size_bytes: int) -> bool:
        now_s = time.monotonic()
        if now_s - self._read_s > _READING_LASTS_S or (size_bytes > self._room_bytes and self._has_granted):
            self._read_s, self._room_bytes, self._has_granted = now_s, room_for_copies_bytes(), False
        if size_bytes > self._room_bytes:
            return False
        self._room_bytes -= size_bytes
        self._has_granted = True
        return True


_host_room = _HostRoom()


def copy_to_host(data: Tensor) -> Tensor | None:
    """Return a copy in host memory, or None if that would bring the node or its container close to the limit."""
    if data.nbytes > _ALWAYS_GRANTED_BYTES and not _host_room.take(data.nbytes):
        return None
    return data.to("cpu", copy=True)


def copy_of(data: Tensor) -> Tensor | None:
    """Return a copy on the same device. Beyond a GPU's budget, and for the CPU, see `copy_to_host`."""
    buffer = budget_of(data.device).allocate(data.nbytes) if data.is_cuda else None
    return copy_to_host(data) if buffer is None else buffer.copy_(data)


def copy_all(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    if targets:
        torch._foreach_copy_(list(targets), list(sources))


def write(storage: UntypedStorage, content: bytes) -> None:
    """Give a storage these bytes. Host memory that already has them is not written: it may be read-only."""
    if not content:
        return
    if storage.device.type != "cpu":
        view_of(storage).copy_(torch.frombuffer(bytearray(content), dtype=torch.uint8))
    elif not content.startswith(host_memory(storage.data_ptr(), len(content))):
        ctypes.memmove(storage.data_ptr(), content, len(content))


def _sample_stride(size_bytes: int) -> int:
    return (size_bytes // SAMPLE_BYTES) | 1 if size_bytes > _WHOLE_BYTES else 1


class _SamplePlaces(NamedTuple):
    """The sampled bytes of blocks of memory, which depend only on the blocks' sizes.

    Attributes:
        blocks: The block of each byte.
        offsets: The offset of each byte within its block.
        splitter: Splits all bytes into one sample per block.
    """

    blocks: Tensor
    offsets: Tensor
    splitter: struct.Struct


@functools.lru_cache(maxsize=16)  # gradients are new in each step, but their sizes are not
def _sample_places(sizes_bytes: tuple[int, ...]) -> _SamplePlaces:
    ranges = [range(0, size_bytes, _sample_stride(size_bytes)) for size_bytes in sizes_bytes]
    counts = list(map(len, ranges))
    return _SamplePlaces(
        blocks=_index_tensor(chain.from_iterable(map(repeat, range(len(counts)), counts))),
        offsets=_index_tensor(chain.from_iterable(ranges)),
        splitter=struct.Struct("".join(f"{count}s" for count in counts)),
    )


def _index_tensor(values: Iterable[int]) -> Tensor:
    return torch.frombuffer(array("q", values), dtype=torch.int64)


class _HostSampler:
    """Samples blocks of host memory with one gather, whose cache misses overlap. At least one must have bytes."""

    def __init__(self, addresses: list[int], sizes_bytes: tuple[int, ...]) -> None:
        places = _sample_places(sizes_bytes)
        self.splitter = places.splitter
        self._blocks = array("Q", addresses).tobytes(), array("Q", sizes_bytes).tobytes()
        self._indices: Tensor | None = None
        if native.fast_checks is None:
            starts = _index_tensor(addresses) - _FIRST_ADDRESS
            self._indices = starts.index_select(0, places.blocks) + places.offsets

    def read_joined(self) -> bytes:
        if self._indices is None:
            joined: bytes = native.fast_checks.sample(*self._blocks, SAMPLE_BYTES, _WHOLE_BYTES)
            return joined
        # This tensor is not kept: a tool that inspects all live tensors would crash on it.
        address_space = torch.frombuffer(host_memory(_FIRST_ADDRESS, _ADDRESS_SPACE_BYTES), dtype=torch.uint8)
        gathered = address_space.index_select(0, self._indices)
        return bytes(host_memory(gathered.data_ptr(), gathered.nbytes))

    def read(self) -> list[Segment]:
        return list(self.splitter.unpack(self.read_joined()))


def _strided_bytes(block: Tensor | UntypedStorage, size_bytes: int, stride: int) -> Tensor:
    if isinstance(block, Tensor):
        return block.as_strided((size_bytes // block.itemsize,), (1,)).view(torch.uint8)[::stride]
    return view_of(block)[::stride]


class Selection:
    """The bytes to read of some blocks: all, or a sample. It can be reused while their sizes stay the same.

    Making one reads no element and launches no kernel.

    Attributes:
        on_device: For each device, the views to read, and the index and size of each.
    """

    def __init__(self, blocks: Blocks, *, sampled: bool) -> None:
        self._is_sampled = sampled
        self._blocks = blocks
        self._address_of: Callable[[Any], int]
        if blocks and isinstance(blocks[0], UntypedStorage):
            self._address_of = UntypedStorage.data_ptr
            sizes_bytes = list(map(operator.methodcaller("nbytes"), blocks))
            is_on_host = [block.device.type == "cpu" for block in blocks]
        else:
            self._address_of = Tensor.data_ptr
            sizes_bytes = list(map(operator.attrgetter("nbytes"), blocks))
            is_on_host = list(map(operator.attrgetter("is_cpu"), blocks))
        self._host_sizes_bytes = list(map(operator.mul, sizes_bytes, is_on_host))
        self._addresses: list[int] = []
        self._sampler: _HostSampler | None = None
        on_device: defaultdict[torch.device, dict[int, Tensor]] = defaultdict(dict)
        for index, size_bytes in compress(enumerate(sizes_bytes), map(operator.not_, is_on_host)):
            if size_bytes:
                stride = _sample_stride(size_bytes) if sampled else 1
                on_device[blocks[index].device][index] = _strided_bytes(blocks[index], size_bytes, stride)
        self.on_device = [
            (list(parts.values()), list(zip(parts, map(Tensor.numel, parts.values()), strict=True)))
            for parts in on_device.values()
        ]

    def read_host(self) -> list[Segment]:
        """Return the bytes of each block, with none for those on a device."""
        if not any(self._host_sizes_bytes):
            return [b""] * len(self._blocks)
        addresses = list(map(self._address_of, self._blocks))
        if not self._is_sampled:
            return list(map(host_memory, addresses, self._host_sizes_bytes))
        # The script's modes must not see a tensor that spans the address space.
        with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch():
            if addresses != self._addresses:
                # A tensor whose storage was freed keeps its size, and has the address 0.
                sizes_bytes = tuple(map(operator.mul, self._host_sizes_bytes, map(bool, addresses)))
                self._sampler = _HostSampler(addresses, sizes_bytes) if any(sizes_bytes) else None
                self._addresses = addresses
            return [b""] * len(addresses) if self._sampler is None else self._sampler.read()


def _packed(parts: list[Tensor], size_bytes: int) -> Tensor | None:
    """Return the parts in one tensor, or None if their device has no room for it."""
    if size_bytes <= budget_of(parts[0].device).piece_bytes:
        with contextlib.suppress(torch.OutOfMemoryError):
            return torch.cat(parts)
    return None


class Reading:
    """The bytes of some tensors. Those on a device are packed there at once, and reach the host in `fetch`.

    If the device has no room for that, they are copied to the host at once.
    """

    def __init__(self, selection: Selection) -> None:
        self._values = selection.read_host()
        self._pending: list[tuple[Tensor, list[tuple[int, int]]]] = []
        for parts, places in selection.on_device:
            if (packed := _packed(parts, sum(map(operator.itemgetter(1), places)))) is not None:
                self._pending.append((packed, places))
                continue
            for (index, _), data in zip(places, device_bytes(parts), strict=True):
                self._values[index] = bytes(data)

    @property
    def values(self) -> list[Segment]:
        """The bytes of each tensor. Unless sampled, those of a CPU tensor are its own memory."""
        if self._pending:
            fetch([self])
        return self._values


def sample(blocks: Blocks) -> Reading:
    """Read about SAMPLE_BYTES evenly spaced bytes of each block.

    The spacing is odd, so a sample covers every byte position within an element.
    """
    return Reading(Selection(blocks, sampled=True))


def read(blocks: Blocks) -> Reading:
    """Read all bytes of each block."""
    return Reading(Selection(blocks, sampled=False))


def fetch(readings: Iterable[Reading]) -> None:
    """Complete several readings with one copy to the host per device."""
    by_device: dict[torch.device, list[tuple[Reading, Tensor, list[tuple[int, int]]]]] = {}
    readings = list(readings)
    for reading in readings:
        for packed, places in reading._pending:
            by_device.setdefault(packed.device, []).append((reading, packed, places))
    for waiting in by_device.values():
        fetched = device_bytes([packed for _, packed, _ in waiting])
        for (reading, _, places), data in zip(waiting, fetched, strict=True):
            offset = 0
            for index, size in places:
                reading._values[index] = bytes(data[offset : offset + size])
                offset += size
    for reading in readings:
        reading._pending = []


def chunks_of(data: Tensor) -> tuple[Tensor, ...]:
    return (data,) if data.numel() <= CHUNK_BYTES else data.split(CHUNK_BYTES)


def sums_of(views: Sequence[Tensor]) -> list[int]:
    """Return one checksum per tensor."""
    found: list[int] = []
    for start in range(0, len(views), _CHUNKS_PER_CALL):
        batch = {str(index): data for index, data in enumerate(views[start : start + _CHUNKS_PER_CALL])}
        sums = checksums(batch)
        found += [sums[name] for name in batch]
    return found


def chunk_sums(views: Sequence[Tensor]) -> list[tuple[int, ...]]:
    """Return the checksums of each tensor's chunks."""
    chunks = [chunks_of(data) for data in views]
    sums = iter(sums_of([chunk for parts in chunks for chunk in parts]))
    return [tuple(next(sums) for _ in parts) for parts in chunks]


def fingerprint(size_bytes: int, sums: Sequence[int]) -> str:
    """Return a name for the content that has these chunk checksums."""
    packed = struct.pack(f"<{len(sums) + 1}q", size_bytes, *sums)
    return hashlib.blake2b(packed, digest_size=12).hexdigest()


def fingerprints(views: Sequence[Tensor]) -> list[str]:
    return [fingerprint(data.numel(), sums) for data, sums in zip(views, chunk_sums(views), strict=True)]


def await_stream(data: Tensor) -> None:
    """Wait until a copy of `data` would start at once. Call before taking a lock that a recovery needs.

    After a failure, a stream that waits for a direct collective never continues.
    """
    if data.is_cuda and not torch.cuda.is_current_stream_capturing():
        torch.cuda.current_stream(data.device).synchronize()


class DeviceOrder:
    """Lets another thread read GPU memory without waiting for what the script has queued since `mark`.

    The script's stream may be waiting for a collective that cannot end before the transfer does.
    """

    def __init__(self) -> None:
        self._marked: tuple[int, torch.cuda.Event] | None = None

    def mark(self) -> None:
        """Order later reads after the work that this thread has queued."""
        if torch.cuda.is_initialized():
            stream = torch.cuda.current_stream()
            self._marked = (stream.device.index, stream.record_event())

    @contextlib.contextmanager
    def reading(self) -> Iterator[None]:
        if self._marked is None:
            yield
            return
        device, event = self._marked
        select_gpu(device)
        stream = _side_stream(device)
        stream.wait_event(event)
        with torch.cuda.stream(stream):
            yield


_side_stream = functools.cache(side_stream)
