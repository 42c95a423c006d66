"""Looks into objects without running their code: no attribute hooks, properties, `__eq__` or `__hash__`."""

from __future__ import annotations

import _random
import array
import contextlib
import contextvars
import ctypes
import enum
import functools
import gc
import io
import mmap
import sys
import types
import zlib
from collections import ChainMap
from collections.abc import Callable
from typing import Any

import torch

from keepstep.transparent.census import exemptions
from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot.layout import layout_of
from keepstep.transparent.snapshot.modules import class_location
from keepstep.transparent.snapshot.type_rules.caches import caches_one_result
from keepstep.transparent.snapshot.views.buffers import with_bases
from keepstep.worker.tensors.buffers import host_memory

Probe = Callable[[Any], object]  # returns a plain value that changes with the object's native state

MAX_PROBED_BYTES = 64 << 20
SCALARS = (int, float, complex, str, bytes)
_PLAIN = frozenset(map(id, (*SCALARS, bool, type(None))))
_ITERATOR_MODULES = ("builtins", "itertools", "_collections", "collections")
_MANAGED_DICT, _HEAP_TYPE = 1 << 4, 1 << 9

_class_variables = type.__dict__["__dict__"].__get__
_class_flags = type.__dict__["__flags__"].__get__
_class_bases = type.__dict__["__mro__"].__get__
module_variables = vars(types.ModuleType)["__dict__"].__get__


class CensusKind(enum.Enum):
    """How the census treats the instances of a class."""

    SKIPPED = enum.auto()  # immutable, or exempt
    FIXED = enum.auto()  # cannot change, but what it holds can
    MUTABLE = enum.auto()
    FUNCTION = enum.auto()
    CLASS = enum.auto()
    MEMO = enum.auto()  # may gain entries, but a cached object must not change


_FIXED = (
    tuple,
    frozenset,
    staticmethod,
    classmethod,
    property,
    types.MethodType,
    types.BuiltinFunctionType,
    types.MappingProxyType,
)
_IMMUTABLE = (
    *SCALARS,
    type(None),
    enum.Enum,
    types.CodeType,
    types.ModuleType,
    types.FrameType,
    types.GenericAlias,
    types.UnionType,
    types.GetSetDescriptorType,
    types.MemberDescriptorType,
    types.MethodDescriptorType,
    types.WrapperDescriptorType,
    types.ClassMethodDescriptorType,
)


def class_variables(cls: type) -> dict[str, Any]:
    """Return the dictionary behind `cls.__dict__`. It must not be changed."""
    return gc.get_referents(_class_variables(cls))[0]


def is_python_class(cls: type) -> bool:
    """Return whether attributes can be set on `cls`."""
    return bool(_class_flags(cls) & _HEAP_TYPE)


def create_dict(obj: object) -> dict[str, Any] | None:
    """Have an instance keep its attributes in a dict, which Python otherwise creates when it is first asked for."""
    return cpython.instance_dict(obj) if _class_flags(type(obj)) & _MANAGED_DICT else None


def classify(cls: type) -> tuple[CensusKind, Probe | None]:
    """Return how to treat instances of `cls`, and the probe for state that the garbage collector cannot see."""
    bases = _class_bases(cls)
    inherited = set(map(id, bases))

    def is_a(*classes: type) -> bool:
        return not inherited.isdisjoint(map(id, classes))

    names = {".".join(class_location(base)) for base in bases}
    module = class_location(cls)[0]
    if is_a(type):
        return CensusKind.CLASS, None
    if cls is types.FunctionType:
        return CensusKind.FUNCTION, None
    if cls is functools._lru_cache_wrapper:
        return CensusKind.MEMO, None
    if cls is io.StringIO or cls is io.BytesIO:  # unlike the files that are exempt
        return CensusKind.MUTABLE, _probe_stream
    if is_a(*_IMMUTABLE) or not names.isdisjoint(exemptions.CLASSES):
        return CensusKind.SKIPPED, None
    if module.partition(".")[0] not in sys.stdlib_module_names and exemptions.has_exempt_objects(module):
        return CensusKind.SKIPPED, None
    if is_a(*_FIXED):
        return CensusKind.FIXED, None
    for base, probe in _PROBES:
        if is_a(base):
            return CensusKind.MUTABLE, probe
    if "numpy.ndarray" in names:
        return CensusKind.MUTABLE, _probe_array
    if module == "numpy.random" or module.startswith("numpy.random."):
        return CensusKind.MUTABLE, _probe_bit_generator if "state" in class_variables(cls) else None
    if module in _ITERATOR_MODULES and "__next__" in class_variables(cls):
        return CensusKind.MUTABLE, cpython.native_fields
    return CensusKind.MUTABLE, None


