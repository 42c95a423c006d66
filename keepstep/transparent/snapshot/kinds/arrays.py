"""The kind for NumPy arrays. NumPy is never imported here: the script has done that.

An array's node has a form, which says where its items are. `ArrayMeta` lists the forms.
"""

from __future__ import annotations

import functools
import mmap
import operator
import sys
from collections.abc import Sequence
from typing import Any, NamedTuple

from keepstep.transparent.process import cpython
from keepstep.transparent.sandbox.inputs.service import process_inputs
from keepstep.transparent.snapshot.images.fields import ArrayChildren, ArrayMeta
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
# The types that may stand between an array and the owner of its memory: a helper of `as_strided`, and structured scalars.
_INTERMEDIATE_BASES = ("DummyArray", "void", "record")
_COPIED_FORMS = ("objects", "pooled", "bytes")  # `fill` assigns the items of these


@functools.cache
def _numpy() -> Any:
    return load("numpy")


def _address(array: Any) -> int:
    return array.__array_interface__["data"][0]


def _in_memory_order(array: Any) -> Any:
    """Return a view of `array` whose axes are sorted by their strides, the longest first."""
    return array.transpose(sorted(range(array.ndim), key=lambda axis: -array.strides[axis]))


def _is_dense(array: Any) -> bool:
    """Return whether the items fill one block of memory that starts at the first, in any order of the axes."""
    return bool(array.flags.c_contiguous or _in_memory_order(array).flags.c_contiguous)


def _base(array: Any) -> Any:
    """Return the object whose memory `array` views, or None.

    That is its own base, unless a helper or a strided array is in between. Then it is the last array among the bases.
    """
    ndarray = _numpy().ndarray
    bases = [ndarray.base.__get__(array)]
    while type(bases[-1]) is ndarray or type(bases[-1]).__name__ in _INTERMEDIATE_BASES:
        bases.append(bases[-1].base)
    arrays = [base for base in bases if issubclass(type(base), ndarray)]
    if not arrays:
        return bases[0]
    is_direct = all(type(base) is ndarray for base in bases[:-1]) and _is_dense(arrays[0])
    return bases[0] if is_direct else arrays[-1]


def _byte_tensor(array: Any, known: dict[int, Any]) -> Any:
    """Return the one tensor over an array's memory. With another, its storage would count as new."""
    tensor = known.get(id(array))
    if tensor is None or (tensor.data_ptr(), tensor.nbytes) != (_address(array), array.nbytes):
        memory = window(_address(array), array)
        torch = sys.modules["torch"]
        tensor = torch.frombuffer(memory, dtype=torch.uint8, count=array.nbytes)
        known[id(array)] = tensor
    return tensor


def _mapped_owner(base: Any) -> Any:
    """Return the read-only memory map or the array whose memory `base` is, or None."""
    owner: Any = base.obj if type(base) is memoryview else base
    if type(owner) is mmap.mmap:
        return owner if memoryview(owner).readonly else None
    return owner if type(owner) is _numpy().memmap and owner.flags.c_contiguous else None


