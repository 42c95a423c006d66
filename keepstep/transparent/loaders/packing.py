"""Turns a worker's messages and checkpoints into bytes and back.

These bytes come only from this process, its own workers or an authenticated snapshot. PyTorch already sends the
same values to its workers by pickling them.
"""

from __future__ import annotations

import io
import pickle
from collections.abc import Iterable
from typing import Any

from torch import Tensor

from keepstep.transparent.snapshot.stored_names import unpickle


class _Pickler(pickle.Pickler):
    def reducer_override(self, obj: Any) -> Any:
        if type(obj) is Tensor and obj._base is not None:  # an index may be a view of the whole permutation
            return obj.clone().__reduce_ex__(pickle.HIGHEST_PROTOCOL)
        return NotImplemented


def pack(value: object) -> bytes:
    buffer = io.BytesIO()
    _Pickler(buffer, pickle.HIGHEST_PROTOCOL).dump(value)
    return buffer.getvalue()


def pack_apart(value: object) -> tuple[bytes, list[memoryview]]:
    """Pack a value without the memory that it can lend, and return views of that too."""
    lent: list[pickle.PickleBuffer] = []
    return pickle.dumps(value, 5, buffer_callback=lent.append), [buffer.raw() for buffer in lent]


def unpack(data: bytes | memoryview, buffers: Iterable[bytes] = ()) -> Any:
    return unpickle(data, buffers)