def is_stateless(function: types.FunctionType) -> bool:
    """Return whether `function` has no closure, no attributes and only immutable defaults."""
    if function.__closure__ or function.__dict__ or function.__kwdefaults__:
        return False
    return _PLAIN.issuperset(map(id, map(type, function.__defaults__ or ())))


def function_state(function: types.FunctionType) -> list[object]:
    """Return the parts of `function` that can hold state."""
    # From Python 3.14 on, the compiler makes these. That of a class refers to its dict, which is watched as the class.
    if function.__code__.co_name == "__annotate__":
        return []
    module_name = dict.get(function.__globals__, "__name__")
    attributes = function.__dict__
    # Such as a decorator's wrapper.
    if type(module_name) is str and exemptions.has_exempt_objects(module_name):
        return [attributes.get("__wrapped__")]
    return [attributes, function.__closure__, function.__defaults__, function.__kwdefaults__]


def memo_contents(memo: object) -> list[object]:
    """Return the function and the results that an `lru_cache` holds, without the cache itself."""
    contents: list[object] = []
    for part in gc.get_referents(memo):
        contents += part.values() if type(part) is dict else [part]
    return contents


def is_cache_of_calls(obj: object) -> bool:
    """Return whether `obj` is an `lru_cache` that has a result for each combination of arguments."""
    return type(obj) is functools._lru_cache_wrapper and not caches_one_result(obj)


def is_value(obj: object) -> bool:
    """Return whether `obj` counts as constant, as it must be if it is compared and hashed by its contents."""
    cls = type(obj)
    if issubclass(cls, torch.Tensor):
        return False
    if cls is types.CellType:  # that of `super()`, or of a decorator's function
        return any(issubclass(type(part), (type, types.FunctionType)) for part in gc.get_referents(obj))
    inherited = ChainMap(*map(class_variables, _class_bases(cls)[:-1]))
    return "__eq__" in inherited and inherited.get("__hash__") not in (None, object.__hash__)


def storage_of(obj: Any) -> object:
    """Return the storage of a dense tensor, or None for any other object."""
    if type(obj) is not torch.Tensor and type(obj) is not torch.nn.Parameter:
        return None
    with torch._C.DisableTorchFunction(), contextlib.suppress(RuntimeError):  # a sparse tensor has none
        return obj.untyped_storage()
    return None


def memory_owner(obj: object) -> object:
    """Return the object whose memory an array or a storage views, or else `obj`."""
    is_array = type(obj) is getattr(sys.modules.get("numpy"), "ndarray", None)
    return with_bases(obj)[-1] if is_array or type(obj) is torch.UntypedStorage else obj


def is_always_rebuilt(obj: object) -> bool:
    """Return whether `obj` has state that a restore may not be able to write into an existing object."""
    cls = type(obj)
    is_native_iterator = "__next__" in class_variables(cls) and layout_of(cls) is None
    return is_native_iterator or issubclass(cls, (bytearray, array.array))


def same_value(old: object, new: object) -> bool:
    """Return whether replacing `old` by `new` changes nothing."""
    cls = type(old)
    return old is new or (cls is type(new) and id(cls) in _PLAIN and old == new)


def comparable_parts(obj: Any) -> list[object] | None:
    """Return what two objects of one class must share to behave alike, or None if `obj` has other state too."""
    cls: Any = type(obj)
    if cls is types.FunctionType:
        module = dict.get(obj.__globals__, "__name__")
        return [obj.__code__, module, obj.__dict__, obj.__closure__, obj.__defaults__, obj.__kwdefaults__]
    if cls in (types.CellType, types.MethodType, functools.partial):
        return gc.get_referents(obj)
    layout = layout_of(cls)
    if layout is None or id(cls) in _PLAIN:
        return None
    return [*layout.head(obj), *layout.items(obj), None if layout.base is set else layout.shape(obj)]