class Arrays(ObjectKind):
    """An array.

    The forms "bytes" and "stored" copy the items. If such an array views another object's memory, the `MemorySurvey`
    finds that object or reports the array.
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
        numpy = _numpy()
        cls = type(obj)
        array = numpy.ndarray.view(obj, numpy.ndarray)  # none of a subclass's methods run on this
        if cls is not numpy.ndarray:
            owning_global = owning_global_of(obj)
            if owning_global is not None and not array.flags.writeable:
                # This is a constant that is compared by identity, like `numpy.ma.masked`.
                return by_name(*owning_global)
        contents = _describe_contents(obj, array, capture)
        if contents is None:
            capture.memory.kept[id(obj)] = obj
            return process_local(obj, f"{array.shape}")
        form = contents.form
        if form == "file" and array.nbytes:
            capture.memory.files.append(obj)
        elif form in ("bytes", "stored") and array.nbytes:
            capture.memory.arrays.append(obj)
        strides = array.strides
        if form in _COPIED_FORMS and not _is_dense(array):
            strides = numpy.empty(array.shape, array.dtype).strides  # those of its copy
        has_attributes = cls.__dictoffset__ and cls is not numpy.memmap
        attributes = cpython.instance_dict(obj) if has_attributes else None
        meta = (form, array.shape, strides, bool(array.flags.writeable), contents.details)
        children = [cls, array.dtype, attributes, *contents.parts]
        return Description("array", type_name(cls), meta, children, pages=contents.pages)

    def needs(self, node: HeapNode) -> Sequence[Any]:
        children = ArrayChildren.of(node)
        if ArrayMeta.of(node).has_owner:
            return [children.cls, children.dtype, children.attributes, children.owner]
        return [children.cls, children.dtype]

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> Any:
        meta = ArrayMeta.of(node)
        children = ArrayChildren.of(node)
        cls = restore.value(children.cls)
        dtype = restore.value(children.dtype)
        if meta.form == "file":
            return _map_file(dtype, meta)
        if meta.form == "buffer":
            return _array_over(restore.value(children.owner), cls, dtype, meta)
        is_reusable = existing is not None and _has_layout(existing, cls, dtype, meta)
        if meta.form == "tensor":
            storage = restore.value(children.owner)
            is_in_place = is_reusable and _address(existing) == storage.data_ptr() + meta.offset_bytes
            return existing if is_in_place else _view_of_storage(storage, dtype, meta)
        if meta.form == "view":
            base = restore.value(children.owner)
            is_in_place = is_reusable and _address(existing) == _address(base) + meta.offset_bytes
            return existing if is_in_place else _view_of_array(base, cls, dtype, meta)
        return existing if is_reusable and existing.flags.owndata else _allocate(cls, dtype, meta)

    def fill(self, obj: Any, node: HeapNode, restore: RestoreContext) -> None:
        meta = ArrayMeta.of(node)
        children = ArrayChildren.of(node)
        if (attributes := restore.value(children.attributes)) is not None:
            cpython.set_instance_dict(obj, attributes)
        if meta.form in _COPIED_FORMS:
            _assign_items(obj, meta, children, restore)
        elif meta.form == "stored" and restore.is_first_fill:
            storage = _byte_tensor(obj, restore.array_tensors).untyped_storage()
            if restore.storages.materialize(meta.storage, storage) is not storage:
                raise ValueError("the array's bytes were not restored in place")
        if not meta.is_writeable and not restore.is_first_fill:
            obj.flags.writeable = False


class StructuredScalars(ObjectKind):
    """An item of a structured array. Unlike NumPy's other scalars it is mutable, and views its array."""

    def describe(self, obj: Any, capture: CaptureContext) -> Description:
        name = type_name(type(obj))
        if obj.base is None:
            return Description("value", name, dumps(obj))
        return reduced(name, operator.getitem, _numpy().asarray(obj), ())


# ---- capture ------------------------------------------------------------------------------------


class _Contents(NamedTuple):
    """Where an array's items are: `ArrayMeta.form` and `details`, `ArrayChildren.parts` and `Description.pages`."""

    form: str
    details: Any = None
    parts: Sequence[Any] = ()
    pages: tuple[bytes, ...] = ()


def _describe_contents(obj: Any, array: Any, capture: CaptureContext) -> _Contents | None:
    """Choose the first form that fits. Return None if a replacement keeps its own array.

    Args:
        array: A view of `obj` whose class is `numpy.ndarray`.
    """
    numpy = _numpy()
    torch = sys.modules.get("torch")
    base = _base(obj)
    if issubclass(type(base), numpy.ndarray) and _is_dense(base):
        return _Contents("view", _address(array) - _address(base), [base])
    if torch is not None and type(base) is torch.Tensor:
        storage = base.untyped_storage()
        capture.add_viewers([storage], [base])
        # NumPy gives an empty array any address.
        offset_bytes = _address(array) - storage.data_ptr() if array.size else 0
        return _Contents("tensor", offset_bytes, [storage])
    # In the mode "c", the script's writes do not reach the file.
    if type(obj) is numpy.memmap and type(base) is mmap.mmap and obj.filename and obj.mode != "c":
        path = str(obj.filename)
        mode = "r" if obj.mode == "r" else "r+"
        process_inputs().reads.note_held(base, path, path, writes=mode != "r")
        return _Contents("file", (path, mode, obj.offset))
    if array.dtype.hasobject:
        return _describe_objects(id(obj), array, capture)
    # A large read-only view is usually of a file that was mapped by other means.
    if base is not None and not array.flags.writeable and array.nbytes > _MAX_COPIED_FOREIGN_BYTES:
        if capture.memory.is_from_setup(obj):
            return None
        if (owner := _mapped_owner(base)) is not None:
            form = "buffer" if type(owner) is mmap.mmap else "view"
            return _Contents(form, _address(array) - cpython.buffer_address(owner), [owner])
    if array.nbytes > _MAX_INLINE_BYTES and torch is not None and _is_dense(array) and not capture.isolated:
        tensor = _byte_tensor(obj, capture.array_tensors)
        if not capture.with_storages:
            return _Contents("stored")
        return _Contents("stored", capture.storages.describe(tensor.untyped_storage(), tensor))
    return _Contents("bytes", None, [array.tobytes()])


