"""64-bit tensor checksums, reduced on the tensors' device and equal on every device.

A tensor's bytes are laid out as rows of 64-bit words and summed by column; the column sums are then mixed and
added with distinct odd weights. Any change within one word changes the result. This detects faults, not forgery.

Calling an operator takes longer than summing a few megabytes on a GPU, and no foreach operator sums integers.
So a `ChecksumPlan` divides the tensors by how they are read with the fewest kernels:

    Tensors                                  How they are read                           Passes over their bytes
    Large, contiguous and on a GPU           In place, a whole series with one `sum`     1
    Small, and the last rows of the above    Packed by `cat`, and added by `index_add_`  3
    All others                               One at a time                               1, or 3 with a copy

A *series* consists of tensors with equally many rows at equal distances in memory. Any two of one size form a series,
and PyTorch's allocator often places many in that way.
"""

from __future__ import annotations

import functools
import itertools
import random
import struct
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from keepstep.worker.tensors.device_budget import budget_of, budgeted_contiguous
from keepstep.worker.tensors.tensor_bytes import device_bytes

_COLUMNS = 509  # prime, so that faults at power-of-two strides fall into different columns
ROW_BYTES = 8 * _COLUMNS
_BLOCK_ROWS = 16  # a CPU sums this many rows at the speed of its memory, and more at half of it
_CHUNK_BYTES = 16384 * ROW_BYTES  # bounds the copy of an unaligned tensor
_GPU_BATCH_BYTES = 32 << 20  # the largest temporary, unless the budget is smaller
_CPU_BATCH_BYTES = 1 << 19  # stays in the cache
_CPU_PACKED_BYTES = 32 << 10  # a CPU sums a larger tensor faster by itself
_IN_PLACE_BYTES = 1 << 20  # packing a smaller tensor costs a GPU less than a launch
_MAX_SERIES_BYTES = (1 << 31) - 1  # PyTorch splits a kernel whose offsets need more than 32 bits
# `cat` lacks kernels for some other dtypes, so their tensors are read as bytes.
_PACKED_DTYPES = frozenset(
    {torch.float64, torch.float32, torch.bfloat16, torch.float16, torch.complex64}
    | {torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8, torch.bool}
)
_TRIED_DISTANCES = 12  # a series may skip other tensors of its size, such as the rest of a layer


def is_plain(tensor: Tensor) -> bool:
    """Return whether the bytes can be read directly, unlike those of sparse, meta or quantized tensors."""
    return (
        type(tensor) is Tensor
        and tensor.layout is torch.strided
        and not (tensor.is_meta or tensor.is_quantized)
    )


def checksums(tensors: Mapping[str, Tensor]) -> dict[str, int]:
    """Checksum plain, detached tensors with one device-to-host copy per device."""
    by_device: dict[torch.device, list[str]] = {}
    for name, tensor in tensors.items():
        by_device.setdefault(tensor.device, []).append(name)
    found: dict[str, int] = {}
    for device, names in by_device.items():
        sums = ChecksumPlan([tensors[name] for name in names], device).run()
        found.update(zip(names, _to_integers(sums), strict=True))
    return found


def _to_integers(values: Tensor) -> list[int]:
    if not values.is_cuda:
        return values.tolist()
    [data] = device_bytes([values])  # between steps, this copy also fetches what the record needs
    return list(struct.unpack(f"={values.numel()}q", data))


def as_bytes(tensor: Tensor) -> Tensor:
    """Return a flat uint8 view of a contiguous tensor, or a flat uint8 copy of any other."""
    return _flat_view(tensor.contiguous()).view(torch.uint8)


def zero_padding(like: Tensor, size_bytes: int) -> Tensor:
    """Return up to `ROW_BYTES` zero bytes with the dtype and device of `like`. They are shared, so only read them."""
    return _zeros(like.device, like.dtype, size_bytes)