def is_too_large(obj: Any, probe: Probe) -> bool:
    """Return whether `obj` can be written in ways that its probe does not see, because of its size."""
    if probe is _probe_array:
        base = sys.modules["numpy"].ndarray
        return base.nbytes.__get__(obj) > MAX_PROBED_BYTES and base.flags.__get__(obj).writeable
    return probe is _probe_buffer and memoryview(obj).nbytes > MAX_PROBED_BYTES


def _probe_buffer(buffer: Any) -> object:
    with memoryview(buffer) as view:
        return zlib.crc32(view) if view.nbytes <= MAX_PROBED_BYTES else view.nbytes


def _probe_stream(stream: Any) -> object:
    return None if stream.closed else (stream.tell(), hash(stream.getvalue()))


def _probe_map(mapping: Any) -> object:
    """Read only an anonymous map. Other processes write to a file, and reading one that they have cut short crashes."""
    try:
        mmap.mmap.size(mapping)
    except ValueError:  # it is closed
        return None
    except OSError:  # it has no file
        return _probe_buffer(mapping)
    return None


def _probe_ctypes(obj: Any) -> object:
    """Read only numbers in memory of their own. Pointers and handles belong to the process."""
    with memoryview(obj) as view:
        is_data = obj._b_needsfree_ and view.format.lstrip("<>") in "?bBhHiIlLqQfd"
    return _probe_buffer(obj) if is_data else None


def probe_class(cls: type) -> object:
    """Return a value that changes with the variables of a class."""
    return [
        (name, value if id(type(value)) in _PLAIN else id(value))
        for name, value in class_variables(cls).copy().items()
        if not (exemptions.is_special(name) or exemptions.is_made_on_first_use(name, value))
    ]


def _probe_array(values: Any) -> object:
    base = sys.modules["numpy"].ndarray
    size = base.nbytes.__get__(values)
    return zlib.crc32(base.tobytes(values)) if size <= MAX_PROBED_BYTES else size


def _probe_tensor(tensor: torch.Tensor) -> object:
    """The version counts in-place operations without a device synchronization. Only the checksum sees writes to `.data`."""
    with torch._C.DisableTorchFunction():
        version = 0 if tensor.is_inference() else tensor._version
        # A subclass with its own dispatch keeps its data in attributes, which are watched too.
        if torch._C._dispatch_keys(tensor).has(torch._C.DispatchKey.Python):
            return version
        if not tensor.is_cpu or tensor.layout is not torch.strided:
            return version
        storage = tensor.untyped_storage()
        if not storage.data_ptr() or storage.nbytes() > MAX_PROBED_BYTES:
            return version
        return version, zlib.crc32(host_memory(storage.data_ptr(), storage.nbytes()))


def _probe_bit_generator(generator: Any) -> object:
    def plain(state: Any) -> object:
        if type(state) is dict:
            return tuple(map(plain, state.values()))
        if type(state) in (tuple, list, range):  # in a `SeedSequence`
            return tuple(map(plain, state))
        return state if isinstance(state, SCALARS) else state.tobytes()

    return plain(generator.state)


def _probe_context_variable(variable: contextvars.ContextVar[Any]) -> object:
    value = variable.get(None)
    return value if id(type(value)) in _PLAIN else id(value)


_PROBES: tuple[tuple[type, Probe], ...] = (
    (torch.Tensor, _probe_tensor),
    (torch.Generator, lambda generator: tuple(torch.Generator.get_state(generator).tolist())),
    (_random.Random, lambda generator: hash(_random.Random.getstate(generator))),
    (bytearray, _probe_buffer),
    (array.array, _probe_buffer),
    (mmap.mmap, _probe_map),
    (ctypes.Array, _probe_ctypes),
    (ctypes._SimpleCData, _probe_ctypes),
    (contextvars.ContextVar, _probe_context_variable),
    (types.GeneratorType, lambda generator: generator.gi_frame and generator.gi_frame.f_lasti),
)
