"""The kind for NumPy arrays. NumPy is never imported here: the script has done that."""

from __future__ import annotations

import functools
import mmap
import operator
import sys
from collections.abc import Sequence
from typing import Any

from keepstep.transparent.process import cpython
from keepstep.transparent.sandbox.inputs.service import process_inputs
from keepstep.transparent.snapshot.images.nodes import HeapNode
from keepstep.transparent.snapshot.kinds.base import (
    CaptureContext,
    Description,
    ObjectKind,
    RestoreContext,
    by_name,
    process_local,
    reduced,
)
from keepstep.transparent.snapshot.kinds.containers import describe_columns, restore_columns
from keepstep.transparent.snapshot.kinds.owning_globals import owning_global_of
from keepstep.transparent.snapshot.large_data.bulk import LARGE, Tracked
from keepstep.transparent.snapshot.large_data.pools import dumps
from keepstep.transparent.snapshot.modules import load, type_name
from keepstep.transparent.snapshot.views.buffers import window

_MAX_INLINE_BYTES = 4 << 10
_MAX_COPIED_FOREIGN_BYTES = 16 << 20
_HEAD = 3  # an array's first children: its class, its dtype and its attributes


def _address(array: Any) -> int:
    return array.__array_interface__["data"][0]


def _is_dense(array: Any) -> bool:
    """Return whether the items fill one block of memory that starts at the first, in any order of the axes."""
    axes = sorted(range(array.ndim), key=lambda axis: -array.strides[axis])
    return bool(array.transpose(axes).flags.c_contiguous)


def _base(array: Any) -> Any:
    """Return the object whose memory `array` views. A structured scalar or a helper of `as_strided` may be in between."""
    ndarray = _numpy().ndarray
    chain = [ndarray.base.__get__(array)]
    while type(chain[-1]) is ndarray or type(chain[-1]).__name__ in ("DummyArray", "void", "record"):
        chain.append(chain[-1].base)
    arrays = [part for part in chain if issubclass(type(part), ndarray)]
    is_direct = all(type(part) is ndarray for part in chain[:-1]) and (not arrays or _is_dense(arrays[0]))
    return chain[0] if is_direct or not arrays else arrays[-1]


def _byte_tensor(array: Any, known: dict[int, Any]) -> Any:
    """Return the one tensor over an array's memory. With another, its storage would count as new."""
    tensor = known.get(id(array))
    if tensor is None or (tensor.data_ptr(), tensor.nbytes) != (_address(array), array.nbytes):
        memory = window(_address(array), array)
        torch = sys.modules["torch"]
        tensor = known[id(array)] = torch.frombuffer(memory, dtype=torch.uint8, count=array.nbytes)
    return tensor


def _mapped_owner(base: Any) -> Any:
    """Return the read-only memory map or the array whose memory `base` is, or None."""
    owner: Any = base.obj if type(base) is memoryview else base
    if type(owner) is mmap.mmap:
        return owner if memoryview(owner).readonly else None
    return owner if type(owner) is _numpy().memmap and owner.flags.c_contiguous else None


@functools.cache
def _numpy() -> Any:
    return load("numpy")


def is_writeable_storage_view(meta: tuple[Any, ...]) -> bool:
    """Return whether the array that `meta` describes can write to a storage, which then moves no version counter."""
    form, _, _, is_writeable, _ = meta
    return form in ("stored", "tensor") and bool(is_writeable)


