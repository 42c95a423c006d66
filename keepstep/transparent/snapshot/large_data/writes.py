"""Guards that notice any write to a large amount of data, at a small part of the cost of reading it.

A guard never misses a write, but may report one that has changed nothing. Its user then compares digests.
"""

from __future__ import annotations

import ctypes
import gc
import operator
import sys
from array import array
from collections.abc import Callable, Iterable, Sequence
from itertools import chain, compress, repeat
from typing import Any

from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot.declared_types import Treatment, treatment_of
from keepstep.transparent.snapshot.layout import layout_of
from keepstep.transparent.snapshot.modules import type_name
from keepstep.worker.process import native

_WORD = 8
_ATOMS = frozenset({type(None), bool, int, float, complex, str, bytes})
_OPAQUE = ("array.", "builtins.bytearray", "collections.deque", "numpy.void")
_ARRAY_SHAPE = 32  # in PyArrayObject, whose layout is part of NumPy's ABI
_ARRAY_FIELDS = (16, _ARRAY_SHAPE, 56)  # the addresses of its data, shape and dtype
_BLOCK_ITEMS = 1024
_MAX_WORDS = 1 << 21  # a guard needs 24 bytes for each
_WORD_S, _TENSOR_S = 5e-9, 4e-7  # estimates, so that the load of the machine does not decide what is checked


class Words:
    """Compares 64-bit words all over the process's memory with their last values. The memory must stay mapped.

    The extension, or else one gather, reads them several times faster than a loop, because its cache misses overlap.
    """

    def __init__(self, addresses: array[int]) -> None:
        self.count = len(addresses)
        self._values: bytearray | None = None  # with the extension
        if native.fast_checks is not None:
            self._addresses = addresses.tobytes()
            self._values = bytearray(len(self._addresses))
            self.compare()
            return
        self._torch = torch = sys.modules.get("torch") if addresses else None
        self._places: Any = addresses
        if torch is not None:
            places = torch.frombuffer(addresses, dtype=torch.int64)
            first, last = int(places.min()), int(places.max())
            memory = (ctypes.c_char * (last + _WORD - first)).from_address(first)
            self._memory = torch.frombuffer(memory, dtype=torch.int64)
            self._places = (places - first) // _WORD
        self._old = self._read()

    def _read(self) -> Any:
        if self._torch is None:
            return [ctypes.c_int64.from_address(address).value for address in self._places]
        return self._memory.index_select(0, self._places)

    def compare(self) -> list[int]:
        """Return the indices of the words that have changed since the last look."""
        if self._values is not None:
            changed: list[int] = native.fast_checks.changed_words(self._addresses, self._values)
            return changed
        old, new = self._old, self._read()
        self._old = new
        if self._torch is None:
            return list(compress(range(self.count), map(operator.ne, old, new)))
        return [] if old.equal(new) else (old != new).nonzero().view(-1).tolist()


class UnguardableError(Exception):
    """The data is too large for a guard, or has a part whose writes a guard cannot see."""


