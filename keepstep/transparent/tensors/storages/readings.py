"""Read or sample many blocks of memory at once, on any device. Samples are equal on every device.

A commit point reads thousands of blocks. So nothing here runs Python code for each block, and a device's bytes reach
the host in one copy.
"""

from __future__ import annotations

import contextlib
import functools
import operator
import struct
from array import array
from collections.abc import Iterable, Sequence
from itertools import chain, repeat
from typing import Any, NamedTuple

import torch
from torch import Tensor, UntypedStorage

from keepstep.worker.process import native
from keepstep.worker.process.columns import column, where
from keepstep.worker.tensors.buffers import host_blocks, host_memory
from keepstep.worker.tensors.device_budget import budget_of
from keepstep.worker.tensors.guard import StorageGuard
from keepstep.worker.tensors.tensor_bytes import device_bytes
from keepstep.worker.tensors.value_format import Segment

SAMPLE_BYTES = 24
_WHOLE_BYTES = 64  # the sample of a smaller tensor is the tensor
_FIRST_ADDRESS = 1  # no buffer can start at the null pointer
_ADDRESS_SPACE_BYTES = 1 << 62
_CACHED_SPACINGS = 32  # gradients are new in each step, but their sizes are not
_CPU = torch.device("cpu")

#: Blocks of memory: either dense tensors or whole storages.
Blocks = Sequence[Tensor] | Sequence[UntypedStorage]


class _Spacing(NamedTuple):
    """The bytes to read of some blocks, which depend only on their sizes.

    Attributes:
        shapes: For each block, the shape of a view of those bytes.
        strides: The strides of that view.
        splitter: Splits all those bytes into one value per block.
    """

    shapes: list[tuple[int]]
    strides: list[tuple[int]]
    splitter: struct.Struct