class Arrays(ObjectKind):
    """An array. `meta` is (form, shape, strides, whether it is writeable, details of the form).

    Its form is "view" (of an array), "tensor" or "buffer" (a view of one), "file", "objects", "pooled" (many
    objects), "bytes" or "stored" (by the `StorageStore`). If one of the last two views another object's memory, the
    `MemorySurvey` finds that object or reports the array.
    """

    def stamps(self, objects: list[Any], capture: CaptureContext) -> list[Any] | None:
        """Stamp small arrays that own their memory, of which each wrapped environment has dozens."""
        if type(objects[0]) is not _numpy().ndarray or not capture.with_storages:
            return None
        stamps = []
        for array in objects:
            flags = array.flags
            if not (0 < array.nbytes <= _MAX_INLINE_BYTES and flags.owndata) or array.dtype.hasobject:
                return None
            stamps.append((array.tobytes(), array.shape, array.strides, id(array.dtype), flags.writeable))
        capture.memory.arrays += objects
        return stamps

    def describe(self, obj: Any, capture: CaptureContext) -> Description:
        numpy, cls = _numpy(), type(obj)
        array, base = numpy.ndarray.view(obj, numpy.ndarray), _base(obj)
        if (
            cls is not numpy.ndarray
            and (owning_global := owning_global_of(obj)) is not None
            and not array.flags.writeable
        ):
            return by_name(*owning_global)  # a constant that is compared by identity, like `numpy.ma.masked`
        strides, pages = array.strides, ()
        torch = sys.modules.get("torch")
        details: Any = None
        parts: list[Any] = []
        is_foreign = (
            base is not None and not array.flags.writeable and array.nbytes > _MAX_COPIED_FOREIGN_BYTES
        )
        if issubclass(type(base), numpy.ndarray) and _is_dense(base):
            form, details, parts = "view", _address(array) - _address(base), [base]
        elif torch is not None and type(base) is torch.Tensor:
            storage = base.untyped_storage()
            capture.add_viewers([storage], [base])
            offset = _address(array) - storage.data_ptr() if array.size else 0  # NumPy gives any address
            form, details, parts = "tensor", offset, [storage]
        elif cls is numpy.memmap and type(base) is mmap.mmap and obj.filename and obj.mode != "c":
            form, details = "file", (str(obj.filename), "r" if obj.mode == "r" else "r+", obj.offset)
            process_inputs().reads.note_held(base, str(obj.filename), str(obj.filename))
        elif array.dtype.hasobject:
            form, details, parts, pages = self._objects(id(obj), array, capture)
        elif is_foreign and capture.memory.is_from_setup(obj):
            capture.memory.kept[id(obj)] = obj
            return process_local(obj, f"{array.shape}")  # usually a file that was mapped by other means
        elif is_foreign and (owner := _mapped_owner(base)) is not None:
            form = "buffer" if type(owner) is mmap.mmap else "view"
            details, parts = _address(array) - cpython.buffer_address(owner), [owner]
        elif (
            array.nbytes > _MAX_INLINE_BYTES
            and torch is not None
            and _is_dense(array)
            and not capture.isolated
        ):
            tensor = _byte_tensor(obj, capture.array_tensors)
            form = "stored"
            if capture.with_storages:
                details = capture.storages.describe(tensor.untyped_storage(), tensor)
        else:
            form, parts = "bytes", [array.tobytes()]
        if form in ("bytes", "stored", "file") and array.nbytes:
            (capture.memory.files if form == "file" else capture.memory.arrays).append(obj)
        if form in ("objects", "pooled", "bytes") and not _is_dense(array):
            strides = numpy.empty(array.shape, array.dtype).strides  # those of its copy
        attributes = cpython.instance_dict(obj) if cls.__dictoffset__ and cls is not numpy.memmap else None
        meta = (form, array.shape, strides, bool(array.flags.writeable), details)
        return Description("array", type_name(cls), meta, [cls, array.dtype, attributes, *parts], pages=pages)

    @staticmethod
    def _objects(key: int, array: Any, capture: CaptureContext) -> tuple[str, Any, list[Any], Any]:
        tracked = capture.bulk.tracked.get(key)
        if array.size >= LARGE and key not in capture.bulk.exact:
            known = tracked.columns[0].items if tracked is not None else []
            is_pointers = array.dtype.kind == "O" and array.flags.c_contiguous and len(known) == array.size
            if not (is_pointers and cpython.holds_items(_address(array), known)):
                tracked = capture.bulk.track(key, [array.ravel().tolist()], has_grown=False)
            if tracked is not None:
                return "pooled", *describe_columns(tracked)
        return "objects", None, array.ravel().tolist(), ()

    def needs(self, node: HeapNode) -> Sequence[Any]:
        return (
            node.children[: _HEAD + 1] if node.meta[0] in ("view", "tensor", "buffer") else node.children[:2]
        )

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> Any:
        numpy = _numpy()
        form, shape, strides, _, details = node.meta
        cls, dtype = restore.values(node.children[:2])
        if form == "file":
            order = "F" if len(shape) > 1 and strides[0] < strides[-1] else "C"
            return numpy.memmap(details[0], dtype, details[1], details[2], shape, order)
        if form == "buffer":
            return numpy.ndarray.__new__(
                cls, shape, dtype, restore.value(node.children[_HEAD]), details, strides
            )
        same = existing is not None and (type(existing), existing.dtype, existing.shape) == (
            cls,
            dtype,
            shape,
        )
        same = same and strides in (None, existing.strides)
        if form in ("view", "tensor"):
            base = restore.value(node.children[_HEAD])
            if (
                same
                and _address(existing) == (base.data_ptr() if form == "tensor" else _address(base)) + details
            ):
                return existing
            if form == "tensor":
                return _tensor_view(base, dtype, shape, strides, details)
            return _view(cls, base, dtype, shape, strides, details)
        if same and existing.flags.owndata:
            return existing
        array = numpy.ndarray.__new__(cls, shape, dtype)
        if strides not in (None, array.strides):  # allocates the axes in the same order
            prototype = numpy.lib.stride_tricks.as_strided(numpy.empty(1, numpy.uint8), shape, strides)
            array = numpy.empty_like(prototype, dtype)
            array = array if cls is numpy.ndarray else array.view(cls)
        return array

    def fill(self, obj: Any, node: HeapNode, restore: RestoreContext) -> None:
        numpy = _numpy()
        form, shape, _, writeable, _ = node.meta
        if (attributes := restore.value(node.children[2])) is not None:
            cpython.set_instance_dict(obj, attributes)
        if form in ("objects", "pooled", "bytes"):
            if not obj.flags.writeable:  # NumPy refuses the assignment for any view of a capsule
                obj.flags.writeable = True
            array = numpy.ndarray.view(obj, numpy.ndarray)
            if form == "bytes":
                data = restore.value(node.children[_HEAD])
                array[...] = numpy.ndarray(shape, array.dtype, data)
            else:
                items = self._items(id(obj), node, restore)
                array[...] = numpy.fromiter(items, object, len(items)).reshape(shape)
        elif form == "stored" and restore.is_first_fill:
            storage = _byte_tensor(obj, restore.array_tensors).untyped_storage()
            if restore.storages.materialize(node.meta[4], storage) is not storage:
                raise ValueError("the array's bytes were not restored in place")
        if not writeable and not restore.is_first_fill:
            obj.flags.writeable = False

    @staticmethod
    def _items(key: int, node: HeapNode, restore: RestoreContext) -> list[Any]:
        restore.bulk.forget({key})
        if node.meta[0] == "objects":
            restore.bulk.exact.add(key)
            return restore.values(node.children[_HEAD:])
        columns = restore_columns(node.meta[4], node.children[_HEAD:], restore)
        restore.bulk.tracked[key] = Tracked(columns)
        return columns[0].items