class ChecksumPlan:
    """Takes the checksums of the same plain tensors repeatedly, without Python work for each of them.

    It keeps the tensors alive, and allocates nothing on their device between its runs. It follows a storage that has
    moved. Its owner must drop it once a tensor has another storage, dtype, shape or strides.
    """

    def __init__(self, tensors: Sequence[Tensor], device: torch.device) -> None:
        self._tensors = list(tensors)
        self._device = device
        self._addresses: list[int] = []
        self._blocks: dict[int, list[_Block]] = {}  # by the size of a temporary, which varies within a step

    def run(self) -> Tensor:
        """Queue the checksums as of now, as a tensor on the device. Raises RuntimeError if a storage has been freed."""
        if (addresses := list(map(Tensor.data_ptr, self._tensors))) != self._addresses:
            self._addresses = addresses
            self._blocks = {}
        batch_bytes = _batch_bytes(self._device)
        if batch_bytes not in self._blocks:
            count = batch_bytes // ROW_BYTES
            self._blocks[batch_bytes] = [
                _Block(self._tensors[start : start + count], self._device, batch_bytes)
                for start in range(0, len(self._tensors), count)
            ]
        found = [block.checksums() for block in self._blocks[batch_bytes]]
        if not found:
            return torch.empty(0, dtype=torch.int64, device=self._device)
        return found[0] if len(found) == 1 else torch.cat(found)


def _batch_bytes(device: torch.device) -> int:
    """Return the size of the largest temporary. It is a power of two, so that few plans cover all budgets."""
    if device.type != "cuda":
        return _CPU_BATCH_BYTES
    return min(_GPU_BATCH_BYTES, 1 << budget_of(device).piece_bytes.bit_length() - 1)


