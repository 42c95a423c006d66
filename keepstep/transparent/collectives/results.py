"""Results of a segment's collectives, recorded so that a warm-up can take the same path without peers.

They are keyed by call site and occurrence, not by position: a warm-up may skip code, such as a download.
"""

from __future__ import annotations

import hashlib
import json
import os
import sys
import zlib
from collections import Counter
from collections.abc import Hashable
from types import FrameType

import torch

import keepstep
from keepstep.trainer.state.tensor_bytes import host_bytes

SMALL_BYTES = 4 << 10  # flags, counts and sizes, which bulk data must not displace
MAX_RESULTS = 8192
MAX_BULK_BYTES = 32 << 20

_OWN_FILES = os.path.dirname(keepstep.__file__) + os.sep
# Bulk data that these send is model state, which a replacement receives from a replica.
_MODEL_FILES = tuple(
    os.path.join(os.path.dirname(torch.__file__), part)
    for part in ("distributed/fsdp/", "distributed/tensor/", "distributed/pipelining/", "nn/", "autograd/")
)
_INDEX_LENGTH_BYTES = 8

Key = tuple[Hashable, int]


class Results:
    """The results of one segment: recorded on a live rank, and loaded in a warm-up."""

    def __init__(self) -> None:
        self._occurrences: Counter[Hashable] = Counter()
        self._recorded: dict[Key, torch.Tensor | bytes] = {}
        self._loaded: dict[str, memoryview] = {}
        self._count = self._bulk_bytes = 0

    def clear(self) -> None:
        """Start a new segment."""
        self._occurrences.clear()
        self._recorded, self._loaded = {}, {}
        self._count = self._bulk_bytes = 0

    def key(self, operation: str, size: int) -> Key | None:
        """Return the key of the caller's result of `size` bytes, or None if such results are not recorded."""
        if not 0 < size <= MAX_BULK_BYTES:
            return None
        site: list[object] = [operation]
        frame: FrameType | None = sys._getframe(1)
        while frame is not None:
            code = frame.f_code
            if size > SMALL_BYTES and code.co_filename.startswith(_MODEL_FILES):
                return None
            if not code.co_filename.startswith(_OWN_FILES):  # Keepstep's frames differ in a warm-up
                site += (code.co_name, frame.f_lineno)
                if code.co_name == "<module>" and frame.f_globals.get("__name__") == "__main__":
                    break
            frame = frame.f_back
        found = tuple(site)
        self._occurrences[found] += 1
        return found, self._occurrences[found]

    def reserve(self, size: int) -> bool:
        """Return whether there is room for another result."""
        bulk_bytes = self._bulk_bytes + (size if size > SMALL_BYTES else 0)
        if self._count >= MAX_RESULTS or bulk_bytes > MAX_BULK_BYTES:
            return False
        self._count, self._bulk_bytes = self._count + 1, bulk_bytes
        return True

    def record(self, key: Key, result: torch.Tensor | bytes) -> None:
        """Keep a reserved result. Nothing may write to a tensor afterwards."""
        self._recorded[key] = result

    def lookup(self, key: Key | None) -> memoryview | None:
        """Return the loaded result of `key`, if there is one."""
        return None if key is None else self._loaded.get(_digest(key))

    def to_bytes(self) -> bytes:
        """Serialize the recorded results."""
        parts = {
            _digest(key): result if isinstance(result, bytes) else host_bytes(result.cpu())
            for key, result in self._recorded.copy().items()
        }
        if not parts:
            return b""
        index = json.dumps({name: len(part) for name, part in parts.items()}).encode()
        return zlib.compress(b"".join([len(index).to_bytes(_INDEX_LENGTH_BYTES), index, *parts.values()]), 1)

    def load(self, data: bytes) -> None:
        """Start a new segment with the results in `data`, which a record's signature has vouched for."""
        self.clear()
        if not data:
            return
        plain = memoryview(bytearray(zlib.decompress(data)))
        offset = _INDEX_LENGTH_BYTES + int.from_bytes(plain[:_INDEX_LENGTH_BYTES])
        for name, size in json.loads(bytes(plain[_INDEX_LENGTH_BYTES:offset])).items():
            self._loaded[name] = plain[offset : offset + size]
            offset += size


def _digest(key: Key) -> str:
    return hashlib.blake2b(repr(key).encode(), digest_size=12).hexdigest()