class StructuredScalars(ObjectKind):
    """An item of a structured array. Unlike NumPy's other scalars it is mutable, and views its array."""

    def describe(self, obj: Any, capture: CaptureContext) -> Description:
        name = type_name(type(obj))
        if obj.base is None:
            return Description("value", name, dumps(obj))
        return reduced(name, operator.getitem, _numpy().asarray(obj), ())


def _tensor_view(storage: Any, dtype: Any, shape: Any, strides: Any, offset: int) -> Any:
    """Return a view of a storage as `Tensor.numpy` makes it, with a tensor as its base."""
    tensor, size = sys.modules["torch"].from_numpy(_numpy().empty(0, dtype)), dtype.itemsize
    tensor = tensor.new_empty(0).set_(storage, offset // size, shape, [stride // size for stride in strides])
    return tensor.numpy()


def _view(cls: Any, base: Any, dtype: Any, shape: Any, strides: Any, offset: int) -> Any:
    """Return a view of the memory of `base`, as `as_strided` would, but with `base` as its base."""
    numpy = _numpy()
    axes = sorted(range(base.ndim), key=lambda axis: -base.strides[axis])
    memory = base if base.flags.c_contiguous else base.transpose(axes)
    return numpy.ndarray.__new__(cls, shape, dtype, memory, offset, strides)
