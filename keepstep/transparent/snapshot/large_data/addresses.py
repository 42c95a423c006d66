"""Finds the results of `id()` in large data. A restore translates them only in nodes, so such data must be walked."""

from __future__ import annotations

import ctypes
import mmap
import operator
from collections.abc import Sequence
from itertools import compress, repeat

#: Where Linux puts the objects of a 64-bit process.
OBJECT_ADDRESSES = range(1 << 46, 1 << 48, 8)
_mincore = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.c_size_t, ctypes.c_size_t, ctypes.c_void_p)(
    ("mincore", ctypes.CDLL(None))
)


def _is_mapped(address: int) -> bool:
    """Tell an address from a hash of the same size."""
    return _mincore(address - address % mmap.PAGESIZE, 1, ctypes.byref(ctypes.c_char())) == 0


def addresses_among(values: Sequence[object]) -> set[int]:
    """Return the integers among `values` that may be the `id()` of an object."""
    integers = compress(values, map(operator.is_, map(type, values), repeat(int)))
    return set(filter(_is_mapped, filter(OBJECT_ADDRESSES.__contains__, integers)))  # type: ignore[arg-type]