class RecordGuard:
    """Watches the words of memory that change when a pool's items do, such as the version tag of each dict.

    It keeps the objects alive, so their memory stays valid and their addresses are not reused.

    Args:
        is_deep: Also watch the objects within the items.

    Raises:
        UnguardableError: If there can be no guard for these items.
    """

    def __init__(self, items: Sequence[Any], reducer: Callable[[Any], Any], *, is_deep: bool = True) -> None:
        self._is_deep = is_deep
        self._reducer = reducer
        self._kept: list[Any] = []
        self._tensors: list[Any] = []
        self._fields = array("q")
        # The spans of the contents are expanded to words only once the data has proved small enough.
        self._starts = array("q")
        self._stops = array("q")
        self._content_words = 0
        for start in range(0, len(items), _BLOCK_ITEMS):
            self._add(list(items[start : start + _BLOCK_ITEMS]))
            self._check_size()
        contents = chain.from_iterable(map(range, self._starts, self._stops, repeat(_WORD)))
        self._words = Words(self._fields), Words(array("q", contents))
        self._stamps = self._tensor_stamps()
        self.cost_s = _WORD_S * (len(self._fields) + self._content_words) + _TENSOR_S * len(self._tensors)
        del self._fields, self._starts, self._stops

    def has_fired(self) -> bool:
        """Return whether an item may have changed. The guard must not be used again once it has fired."""
        fields, contents = self._words
        # The contents may have been freed if a field that points to them has changed.
        return bool(self._tensor_stamps() != self._stamps or fields.compare() or contents.compare())

    def _tensor_stamps(self) -> list[int]:
        if not self._tensors:
            return []
        torch = sys.modules["torch"]
        with torch._C.DisableTorchFunction():
            versions = map(operator.attrgetter("_version"), self._tensors)
            return [*map(torch.Tensor.data_ptr, self._tensors), *versions]

    def _check_size(self) -> None:
        if len(self._fields) + self._content_words > _MAX_WORDS:
            raise UnguardableError

    def _add_contents(self, spans: Iterable[tuple[int, int]]) -> None:
        for start, size_bytes in spans:
            if size_bytes:
                addresses = range(start - start % _WORD, start + size_bytes, _WORD)
                self._starts.append(addresses.start)
                self._stops.append(addresses.stop)
                self._content_words += len(addresses)
                self._check_size()

    def _add(self, level: list[Any]) -> None:
        while level:
            classes, below = list(map(type, level)), []
            for cls in set(classes) - _ATOMS:
                below += self._add_instances(
                    cls, list(compress(level, map(operator.is_, classes, repeat(cls))))
                )
            level = below if self._is_deep else []

    def _add_instances(self, cls: Any, objects: list[Any]) -> list[Any]:
        """Watch objects of one class, and return what they hold."""
        if cls is tuple or cls is frozenset:
            return gc.get_referents(*objects)
        names = [type_name(base) for base in cls.__mro__]
        if treatment_of(cls) is Treatment.PICKLED_DATA or any(name.startswith(_OPAQUE) for name in names):
            raise UnguardableError
        self._kept += objects
        if "torch.Tensor" in names:
            self._add_tensors(objects)
            return []
        if "numpy.ndarray" in names:
            self._add_arrays(cls, objects)
            return []
        if cls not in (dict, list, set) and self._reducer(objects[0]) is NotImplemented:
            return []  # a class, a function or an immutable value
        layout = layout_of(cls)
        if layout is None or (offsets := cpython.state_offsets(cls)) is None:
            raise UnguardableError
        if layout.is_mapping:
            cpython.enable_dict_versions(objects)
        self._add_fields(objects, offsets)
        if cls is list or (cls is dict and not cpython.DICTS_HIDE_VALUES):
            held = gc.get_referents(*objects)
        else:
            held = list(chain.from_iterable(layout.head(obj) + layout.items(obj) for obj in objects))
        if cls is not dict or cpython.DICTS_HIDE_VALUES:  # a version tag does not depend on addresses
            self._add_contents(map(cpython.item_memory, objects))
            self._kept += held
        return held

    def _add_fields(self, objects: list[Any], offsets: Iterable[int]) -> None:
        for offset in offsets:
            self._fields.extend(map(offset.__add__, map(id, objects)))

    def _add_tensors(self, tensors: list[Any]) -> None:
        if not all(tensor.is_contiguous() and not tensor.is_inference() for tensor in tensors):
            raise UnguardableError
        self._tensors += tensors
        self._add_contents((tensor.data_ptr(), tensor.nbytes) for tensor in tensors)

    def _add_arrays(self, cls: Any, arrays: list[Any]) -> None:
        if cls.__dictoffset__ or any(values.dtype.hasobject or not values.flags.forc for values in arrays):
            raise UnguardableError
        self._add_fields(arrays, _ARRAY_FIELDS)
        for values in arrays:
            self._kept.append(values.dtype)
            shape = ctypes.c_size_t.from_address(id(values) + _ARRAY_SHAPE).value
            data = values.__array_interface__["data"][0]
            self._add_contents([(shape, _WORD * values.ndim), (data, values.nbytes)])
