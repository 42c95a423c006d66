"""64-bit tensor checksums, reduced on the tensors' device and equal on every device.

A tensor's bytes are laid out as rows of 64-bit words and summed by column; the column sums are then mixed and
added with distinct odd weights. Any change within one word changes the result. This detects faults, not forgery.
"""

from __future__ import annotations

import functools
import itertools
import random
import struct
from collections import defaultdict
from collections.abc import Iterable, Mapping

import torch
from torch import Tensor

from keepstep.worker.tensors.device_budget import budget_of, budgeted_contiguous
from keepstep.worker.tensors.tensor_bytes import device_bytes

_COLUMNS = 509  # prime, so that faults at power-of-two strides fall into different columns
ROW_BYTES = 8 * _COLUMNS
_BLOCK_ROWS = 16  # a CPU sums this many rows at the speed of its memory, and more at half of it
_CHUNK_BYTES = 16384 * ROW_BYTES  # bounds the copy of an unaligned tensor
_BATCH_BYTES = 32 << 20  # on a GPU, small tensors are packed: launching a kernel takes longer than running it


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
        sums = device_checksums((tensors[name] for name in names), len(names), device)
        found.update(zip(names, _to_integers(sums), strict=True))
    return found


def _to_integers(values: Tensor) -> list[int]:
    if not values.is_cuda:
        return values.tolist()
    [data] = device_bytes([values])  # between steps, this copy also fetches what the record needs
    return list(struct.unpack(f"={values.numel()}q", data))


def as_bytes(tensor: Tensor) -> Tensor:
    """Return a flat uint8 view of a contiguous tensor, or a flat uint8 copy of any other."""
    return tensor.contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def device_checksums(tensors: Iterable[Tensor], count: int, device: torch.device) -> Tensor:
    """Return the checksums of `count` plain tensors on `device`, as a tensor there. The host does not wait."""
    if device.type != "cuda":
        return _checksums_of_block(tensors, count, device, _BATCH_BYTES)
    piece_bytes = min(_BATCH_BYTES, budget_of(device).piece_bytes)
    block_rows = piece_bytes // ROW_BYTES
    remaining = iter(tensors)
    blocks = [
        _checksums_of_block(
            itertools.islice(remaining, block_rows), min(block_rows, count - start), device, piece_bytes
        )
        for start in range(0, max(1, count), block_rows)
    ]
    return blocks[0] if len(blocks) == 1 else torch.cat(blocks)


def _checksums_of_block(
    tensors: Iterable[Tensor], count: int, device: torch.device, batch_bytes: int
) -> Tensor:
    rows = torch.zeros(count, ROW_BYTES, dtype=torch.uint8, device=device)
    batches: defaultdict[torch.dtype, dict[int, Tensor]] = defaultdict(dict)
    batched_bytes = 0
    for index, tensor in zip(range(count), tensors, strict=True):
        if not tensor.is_cuda or tensor.nbytes > batch_bytes // 4 or tensor.itemsize > 8:
            _sum_columns(tensor, rows[index])
            continue
        if tensor.nbytes:
            batches[tensor.dtype][index] = tensor
        batched_bytes += tensor.nbytes + ROW_BYTES
        if batched_bytes > batch_bytes:
            batched_bytes = 0
            while batches:
                _sum_batch(batches.popitem()[1], rows)
    for batch in batches.values():
        _sum_batch(batch, rows)
    sums = rows.view(torch.int64)
    sums ^= (sums >> 31) & ((1 << 33) - 1)  # otherwise two flipped sign bits would cancel
    return sums.mul_(_weights(device)).sum(1)


def _sum_batch(batch: dict[int, Tensor], rows: Tensor) -> None:
    """Do what `_sum_columns` does for each tensor, with three kernels in all. The tensors share a dtype."""
    first = next(iter(batch.values()))
    sizes = [tensor.nbytes for tensor in batch.values()]
    try:
        zeros = first.new_zeros(ROW_BYTES // first.itemsize)
        padding = {size: zeros[: -size % ROW_BYTES // first.itemsize] for size in set(sizes)}
        padded = [one for tensor in batch.values() for one in (tensor, padding[tensor.nbytes])]
        words = torch._utils._flatten_dense_tensors(padded).view(torch.uint8).view(torch.int64)
        counts = torch.tensor([-(-size // ROW_BYTES) for size in sizes], device="cpu")
        owners = torch.tensor(list(batch), device="cpu").repeat_interleave(counts).pin_memory()
        owners = owners.to(rows.device, non_blocking=True)
        rows.view(torch.int64).index_add_(0, owners, words.view(len(owners), _COLUMNS))
    except torch.OutOfMemoryError:
        for index, tensor in batch.items():
            _sum_columns(tensor, rows[index])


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
