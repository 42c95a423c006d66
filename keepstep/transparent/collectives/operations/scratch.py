"""Buffers on which collectives run, so that an abandoned one never writes to the script's tensors."""

from __future__ import annotations

import ctypes
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

MIN_POOLED_BYTES = 64 << 10  # malloc reuses smaller blocks itself
_ALIGNMENT = 16  # the largest element
_PLAIN = (Tensor, torch.nn.Parameter)


class Shape(NamedTuple):
    """The form of a dense tensor. `strides` is None if it is contiguous."""

    size: torch.Size
    dtype: torch.dtype
    strides: tuple[int, ...] | None
    nbytes: int


def shape_of(tensor: Tensor, *, keep_strides: bool = False) -> Shape:
    """Describe `tensor`. Backends reduce in memory order, so the strides of a reduction affect its rounding."""
    strides = None
    if keep_strides and not tensor.is_contiguous():
        strides = torch.empty_like(tensor, device="meta").stride()
    return Shape(tensor.shape, tensor.dtype, strides, tensor.nbytes)


def is_dense(tensor: Tensor) -> bool:
    """Return whether the elements fill one range of memory, in any order of the dimensions."""
    return torch.empty_like(tensor, device="meta").stride() == tensor.stride()


def total_bytes(shapes: Sequence[Shape]) -> int:
    """Return the size of a buffer for tensors of `shapes`."""
    return shapes[0].nbytes if len(shapes) == 1 else sum(_padded(shape.nbytes) for shape in shapes)


def buffer_bytes(tensors: Sequence[Tensor]) -> int:
    """Return the size of a buffer for copies of dense `tensors`."""
    match tensors:
        case [tensor]:
            return tensor.nbytes
    return sum(_padded(tensor.nbytes) for tensor in tensors)


def _padded(size: int) -> int:
    return -(-size // _ALIGNMENT) * _ALIGNMENT


class Scratch(NamedTuple):
    """Tensors that are views of one byte buffer, so that one broadcast can send them. Sparse ones have none."""

    buffer: Tensor | None
    tensors: list[Tensor]

    @classmethod
    def over(cls, buffer: Tensor, shapes: Sequence[Shape]) -> Scratch:
        """Divide `buffer` into tensors of `shapes`."""
        tensors, offset = [], 0
        for size, dtype, strides, nbytes in shapes:
            if not nbytes:
                tensors.append(torch.empty(size, dtype=dtype, device=buffer.device))
                continue
            flat = (buffer if len(shapes) == 1 else buffer[offset : offset + nbytes]).view(dtype)
            tensors.append(flat.view(size) if strides is None else flat.as_strided(size, strides))
            offset += _padded(nbytes)
        return cls(buffer, tensors)

    @property
    def nbytes(self) -> int:
        if self.buffer is not None:
            return self.buffer.nbytes
        return sum(one._values().nbytes + one._indices().nbytes for one in self.tensors)


class BufferPool:
    """Reuses host buffers, because touching new pages costs more than copying into them.

    A buffer that a whole segment has not needed is freed. CUDA's allocator is a pool already.
    """

    def __init__(self) -> None:
        self._recent: defaultdict[int, list[Tensor]] = defaultdict(list)
        self._older: dict[int, list[Tensor]] = {}

    def take(self, shapes: Sequence[Shape], device: torch.device) -> Scratch:
        """Return uninitialized tensors. Safe to call from any thread."""
        size = total_bytes(shapes)
        if size >= MIN_POOLED_BYTES and device.type == "cpu":
            for free in (self._older, self._recent):
                try:
                    return Scratch.over(free.get(size, []).pop(), shapes)
                except IndexError:
                    continue
        if torch.is_inference_mode_enabled():  # other threads could not write to an inference tensor
            with torch.inference_mode(False):
                return Scratch.over(torch.empty(size, dtype=torch.uint8, device=device), shapes)
        return Scratch.over(torch.empty(size, dtype=torch.uint8, device=device), shapes)

    def give(self, scratch: Scratch | None) -> None:
        """Take back buffers that no operation writes to any more."""
        buffer = None if scratch is None else scratch.buffer
        if buffer is not None and buffer.nbytes >= MIN_POOLED_BYTES and buffer.is_cpu:
            self._recent[buffer.nbytes].append(buffer)

    def age(self) -> None:
        """Call at the end of a segment, after its buffers were given back."""
        self._older, self._recent = self._recent, defaultdict(list)


def copy_all(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copy like a backend: autograd neither records the copy nor counts it as a modification."""
    for target, source in zip(targets, sources, strict=True):
        if _is_plain(target) and _is_plain(source):
            ctypes.memmove(target.data_ptr(), source.data_ptr(), source.nbytes)
        elif target.is_sparse:
            with torch.no_grad():
                target.copy_(source)
        else:
            with torch.inference_mode():
                target.data.copy_(source)


def adopt_all(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copy only what differs. The source of a broadcast may be read-only memory."""
    for target, source in zip(targets, sources, strict=True):
        if not torch.equal(target, source.to(target.device)):
            copy_all([target], [source])


def _is_plain(tensor: Tensor) -> bool:
    return (
        type(tensor) in _PLAIN
        and tensor.is_cpu
        and not tensor.is_sparse
        and tensor.is_contiguous()
        and not (tensor.is_conj() or tensor.is_neg())
        and tensor.data_ptr() != 0
    )
