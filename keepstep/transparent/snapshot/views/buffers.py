"""Tells where the memory of an array, a tensor or another buffer is, and which objects it comes from."""

from __future__ import annotations

import array
import contextlib
import ctypes
import enum
import functools
import gc
import os
import sys
import weakref
from pathlib import Path
from typing import Any, NamedTuple

from keepstep.transparent import cpython
from keepstep.transparent.snapshot.images.memory_map import MappedView
from keepstep.transparent.snapshot.modules import namespace_of, per_class, type_name
from keepstep.transparent.snapshot.rules import rule_for

_MAX_BASES = 64
# These packages never write to memory that they have exported.
_IMMUTABLE_EXPORTERS = ("pyarrow.", "polars.", "jax.", "jaxlib.", "tensorflow.", "builtins.PySeries")
_has_destructor = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object)(
    ("PyCapsule_GetDestructor", ctypes.pythonapi)
)
_is_private_map: weakref.WeakKeyDictionary[Any, bool] = weakref.WeakKeyDictionary()


class MemoryWindow(ctypes.c_char * (1 << 46)):  # type: ignore[misc]
    """A buffer at any address, which keeps its `owner` alive. A type for each length would be cyclic garbage."""

    owner: object


def window(address: int, owner: object) -> Any:
    """Return a buffer that starts at `address`, in the memory of `owner`."""
    memory = MemoryWindow.from_address(address)
    memory.owner = owner
    return memory


class BufferType(enum.Enum):
    """The types that hold memory or pass it on. A value has the names of their base classes."""

    WINDOW = (type_name(MemoryWindow),)
    ARRAY = ("numpy.ndarray",)
    RECORD = ("numpy.void",)
    TENSOR = ("torch.Tensor",)
    STORAGE = ("torch.storage.UntypedStorage",)
    CTYPES = ("_ctypes._CData",)
    BYTES = ("builtins.bytes", "builtins.bytearray", "array.array")
    WRAPPER = ("builtins.memoryview", "builtins.managedbuffer", "_io._BytesIOBuffer")
    MAP = ("mmap.mmap",)
    OTHER = ("builtins.object",)


class MemorySource(enum.Enum):
    """What the last base of a view tells about its memory."""

    CONSTANT = enum.auto()  # nothing writes to it
    PLAIN = enum.auto()  # that object has allocated it, and is only data
    OPAQUE = enum.auto()  # that object keeps it alive, and may write to it or have it from elsewhere
    POINTER = enum.auto()  # nothing keeps it alive, so its owner is elsewhere
    SHARED_MAP = enum.auto()  # a file or another process has it too


@per_class
def buffer_type(cls: type) -> BufferType:
    names = set(map(type_name, cls.__mro__))
    return next(member for member in BufferType if not names.isdisjoint(member.value))


class _StorageFields(ctypes.Structure):
    """The start of `c10::StorageImpl`."""

    _fields_ = tuple((name, ctypes.c_size_t) for name in ("vtable", "counts", "data", "deleter", "context"))


class _DeleterContext(ctypes.Structure):
    """`c10::InefficientStdFunctionContext`, with a function that has captured one pointer."""

    _fields_ = tuple((name, ctypes.c_size_t) for name in ("data", "captured", "unused", "manager"))


class _Deleters(NamedTuple):
    """The addresses of the functions that free a storage whose memory is another object's.

    Attributes:
        managers: Identify the deleters of `from_numpy` and `frombuffer`, which hold a Python object.
    """

    of_blob: int
    of_slice: int
    managers: frozenset[int]


@functools.cache
def _deleters(*, with_numpy: bool) -> _Deleters | None:
    """Test the layouts above on samples. PyTorch has no getter for the object that a storage views."""
    torch = sys.modules["torch"]
    with torch._C.DisableTorchFunction():
        exporter: Any = bytearray(8)
        samples = {id(exporter): torch.frombuffer(exporter, dtype=torch.uint8).untyped_storage()}
        if with_numpy:
            with contextlib.suppress(RuntimeError):  # PyTorch was built for another NumPy
                exporter = sys.modules["numpy"].zeros(1)
                samples[id(exporter)] = torch.from_numpy(exporter).untyped_storage()
    managers = set()
    for exporter_address, storage in samples.items():
        fields = _StorageFields.from_address(storage._cdata)
        if fields.data != storage.data_ptr() or not is_private_memory(fields.context):
            return None
        context = _DeleterContext.from_address(fields.context)
        if context.captured == exporter_address:
            managers.add(context.manager)
    part = storage[:1]
    return _Deleters(fields.deleter, _StorageFields.from_address(part._cdata).deleter, frozenset(managers))


def is_borrowed(storage: Any) -> bool:
    """Return whether a storage was made from existing memory."""
    if storage.resizable() or not storage.nbytes():
        return False
    if (deleters := _deleters(with_numpy="numpy" in sys.modules)) is None:
        return True
    fields = _StorageFields.from_address(storage._cdata)
    return bool(fields.data) and (
        not fields.context or fields.deleter in (deleters.of_blob, deleters.of_slice)
    )


def _storage_base(storage: Any) -> Any:
    deleters = _deleters(with_numpy="numpy" in sys.modules)
    fields = _StorageFields.from_address(storage._cdata)
    if deleters is None or fields.deleter != deleters.of_blob:
        return None
    context = _DeleterContext.from_address(fields.context)
    if context.manager not in deleters.managers:
        return None
    return cpython.objects_at(array.array("Q", [context.captured]))[0]


