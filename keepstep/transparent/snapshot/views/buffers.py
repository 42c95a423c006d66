"""Tells where the memory of an array, a tensor or another buffer is, and which objects it comes from."""

from __future__ import annotations

import array
import ctypes
import enum
import functools
import gc
import os
import sys
import weakref
from pathlib import Path
from typing import Any, NamedTuple

from keepstep.transparent.process import cpython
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


@per_class
def may_export_memory(cls: type) -> bool:
    """Return whether a pickled class is a third party's, and so may have made views that do not lead back to it."""
    package = type_name(cls).partition(".")[0]
    return (
        package not in sys.stdlib_module_names
        and package not in ("numpy", "torch", "PIL")
        and not hasattr(cls, "__members__")
    )


class _StorageFields(ctypes.Structure):
    """The start of `c10::StorageImpl`."""

    _fields_ = tuple((name, ctypes.c_size_t) for name in ("vtable", "counts", "data", "deleter", "context"))


class _DeleterContext(ctypes.Structure):
    """`c10::InefficientStdFunctionContext`, with a function that has captured one pointer."""

    _fields_ = tuple((name, ctypes.c_size_t) for name in ("data", "captured", "unused", "manager", "invoker"))


class _ManagedTensor(ctypes.Structure):
    """The start of DLPack's `DLManagedTensorVersioned`."""

    _fields_ = tuple((name, ctypes.c_size_t) for name in ("version", "exporter", "deleter"))


class _Deleters(NamedTuple):
    """The addresses of the functions that free a storage whose memory is another object's.

    Attributes:
        of_objects: The invokers of `from_numpy` and `frombuffer`, which have captured a Python object.
        of_dlpack: NumPy's deleter for DLPack, by the invoker of `from_dlpack`.
    """

    of_blob: int
    of_slice: int
    of_objects: set[int]
    of_dlpack: dict[int, int]


@functools.cache
def _deleters(*, with_numpy: bool) -> _Deleters | None:
    """Test the layouts above on samples. PyTorch has no getter for the object that a storage views."""
    torch = sys.modules["torch"]
    makers: list[tuple[Any, Any]] = [(functools.partial(torch.frombuffer, dtype=torch.uint8), bytearray(8))]
    if with_numpy:
        makers += [(make, sys.modules["numpy"].zeros(1)) for make in (torch.from_numpy, torch.from_dlpack)]
    deleters = None
    for make, exporter in makers:
        try:
            with torch._C.DisableTorchFunction():
                storage = make(exporter).untyped_storage()
        except (RuntimeError, TypeError):  # PyTorch was built for another NumPy
            continue
        fields = _StorageFields.from_address(storage._cdata)
        if fields.data != storage.data_ptr() or not is_private_memory(fields.context):
            return None
        part = storage[:1]
        deleters = deleters or _Deleters(
            fields.deleter, _StorageFields.from_address(part._cdata).deleter, set(), {}
        )
        context = _DeleterContext.from_address(fields.context)
        managed = _ManagedTensor.from_address(context.captured)
        if context.captured == id(exporter):
            deleters.of_objects.add(context.invoker)
        elif is_private_memory(context.captured) and managed.exporter == id(exporter):
            deleters.of_dlpack[context.invoker] = managed.deleter
    return deleters


def has_one_tensor(storage: Any) -> bool:
    """Return whether only one tensor and the Python object refer to a storage. The count is in the word's lower half."""
    return ctypes.c_uint32(_StorageFields.from_address(storage._cdata).counts).value == 2


def is_borrowed_storage(storage: Any) -> bool:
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
    if context.invoker in deleters.of_dlpack:
        managed = _ManagedTensor.from_address(context.captured)
        return object_at(managed.exporter) if managed.deleter == deleters.of_dlpack[context.invoker] else None
    return object_at(context.captured) if context.invoker in deleters.of_objects else None


def _dlpack_deleter(storage: Any) -> int | None:
    """Return the function of the library that has exported the memory of a storage through DLPack, if any has."""
    deleters = _deleters(with_numpy="numpy" in sys.modules)
    fields = _StorageFields.from_address(storage._cdata)
    if deleters is None or fields.deleter != deleters.of_blob:
        return None
    context = _DeleterContext.from_address(fields.context)
    return (
        _ManagedTensor.from_address(context.captured).deleter
        if context.invoker in deleters.of_dlpack
        else None
    )


@functools.cache
def _torch_dlpack_deleter() -> int | None:
    torch = sys.modules["torch"]
    with torch._C.DisableTorchFunction():
        return _dlpack_deleter(torch.from_dlpack(torch.zeros(1, device="cpu")).untyped_storage())


def _is_imported_tensor(storage: Any) -> bool:
    """Return whether `from_dlpack` has made a storage from another tensor, to which nothing leads from it."""
    return (deleter := _dlpack_deleter(storage)) is not None and deleter == _torch_dlpack_deleter()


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
        case BufferType.STORAGE if _is_imported_tensor(last):
            return MemorySource.POINTER
        case BufferType.STORAGE:
            return _source_of_storage(last)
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


def _source_of_storage(storage: Any) -> MemorySource:
    if not is_borrowed_storage(storage):
        return MemorySource.PLAIN
    # On a GPU, the outputs of CUDA graphs have no deleter either.
    is_pointer = storage.device.type == "cpu" and not _StorageFields.from_address(storage._cdata).context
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


def locate_view(obj: Any, key: int = 0, *, is_from_setup: bool = False) -> MappedView:
    """Return where the items of an array, a tensor, a storage or a contiguous buffer are."""
    shape: Any = ()
    strides: Any = ()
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
    return MappedView(start, end if all(shape) else start, address, strides, key, is_from_setup)


def blocks_of(owner: Any) -> list[range]:
    """Return the addresses of the memory that is restored with `owner`."""
    if buffer_type(type(owner)) is BufferType.OTHER:
        rule = rule_for(type(owner))
        return [] if rule is None else rule.memory_blocks(owner)
    place = locate_view(owner)
    return [range(place.start, place.end)]


def object_at(address: int) -> Any:
    return cpython.objects_at(array.array("Q", [address]))[0]


def reference_count(address: int) -> int:
    return ctypes.c_uint32.from_address(address).value


class BaseChain(NamedTuple):
    """A result of `with_bases`. It has addresses, because references would add to the counts that are read.

    Attributes:
        has_storage: Whether one of the bases is a storage, whose users Python does not count.
    """

    keys: list[int]
    source: MemorySource
    has_storage: bool

    @classmethod
    def of(cls, obj: object) -> BaseChain:
        objects = with_bases(obj)
        has_storage = BufferType.STORAGE in map(buffer_type, map(type, objects[1:]))
        return cls(list(map(id, objects)), source_of(objects), has_storage)

    def are_private(self) -> bool:
        """Return whether only the view leads to its bases."""
        return not self.has_storage and all(reference_count(key) == 1 for key in self.keys[1:])

    def is_shared(self) -> bool:
        """Return whether a write to the view's memory may come from, or show in, another object."""
        if self.source is MemorySource.CONSTANT:
            return False
        return self.source is not MemorySource.PLAIN or not self.are_private()

    def last_reference(self) -> dict[int, int]:
        """Return the last base by the object that refers to it, if there is a base."""
        return {self.keys[-2]: self.keys[-1]} if len(self.keys) > 1 else {}