class _Batch:
    """Tensors of one dtype that are packed together, each padded to whole rows. Add all before the first `add_to`.

    Attributes:
        owners: For each tensor, the row of column sums to which it is added.
    """

    def __init__(self) -> None:
        self.tensors: list[Tensor] = []
        self.owners: list[int] = []
        self.size_bytes = 0

    def add(self, tensor: Tensor, owner: int) -> None:
        self.tensors.append(tensor)
        self.owners.append(owner)
        self.size_bytes += tensor.nbytes + -tensor.nbytes % ROW_BYTES

    @functools.cached_property
    def _pieces(self) -> list[Tensor]:
        pieces = []
        for tensor in self.tensors:
            pieces.append(tensor)
            if gap_bytes := -tensor.nbytes % ROW_BYTES:
                pieces.append(zero_padding(tensor, gap_bytes))
        return pieces

    @functools.cached_property
    def _is_flat(self) -> bool:
        return all(tensor.ndim == 1 for tensor in self.tensors)

    @functools.cached_property
    def _row_owners(self) -> Tensor:
        counts = [-(-tensor.nbytes // ROW_BYTES) for tensor in self.tensors]
        owners = torch.tensor(self.owners, device="cpu").repeat_interleave(torch.tensor(counts, device="cpu"))
        return owners.pin_memory() if self.tensors[0].is_cuda else owners

    def add_to(self, sums: Tensor) -> None:
        try:
            # `cat` takes 128 contiguous tensors per kernel. The others need a kernel each to become contiguous.
            pack = torch.cat if self._is_flat else torch._utils._flatten_dense_tensors
            words = pack(self._pieces).view(torch.uint8).view(torch.int64).view(-1, _COLUMNS)
            owners = self._row_owners.to(sums.device, non_blocking=True)
            sums.index_add_(0, owners, words)
        except torch.OutOfMemoryError:
            for tensor, owner in zip(self.tensors, self.owners, strict=True):
                row = torch.zeros(ROW_BYTES, dtype=torch.uint8, device=sums.device)
                _sum_columns(tensor, row)
                sums[owner] += row.view(torch.int64)


class _Series(NamedTuple):
    """Tensors whose whole rows are summed by one kernel.

    Attributes:
        positions: Their positions in the block.
        words: Their memory, by tensor, row and column.
    """

    positions: Sequence[int]
    words: Tensor


class _Block:
    """The plan for as many tensors as one temporary has rows of column sums.

    The tensors of a series get adjacent rows, so that its kernel can write them.
    """

    def __init__(self, tensors: list[Tensor], device: torch.device, batch_bytes: int) -> None:
        self._device = device
        self._count = len(tensors)
        self._batches: list[_Batch] = []
        self._singles: list[tuple[Tensor, int]] = []  # each with its row
        tensors = list(map(_simplest_view, tensors))
        large = {position: tensor for position, tensor in enumerate(tensors) if _is_read_in_place(tensor)}
        series = list(_all_series(large))
        self._words = [words for _, words in series]
        self._row_counts = [*(len(positions) for positions, _ in series), len(tensors) - len(large)]
        order = [position for positions, _ in series for position in positions]
        order += [position for position in range(len(tensors)) if position not in large]
        self._rows: Tensor | None = None  # of each tensor, unless they are in order
        if order != sorted(order):
            self._rows = torch.tensor(order, device="cpu").argsort().pin_memory()

        packed_bytes = batch_bytes // 4 if device.type == "cuda" else _CPU_PACKED_BYTES
        filling: dict[tuple[torch.dtype, bool], _Batch] = {}
        for row, position in enumerate(order):
            tensor = tensors[position]
            if position in large:
                tensor = tensor[tensor.nbytes // ROW_BYTES * ROW_BYTES // tensor.itemsize :]
            if tensor.nbytes > packed_bytes or tensor.dtype not in _PACKED_DTYPES:
                self._singles.append((tensor, row))
            elif tensor.nbytes:
                kind = tensor.dtype, tensor.is_contiguous()
                if kind not in filling or filling[kind].size_bytes + tensor.nbytes + ROW_BYTES > batch_bytes:
                    filling[kind] = _Batch()
                    self._batches.append(filling[kind])
                filling[kind].add(tensor, row)

    def checksums(self) -> Tensor:
        sums = torch.zeros(self._count, _COLUMNS, dtype=torch.int64, device=self._device)
        for words, rows in zip(self._words, sums.split_with_sizes(self._row_counts), strict=False):
            torch.sum(words, 1, out=rows)
        for tensor, row in self._singles:
            _sum_columns(tensor, sums[row].view(torch.uint8))
        for batch in self._batches:
            batch.add_to(sums)
        sums ^= (sums >> 31) & ((1 << 33) - 1)  # otherwise two flipped sign bits would cancel
        mixed = sums.mul_(_weights(self._device)).sum(1)
        if self._rows is None:
            return mixed
        return mixed.index_select(0, self._rows.to(self._device, non_blocking=True))


def _flat_view(tensor: Tensor) -> Tensor:
    """Unlike `view`, this raises RuntimeError if the storage is too small, as after FSDP has freed it."""
    return tensor.as_strided((tensor.numel(),), (1,))


def _simplest_view(tensor: Tensor) -> Tensor:
    """Return a flat view of a contiguous tensor, with a dtype that can be packed, or else the tensor itself."""
    if not tensor.is_contiguous():
        return tensor
    view = _flat_view(tensor.data)  # `swap_tensors` refuses a tensor that has views, but not those of `.data`
    return view if view.dtype in _PACKED_DTYPES else view.view(torch.uint8)


def _is_read_in_place(tensor: Tensor) -> bool:
    return bool(
        tensor.nbytes >= _IN_PLACE_BYTES
        and tensor.is_cuda
        and tensor.is_contiguous()
        and tensor.data_ptr() % 8 == tensor.storage_offset() * tensor.itemsize % 8 == 0
        and not (tensor.is_conj() or tensor.is_neg())
    )


def _all_series(tensors: Mapping[int, Tensor]) -> Iterator[_Series]:
    """Divide flat tensors, which are given by position, into series."""
    by_rows: defaultdict[int, list[tuple[int, int]]] = defaultdict(list)
    for position, tensor in tensors.items():
        by_rows[tensor.nbytes // ROW_BYTES].append((tensor.data_ptr(), position))
    for rows, places in by_rows.items():
        positions_at: defaultdict[int, list[int]] = defaultdict(list)  # tensors may share their memory
        for address, position in places:
            positions_at[address].append(position)
        device = tensors[places[0][1]].device
        while positions_at:
            for addresses in equally_spaced(sorted(positions_at), _MAX_SERIES_BYTES - rows * ROW_BYTES):
                positions = [positions_at[address].pop() for address in addresses]
                if len(addresses) > 1 and (words := _words_at(addresses, rows, device)) is not None:
                    yield _Series(positions, words)
                    continue
                for position in positions:
                    whole_rows = tensors[position].view(torch.uint8)[: rows * ROW_BYTES]
                    yield _Series([position], whole_rows.view(torch.int64).view(1, rows, _COLUMNS))
            positions_at = defaultdict(list, {at: left for at, left in positions_at.items() if left})


def equally_spaced(addresses: Sequence[int], max_distance: int) -> Iterator[range]:
    """Divide sorted, distinct addresses into few ranges, none of whose ends are more than `max_distance` apart."""
    left = dict.fromkeys(addresses)  # an ordered set
    while left:
        first, *neighbors = itertools.islice(left, 1 + _TRIED_DISTANCES)
        longest = range(first, first + 1)
        for neighbor in neighbors:
            distance = neighbor - first
            stop = neighbor
            while stop in left and stop - first <= max_distance:
                stop += distance
            longest = max(longest, range(first, stop, distance), key=len)
        for address in longest:
            del left[address]
        yield longest


def _words_at(addresses: range, rows: int, device: torch.device) -> Tensor | None:
    """Return a view of the whole rows at several addresses, or None if this PyTorch cannot make it.

    The view's storage owns no memory, and may span several allocations. A kernel reads nothing between them.
    """
    size_bytes = addresses[-1] - addresses[0] + rows * ROW_BYTES
    try:
        storage = torch._C._construct_storage_from_data_pointer(addresses[0], device, size_bytes)
        words = torch.empty(0, dtype=torch.int64, device=device)
        return words.set_(storage, 0, (len(addresses), rows, _COLUMNS), (addresses.step // 8, _COLUMNS, 1))
    except (AttributeError, RuntimeError, TypeError):
        return None


def _sum_columns(tensor: Tensor, row: Tensor) -> None:
    data = as_bytes(budgeted_contiguous(tensor))
    if data.is_cpu and row.is_cuda:
        host_row = torch.zeros_like(row, device="cpu")
        _sum_columns(data, host_row)
        row.copy_(host_row)
        return
    size = data.numel()
    if size < ROW_BYTES:
        row[:size] = data
        return
    if tail := size % ROW_BYTES:
        row[:tail] = data[size - tail :]
    sums = row.view(torch.int64)
    chunk_bytes = _CHUNK_BYTES
    if data.is_cuda and data.storage_offset() % 8:
        chunk_bytes = min(chunk_bytes, budget_of(data.device).piece_bytes // ROW_BYTES * ROW_BYTES)
    for start in range(0, size - tail, chunk_bytes):
        chunk = data[start : min(start + chunk_bytes, size - tail)]
        if chunk.storage_offset() % 8:
            chunk = chunk.clone()
        words = chunk.view(torch.int64).view(-1, _COLUMNS)
        if words.is_cpu and (rows := words.shape[0] // _BLOCK_ROWS * _BLOCK_ROWS) > _BLOCK_ROWS:
            blocks = words[:rows].view(-1, _BLOCK_ROWS, _COLUMNS).sum(1)
            words = torch.cat((blocks, words[rows:]))
        sums.add_(words.sum(0))


@functools.cache
def _weights(device: torch.device) -> Tensor:
    generator = random.Random(0)
    return torch.tensor([generator.getrandbits(63) | 1 for _ in range(_COLUMNS)], device=device)


@functools.cache
def _zero_row(device: torch.device) -> Tensor:
    # A blocking copy is complete before any stream reads it, unlike a kernel.
    return torch.zeros(ROW_BYTES, dtype=torch.uint8, device="cpu").to(device)


@functools.cache
def _zeros(device: torch.device, dtype: torch.dtype, size_bytes: int) -> Tensor:
    return _zero_row(device)[:size_bytes].view(dtype)