def _sample_stride(size_bytes: int) -> int:
    return (size_bytes // SAMPLE_BYTES) | 1 if size_bytes > _WHOLE_BYTES else 1


@functools.lru_cache(_CACHED_SPACINGS)
def _spacing(sizes_bytes: tuple[int, ...], is_sampled: bool) -> _Spacing:
    strides = list(map(_sample_stride, sizes_bytes)) if is_sampled else [1] * len(sizes_bytes)
    counts = list(map(len, map(range, repeat(0), sizes_bytes, strides)))
    return _Spacing(
        shapes=list(zip(counts)),
        strides=list(zip(strides)),
        splitter=struct.Struct("".join(map("{}s".format, counts))),
    )


class _Packed(NamedTuple):
    """The bytes of several blocks in one piece, which is a tensor until it has reached the host."""

    data: Segment | Tensor
    splitter: struct.Struct


# ---- the host -----------------------------------------------------------------------------------


@functools.lru_cache(_CACHED_SPACINGS)
def _sample_places(sizes_bytes: tuple[int, ...]) -> tuple[Tensor, Tensor]:
    """Return the block of each sampled byte, and its offset within that."""
    ranges = [range(0, size_bytes, _sample_stride(size_bytes)) for size_bytes in sizes_bytes]
    blocks = chain.from_iterable(map(repeat, range(len(ranges)), map(len, ranges)))
    return _index_tensor(blocks), _index_tensor(chain.from_iterable(ranges))


def _index_tensor(values: Iterable[int]) -> Tensor:
    return torch.frombuffer(array("q", values), dtype=torch.int64)


class _HostSampler:
    """Samples host memory at fixed addresses: with the extension, or else with one gather, whose cache misses overlap."""

    def __init__(self, addresses: list[int], sizes_bytes: Sequence[int]) -> None:
        self.addresses = addresses
        # A tensor whose storage was freed keeps its size, and has the address 0.
        self._sizes_bytes = tuple(map(operator.mul, sizes_bytes, map(bool, addresses)))
        self._splitter = _spacing(self._sizes_bytes, True).splitter
        self._tables = array("Q", addresses).tobytes(), array("Q", self._sizes_bytes).tobytes()
        self._indices: Tensor | None = None

    def read(self) -> _Packed:
        if native.fast_checks is not None:
            return _Packed(
                native.fast_checks.sample(*self._tables, SAMPLE_BYTES, _WHOLE_BYTES), self._splitter
            )
        return _Packed(self._gather() if self._splitter.size else b"", self._splitter)

    def _gather(self) -> bytes:
        # The script's modes must not see a tensor that spans the address space.
        with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch():
            if self._indices is None:
                blocks, offsets = _sample_places(self._sizes_bytes)
                self._indices = (_index_tensor(self.addresses) - _FIRST_ADDRESS).index_select(
                    0, blocks
                ) + offsets
            # This tensor is not kept: a tool that inspects all live tensors would crash on it.
            address_space = torch.frombuffer(
                host_memory(_FIRST_ADDRESS, _ADDRESS_SPACE_BYTES), dtype=torch.uint8
            )
            gathered = address_space.index_select(0, self._indices)
            return bytes(host_memory(gathered.data_ptr(), gathered.nbytes))


class _HostBlocks:
    """The blocks on the host. They may move between two readings."""

    def __init__(self, blocks: list[Any], sizes_bytes: list[int], *, is_reused: bool) -> None:
        self._blocks = blocks
        self._sizes_bytes = sizes_bytes
        self._is_guarded = is_reused and _are_storages(blocks)
        self._guard: StorageGuard | None = None
        self._sampler: _HostSampler | None = None

    def _addresses(self) -> list[int]:
        owner: Any = UntypedStorage if _are_storages(self._blocks) else Tensor
        return list(map(owner.data_ptr, self._blocks))

    def in_place(self) -> list[memoryview]:
        return host_blocks(self._addresses(), self._sizes_bytes)

    def sample(self) -> _Packed:
        if self._sampler is None or self._guard is None or not self._guard.holds():
            # A guard costs more than several readings, so the first reading makes none.
            if self._is_guarded and self._sampler is not None:
                self._guard = StorageGuard(self._blocks)
            addresses = self._addresses()
            if self._sampler is None or addresses != self._sampler.addresses:
                self._sampler = _HostSampler(addresses, self._sizes_bytes)
        return self._sampler.read()


def _are_storages(blocks: Sequence[Any]) -> bool:
    return bool(blocks) and isinstance(blocks[0], UntypedStorage)


# ---- devices ------------------------------------------------------------------------------------


class _DeviceBlocks:
    """Views of the bytes to read on one device."""

    def __init__(self, blocks: list[Any], sizes_bytes: list[int], *, is_sampled: bool) -> None:
        spacing = _spacing(tuple(sizes_bytes), is_sampled)
        self._splitter = spacing.splitter
        geometry = where(spacing.shapes, sizes_bytes), where(spacing.strides, sizes_bytes)
        self._views = _byte_views(where(blocks, sizes_bytes), *geometry)

    def pack(self) -> _Packed:
        """Enqueue a copy of the bytes into one tensor. If the device has no room for that, copy them to the host."""
        if not self._views:
            return _Packed(b"", self._splitter)
        if self._splitter.size <= budget_of(self._views[0].device).piece_bytes:
            with contextlib.suppress(torch.OutOfMemoryError):
                return _Packed(torch.cat(self._views), self._splitter)
        return _Packed(b"".join(device_bytes(self._views)), self._splitter)


def _byte_views(blocks: list[Any], shapes: list[tuple[int]], strides: list[tuple[int]]) -> list[Tensor]:
    if _are_storages(blocks):
        empty = torch.empty(0, dtype=torch.uint8, device=blocks[0].device)
        views = map(empty.new_empty, repeat(0, len(blocks)))
        return list(map(Tensor.set_, views, blocks, repeat(0), shapes, strides))
    try:
        as_bytes = list(map(Tensor.view, blocks, repeat(torch.uint8)))
    except RuntimeError:  # a scalar has no dimension to widen, and one of size 1 may have any stride
        as_bytes = [block.as_strided((block.numel(),), (1,)).view(torch.uint8) for block in blocks]
    return list(map(Tensor.as_strided, as_bytes, shapes, strides))


# ---- readings -----------------------------------------------------------------------------------


class Selection:
    """The bytes to read of some blocks: all, or a sample. It can be reused while their sizes stay the same.

    Making one reads no element and launches no kernel.

    Args:
        is_reused: Whether it pays to prepare for many readings.

    Attributes:
        positions: Where each block is among those on the host and then those on each device. None if they are in order.
    """

    def __init__(self, blocks: Blocks, *, sampled: bool, is_reused: bool = False) -> None:
        self.is_sampled = sampled
        self.on_host: _HostBlocks | None = None
        self.on_device: list[_DeviceBlocks] = []
        self.positions: list[int] | None = None
        listed: list[Any] = list(blocks)
        sizes_bytes = (
            list(map(UntypedStorage.nbytes, listed)) if _are_storages(listed) else column(listed, "nbytes")
        )
        masks = _masks_by_device(listed)
        for device, mask in masks.items():
            own = where(listed, mask), where(sizes_bytes, mask)
            if device == _CPU:
                self.on_host = _HostBlocks(*own, is_reused=is_reused)
            else:
                self.on_device.append(_DeviceBlocks(*own, is_sampled=sampled))
        if len(masks) > 1:
            indices = range(len(listed))
            order = list(chain.from_iterable(where(indices, mask) for mask in masks.values()))
            self.positions = sorted(indices, key=order.__getitem__)


def _masks_by_device(blocks: list[Any]) -> dict[torch.device, list[bool]]:
    """Return which blocks each device has, beginning with the host."""
    if blocks and not _are_storages(blocks) and all(column(blocks, "is_cpu")):
        return {_CPU: [True] * len(blocks)}
    devices = column(blocks, "device")
    distinct = sorted(dict.fromkeys(devices), key=_CPU.__ne__)
    return {device: list(map(device.__eq__, devices)) for device in distinct}


class Reading:
    """The bytes of some blocks. Those on a device are packed there at once, and reach the host in `fetch`."""

    def __init__(self, selection: Selection) -> None:
        self._positions = selection.positions
        self._in_place: Sequence[Segment] = ()
        self._packed: list[_Packed] = []
        self._values: list[Segment] | None = None
        if selection.on_host is not None and selection.is_sampled:
            self._packed.append(selection.on_host.sample())
        elif selection.on_host is not None:
            self._in_place = selection.on_host.in_place()
        self._packed += [blocks.pack() for blocks in selection.on_device]

    @property
    def values(self) -> list[Segment]:
        """The bytes of each block. Unless sampled, those of a block on the host are its own memory."""
        if self._values is None:
            fetch([self])
            values = list(self._in_place)
            for data, splitter in self._packed:
                assert not isinstance(data, Tensor)
                values += splitter.unpack(data)
            self._values = (
                values if self._positions is None else list(map(values.__getitem__, self._positions))
            )
        return self._values

    @property
    def joined(self) -> bytes:
        """All of `values` in one piece. A healthy step only compares and hashes its samples, and needs no more."""
        if len(self._packed) != 1 or self._in_place:
            return b"".join(self.values)
        fetch([self])
        data = self._packed[0].data
        assert not isinstance(data, Tensor)
        return bytes(data)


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
    waiting: dict[torch.device, list[tuple[list[_Packed], int, Tensor]]] = {}
    for reading in dict.fromkeys(readings):
        for index, (data, _) in enumerate(reading._packed):
            if isinstance(data, Tensor):
                waiting.setdefault(data.device, []).append((reading._packed, index, data))
    for places in waiting.values():
        fetched = device_bytes([data for _, _, data in places])
        for (packed, index, _), data_on_host in zip(places, fetched, strict=True):
            # A view of the copy would keep pinned memory for as long as the reading lives.
            packed[index] = packed[index]._replace(data=bytes(data_on_host))
