"""Checksums of batches that are equal across processes, to verify that a stream repeats itself."""

from __future__ import annotations

import ctypes
import datetime
import enum
import numbers
import pathlib
import sys
import uuid
import zlib
from collections import deque
from collections.abc import Mapping
from typing import Any

import torch

from keepstep.model_aware.loaders.components import attributes
from keepstep.worker.tensors.tensors import local_part

MAX_ELEMENTS = 16384  # larger tensors and arrays are sampled at a fixed stride
MAX_DEPTH = 8
_SCALARS = frozenset({int, float, bool, str, type(None)})
_PRINTABLE = (str, numbers.Number, enum.Enum, pathlib.PurePath, datetime.date, uuid.UUID, range, torch.dtype)


class Checksum:
    """A running CRC-32. `opaque` names a type whose content could not be read, if there was one."""

    def __init__(self, value: int = 0) -> None:
        self.value = value
        self.opaque = ""

    def add(self, item: Any, depth: int = 0) -> Checksum:
        """Extend the checksum by a batch, and return self."""
        numpy = sys.modules.get("numpy")
        if isinstance(item, torch.Tensor):
            self._add_tensor(local_part(item.detach()))
        elif item is None or isinstance(item, _PRINTABLE):
            self._add_text(item)
        elif isinstance(item, (bytes, bytearray)):
            self.value = zlib.crc32(item, self.value)
        elif depth >= MAX_DEPTH:
            self.opaque = type(item).__name__
        elif numpy is not None and isinstance(item, numpy.ndarray):
            sample = item.flat[:: _stride(item.size)]
            self._add_text(item.shape)
            self.add(sample.tolist() if item.dtype.hasobject else sample.tobytes(), depth + 1)
        else:
            self._add_container(item, depth + 1)
        return self

    def _add_container(self, item: Any, depth: int) -> None:
        if isinstance(item, Mapping):
            for key in sorted(item, key=str):
                self.add(key, depth).add(item[key], depth)
        elif isinstance(item, (set, frozenset)):
            self.add(sorted(item, key=str), depth)
        elif isinstance(item, (list, tuple, deque)):
            if _SCALARS.issuperset(map(type, item)):
                self._add_text(list(item))
            else:
                for part in item:
                    self.add(part, depth)
        elif hasattr(type(item), "tobytes"):  # images, array.array
            self.add(item.tobytes(), depth)
        elif fields := _fields(item):
            self.add(fields, depth)
        else:
            self.opaque = type(item).__name__

    def _add_text(self, item: Any) -> None:
        self.value = zlib.crc32(repr(item).encode(), self.value)

    def _add_tensor(self, tensor: torch.Tensor) -> None:
        if tensor.layout is not torch.strided or tensor.is_nested or tensor.is_quantized or tensor.is_meta:
            self.opaque = "sparse, nested, quantized or meta tensor"
            return
        self._add_text(tuple(tensor.shape))
        sample = tensor.reshape(-1)[:: _stride(tensor.numel())].cpu().contiguous()
        if sample.data_ptr():
            self.value = zlib.crc32(ctypes.string_at(sample.data_ptr(), sample.nbytes), self.value)
        elif sample.numel():  # a subclass without storage
            self.opaque = type(tensor).__name__


def _stride(elements: int) -> int:
    """Odd, so that it does not pick the same columns of every row."""
    return -(-elements // MAX_ELEMENTS) | 1


def _fields(item: Any) -> dict[str, Any]:
    if callable(item):
        return {}
    slots = getattr(type(item), "__slots__", ())
    return attributes(item) or {name: getattr(item, name) for name in slots if hasattr(item, name)}
