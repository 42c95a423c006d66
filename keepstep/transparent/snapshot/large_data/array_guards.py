"""A guard for a native object that is pickled whole and keeps its data in arrays, such as that of a DataFrame."""

from __future__ import annotations

import ctypes
import io
import pickle
import sys
import weakref
from typing import Any

from keepstep.transparent.snapshot.declared_types import CACHE_ATTRIBUTES, Treatment, treatment_of
from keepstep.transparent.snapshot.large_data.writes import UnguardableError
from keepstep.transparent.snapshot.modules import namespace_of, type_name

#: An object with a smaller pickle needs no guard. It also limits the pickle of all that is outside the arrays.
MIN_GUARDED_BYTES = 64 << 10
_MAX_COPIED_BYTES = 128 << 20  # by all guards together
_ATOMS = frozenset({type(None), bool, int, float, complex, str, bytes})
# Estimates, so that the load of the machine does not decide what is checked.
_BYTE_S = 5e-11
_ARRAY_S = 2e-5

_compare_memory = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t)(
    ("memcmp", ctypes.CDLL(None))
)
_guards: weakref.WeakSet[ArrayGuard] = weakref.WeakSet()


class _SmallFile(io.BytesIO):
    def write(self, data: Any) -> int:
        if self.tell() + memoryview(data).nbytes > MIN_GUARDED_BYTES:
            raise UnguardableError
        return super().write(data)


class _Structure(pickle.Pickler):
    """The pickle of an object without the contents of its arrays and of its immutable parts. It cannot be loaded."""

    def __init__(self, obj: object) -> None:
        file = _SmallFile()
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self.fast = True  # without a memo, equal values give equal bytes
        self.arrays: list[Any] = []
        self._immutable: list[object] = []  # kept alive, since the pickle has their addresses
        self._array_type = getattr(sys.modules.get("numpy"), "ndarray", None)
        self.dump(obj)
        self.pickled = file.getvalue()

    def reducer_override(self, obj: Any) -> Any:
        if type(obj) is self._array_type:
            self.arrays.append(obj)
            return tuple, (obj.dtype, obj.shape, obj.strides)
        if _is_immutable(obj):
            self._immutable.append(obj)
            return tuple, (id(obj),)
        if callable(obj):
            return NotImplemented
        cache = CACHE_ATTRIBUTES.get(type_name(type(obj)).partition(".")[0])
        # The owner of an Arrow array may copy that whenever it is pickled.
        if any(map(_is_immutable, namespace_of(obj).values())):
            return tuple, (type(obj), _without(cache, namespace_of(obj)))
        if cache is None or type(parts := obj.__reduce_ex__(pickle.HIGHEST_PROTOCOL)) is str:
            return NotImplemented
        function, arguments, state, items, pairs = (*parts, None, None, None)[:5]
        return function, arguments, _without(cache, state), items, pairs


class ArrayGuard:
    """Compares the object's arrays with copies, which is many times faster than pickling and hashing them.

    Raises:
        UnguardableError: If the arrays are too large, hold mutable objects, or are not most of the object.
    """

    def __init__(self, obj: object) -> None:
        self._obj = obj
        try:
            self._structure = _Structure(obj)
        except Exception as error:  # such as a cycle
            raise UnguardableError from error
        arrays = self._structure.arrays
        self._size_bytes: int = sum(array.nbytes for array in arrays)
        if self._size_bytes + sum(guard._size_bytes for guard in _guards) > _MAX_COPIED_BYTES:
            raise UnguardableError
        if not all(map(_has_immutable_items, arrays)):
            raise UnguardableError
        # The copy of an array of objects keeps them alive, so equal addresses mean equal items.
        self._copies = [array.flatten("K") for array in arrays]
        self.cost_s = _BYTE_S * self._size_bytes + _ARRAY_S * (1 + len(arrays))
        _guards.add(self)

    def has_fired(self) -> bool:
        """Return whether the object may have changed."""
        try:
            now = _Structure(self._obj)
        except Exception:  # it has gained a part that cannot be pickled
            return True
        return now.pickled != self._structure.pickled or any(map(_differs, now.arrays, self._copies))


def _without(attribute: str | None, state: Any) -> Any:
    """Remove an attribute from an object's pickled state, which is a dict or a tuple with one."""
    if type(state) is tuple:
        return tuple(_without(attribute, part) for part in state)
    if type(state) is dict and attribute is not None:
        return {name: value for name, value in state.items() if name != attribute} or None
    return state


def _is_immutable(obj: object) -> bool:
    return treatment_of(type(obj)) is Treatment.IMMUTABLE


def _has_immutable_items(array: Any) -> bool:
    if not array.dtype.hasobject:
        return True
    if array.dtype.kind != "O":
        return False
    return all(treatment_of(cls) is Treatment.VALUE for cls in set(map(type, array.flat)) - _ATOMS)


def _differs(array: Any, copy: Any) -> bool:
    flat = array.ravel("K")  # contiguous, and a view where that is possible
    addresses = (values.__array_interface__["data"][0] for values in (flat, copy))
    return flat.nbytes != copy.nbytes or _compare_memory(*addresses, copy.nbytes) != 0