def _ctypes_base(obj: Any) -> Any:
    # The rule for ctypes restores a value of `multiprocessing` in place, so that counts as an owner.
    if obj._b_needsfree_ or "_wrapper" in namespace_of(obj):
        return None
    if obj._b_base_ is not None:
        return None if isinstance(obj._b_base_, ctypes._Pointer) else obj._b_base_
    kept = obj._objects.values() if type(obj._objects) is dict else [obj._objects]
    return next((part for part in kept if type(part) is memoryview), None)


def base_of(obj: Any) -> Any:
    """Return the object from which `obj` has its memory, or None if there is none or it is unknown."""
    match buffer_type(type(obj)):
        case BufferType.ARRAY:
            base = sys.modules["numpy"].ndarray.base.__get__(obj)
            return base[0] if type(base) is tuple and base else base  # `__array_struct__` adds a capsule
        case BufferType.RECORD:
            return obj.base
        case BufferType.TENSOR:
            with sys.modules["torch"]._C.DisableTorchFunction():
                return obj.untyped_storage()
        case BufferType.STORAGE:
            return _storage_base(obj)
        case BufferType.WINDOW:
            return obj.owner
        case BufferType.CTYPES:
            return _ctypes_base(obj)
        case BufferType.WRAPPER:
            return next((part for part in gc.get_referents(obj) if part is not type(obj)), None)
    return namespace_of(obj).get("base") if type(obj).__name__ == "DummyArray" else None  # of `as_strided`


def with_bases(obj: Any) -> list[Any]:
    """Return `obj`, its base, the base of that, and so on."""
    chain = [obj]
    while len(chain) < _MAX_BASES and (base := base_of(chain[-1])) is not None:
        chain.append(base)
    return chain


def source_of(chain: list[Any]) -> MemorySource:
    """Classify the memory of a result of `with_bases`."""
    last = chain[-1]
    name = type_name(type(last))
    if name == "builtins.bytes" or name.startswith(_IMMUTABLE_EXPORTERS):
        # NumPy unpickles an array as a writeable view of bytes.
        arrays = [part for part in chain if buffer_type(type(part)) is BufferType.ARRAY]
        return MemorySource.PLAIN if arrays and arrays[-1].flags.writeable else MemorySource.CONSTANT
    match buffer_type(type(last)):
        case BufferType.BYTES | BufferType.RECORD:
            return MemorySource.PLAIN
        case BufferType.ARRAY:
            return MemorySource.PLAIN if last.flags.owndata else MemorySource.POINTER
        case BufferType.STORAGE:
            return MemorySource.OPAQUE if is_borrowed(last) else MemorySource.PLAIN
        case BufferType.CTYPES if "_wrapper" in namespace_of(last):
            return MemorySource.SHARED_MAP
        case BufferType.CTYPES:
            return MemorySource.PLAIN if last._b_needsfree_ else MemorySource.POINTER
        case BufferType.WRAPPER:
            return MemorySource.POINTER
        case BufferType.MAP:
            return _source_of_map(last)
    is_pointer = name == "builtins.PyCapsule" and not _has_destructor(last)
    return MemorySource.POINTER if is_pointer else MemorySource.OPAQUE


def _source_of_map(mapping: Any) -> MemorySource:
    if mapping.closed or memoryview(mapping).readonly:
        return MemorySource.CONSTANT
    if mapping not in _is_private_map:
        _is_private_map[mapping] = is_private_memory(cpython.buffer_address(mapping))
    return MemorySource.PLAIN if _is_private_map[mapping] else MemorySource.SHARED_MAP


class KernelMapping(NamedTuple):
    """What the kernel has mapped at an address. `offset` is that of the address in the file."""

    permissions: str
    path: str
    offset: int


def mapping_at(address: int) -> KernelMapping | None:
    for line in Path("/proc/self/maps").read_bytes().splitlines():
        span, permissions, offset, _, _, *path = line.split(maxsplit=5)
        start, end = (int(part, 16) for part in span.split(b"-"))
        if start <= address < end:
            return KernelMapping(
                permissions.decode(), os.fsdecode(b"".join(path)), int(offset, 16) + address - start
            )
    return None


def is_private_memory(address: int) -> bool:
    """Return whether this process may write to `address`, without changing a file or another process."""
    mapping = mapping_at(address)
    return mapping is not None and mapping.permissions in ("rw-p", "rwxp")


def locate_view(obj: Any, key: int = 0) -> MappedView:
    """Return where the items of an array, a tensor, a storage or a contiguous buffer are."""
    shape = strides = ()
    match buffer_type(type(obj)):
        case BufferType.ARRAY | BufferType.RECORD:
            values = sys.modules["numpy"].asarray(obj)
            address = values.__array_interface__["data"][0]
            shape, strides, item_bytes = values.shape, values.strides, values.itemsize
        case BufferType.TENSOR:
            address, shape, item_bytes = obj.data_ptr(), obj.shape, obj.element_size()
            strides = tuple(stride * item_bytes for stride in obj.stride())
        case BufferType.STORAGE:
            address, item_bytes = obj.data_ptr(), obj.nbytes()
        case _:
            address, item_bytes = cpython.buffer_address(obj), memoryview(obj).nbytes
    start = address
    end = address + item_bytes
    for length, stride in zip(shape, strides, strict=True):
        if stride < 0:
            start += (length - 1) * stride
        else:
            end += (length - 1) * stride
    return MappedView(start, end if all(shape) else start, address, strides, key)


def blocks_of(owner: Any) -> list[range]:
    """Return the addresses of the memory that is restored with `owner`."""
    if buffer_type(type(owner)) is BufferType.OTHER:
        rule = rule_for(type(owner))
        return [] if rule is None else rule.memory_blocks(owner)
    place = locate_view(owner)
    return [range(place.start, place.end)]