def _describe_objects(key: int, array: Any, capture: CaptureContext) -> _Contents:
    """Describe the items of the array of Python objects at the address `key`."""
    if array.size >= LARGE and key not in capture.bulk.exact:
        tracked = capture.bulk.tracked.get(key)
        known = tracked.columns[0].items if tracked is not None else []
        is_comparable = array.dtype.kind == "O" and array.flags.c_contiguous and len(known) == array.size
        if not (is_comparable and cpython.holds_items(_address(array), known)):
            tracked = capture.bulk.track(key, [array.ravel().tolist()], has_grown=False)
        if tracked is not None:
            orders, pools, pages = describe_columns(tracked)
            return _Contents("pooled", orders, pools, pages)
    return _Contents("objects", None, array.ravel().tolist())


# ---- restore ------------------------------------------------------------------------------------


def _has_layout(array: Any, cls: Any, dtype: Any, meta: ArrayMeta) -> bool:
    """Return whether `array` has the class, the dtype, the shape and the strides of the captured one."""
    is_alike = (type(array), array.dtype, array.shape) == (cls, dtype, meta.shape)
    return is_alike and meta.strides in (None, array.strides)


def _allocate(cls: Any, dtype: Any, meta: ArrayMeta) -> Any:
    """Return an uninitialized array whose axes are in the same order in memory as those of the captured one."""
    numpy = _numpy()
    array = numpy.ndarray.__new__(cls, meta.shape, dtype)
    if meta.strides in (None, array.strides):
        return array
    prototype = numpy.lib.stride_tricks.as_strided(numpy.empty(1, numpy.uint8), meta.shape, meta.strides)
    array = numpy.empty_like(prototype, dtype)
    return array if cls is numpy.ndarray else array.view(cls)


def _map_file(dtype: Any, meta: ArrayMeta) -> Any:
    file = meta.file
    is_column_major = len(meta.shape) > 1 and meta.strides[0] < meta.strides[-1]
    order = "F" if is_column_major else "C"
    inputs = process_inputs()
    location = inputs.held_location(file.path) if file.mode == "r" else file.path
    array = _numpy().memmap(location, dtype, file.mode, file.offset_bytes, meta.shape, order)
    array.filename = file.path
    inputs.note_restored(array.base, file.path, location)
    return array


def _array_over(buffer: Any, cls: Any, dtype: Any, meta: ArrayMeta) -> Any:
    """Return a view of a contiguous buffer."""
    return _numpy().ndarray.__new__(cls, meta.shape, dtype, buffer, meta.offset_bytes, meta.strides)


def _view_of_array(base: Any, cls: Any, dtype: Any, meta: ArrayMeta) -> Any:
    """Return a view of the memory of `base`, as `as_strided` would, but with `base` as its base."""
    buffer = base if base.flags.c_contiguous else _in_memory_order(base)
    return _array_over(buffer, cls, dtype, meta)


def _view_of_storage(storage: Any, dtype: Any, meta: ArrayMeta) -> Any:
    """Return a view of a storage as `Tensor.numpy` makes it, with a tensor as its base."""
    # A tensor counts its offset and its strides in items.
    offset = meta.offset_bytes // dtype.itemsize
    strides = [stride // dtype.itemsize for stride in meta.strides]
    empty = sys.modules["torch"].from_numpy(_numpy().empty(0, dtype)).new_empty(0)
    return empty.set_(storage, offset, meta.shape, strides).numpy()


def _assign_items(obj: Any, meta: ArrayMeta, children: ArrayChildren, restore: RestoreContext) -> None:
    """Copy the captured items into an array of one of the `_COPIED_FORMS`."""
    numpy = _numpy()
    # Set the flag only if needed, because NumPy refuses that for any view of a capsule.
    if not obj.flags.writeable:
        obj.flags.writeable = True
    array = numpy.ndarray.view(obj, numpy.ndarray)
    if meta.form == "bytes":
        array[...] = numpy.ndarray(meta.shape, array.dtype, restore.value(children.data))
    else:
        items = _restore_objects(id(obj), meta, children, restore)
        array[...] = numpy.fromiter(items, object, len(items)).reshape(meta.shape)


def _restore_objects(
    key: int, meta: ArrayMeta, children: ArrayChildren, restore: RestoreContext
) -> list[Any]:
    """Return the items of the array of Python objects at the address `key`. The next capture gives it the same form."""
    restore.bulk.forget({key})
    if meta.form == "objects":
        restore.bulk.exact.add(key)
        return restore.values(children.parts)
    [column] = restore_columns(meta.column_orders, children.parts, restore)
    restore.bulk.tracked[key] = Tracked([column])
    return column.items
