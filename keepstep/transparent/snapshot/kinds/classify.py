"""Chooses the kind of an object from its type."""

from __future__ import annotations

import enum
import sys
import types
import weakref
from typing import Any

from keepstep.transparent.cpython import EMPTY
from keepstep.transparent.snapshot.kinds import (
    accumulators,
    arrays,
    containers,
    functions,
    mappings,
    namespaces,
    native,
    tensors,
)
from keepstep.transparent.snapshot.kinds.base import Marker, ObjectKind, Scope
from keepstep.transparent.snapshot.kinds.referents import has_hidden_items, is_autograd_node
from keepstep.transparent.snapshot.large_data.pools import Content, ItemPool, UnpoolableError
from keepstep.transparent.snapshot.layout import layout_of, rebuild
from keepstep.transparent.snapshot.modules import per_class, type_name
from keepstep.transparent.snapshot.rules import rule_for

_MAX_POOLED_TENSOR_BYTES = 1 << 20

_BOX = containers.Box()
#: By `Node.kind`.
KINDS: dict[str, ObjectKind] = {
    "accumulator": accumulators.Accumulators(),
    "array": arrays.Arrays(),
    "box": _BOX,
    "cell": functions.Cells(),
    "class": namespaces.Classes(),
    "code": functions.Code(),
    "function": functions.Functions(),
    "generator": functions.Generators(),
    "large": _BOX,
    "local": native.Locals(),
    "marker": containers.Markers(),
    "method": functions.Methods(),
    "named": namespaces.Named(),
    "pool": containers.Pooled(),
    "problem": native.Problems(),
    "reduced": native.Reduced(),
    "rule": native.Ruled(),
    "scope": containers.Scopes(),
    "single": containers.Single(),
    "storage": tensors.Storages(),
    "stored": native.Stored(),
    "tensor": tensors.Tensors(),
    "value": native.PickledValues(),
    "variables": namespaces.Variables(),
    "weak": native.WeakReferences(),
}
_MEMBERS, _FROZEN, _SEALED = native.Members(), native.Pickled(Content.FROZEN), native.Pickled(Content.SEALED)
_MAPPINGS = mappings.Mappings()
STAND_INS = namespaces.StandIns()
_ELSEWHERE = native.Problems(
    "has state in another process or thread",
    "Load data with a DataLoader, and wait for other work to finish before optimizer.step().",
)

_BY_TYPE: dict[Any, str] = {
    **dict.fromkeys((int, float, complex, str, bytes), "single"),
    **dict.fromkeys((weakref.ref, *weakref.ProxyTypes), "weak"),
    property: "reduced",
    types.CellType: "cell",
    types.CodeType: "code",
    types.FunctionType: "function",
    types.GeneratorType: "generator",
    types.MethodType: "method",
    type(EMPTY): "marker",
    Marker: "marker",
    ItemPool: "pool",
    Scope: "scope",
}


def _names(text: str) -> tuple[str, ...]:
    """Return prefixes that match the named types, and all types of the named modules."""
    return tuple(f"{name}." for name in text.split())


_VALUES = _names(
    """builtins.range datetime decimal.Decimal fractions.Fraction numpy.dtype numpy.generic pathlib.PurePath
    pathlib._local.PurePath re.Pattern torch.device torch.dtype torch.layout torch.memory_format
    types.GenericAlias types.UnionType typing._Final typing.TypeVar typing.NewType typing.Union
    annotationlib.ForwardRef tokenizers.AddedToken"""
)
_IMMUTABLE = _names(
    """datasets.table.Table pyarrow.lib.Array pyarrow.lib.Buffer pyarrow.lib.ChunkedArray pyarrow.lib.DataType
    pyarrow.lib.Field pyarrow.lib.RecordBatch pyarrow.lib.Scalar pyarrow.lib.Schema pyarrow.lib.Table"""
)
_MOSTLY_CONSTANT = _names(
    "pandas._libs.internals.BlockManager pandas.core.internals pandas.Index pandas.core.indexes.base.Index"
)
# Python classes that wrap C state, and know how to pickle it.
_PICKLED = _names("PIL.Image.Image")
# Machinery that each process builds for itself. What a script can change in it is among the fields in `referents`.
_PROCESS_LOCAL = _names(
    """keepstep builtins.PyCapsule builtins.property _abc _json _ctypes.CFuncPtr ctypes.CDLL _contextvars.Token
    concurrent.futures._base.Executor _multiprocessing multiprocessing.context.BaseContext
    multiprocessing.pool.Pool multiprocessing.synchronize logging.Handler logging.Manager os._Environ
    threading.Thread fsspec.spec.AbstractFileSystem tiktoken.core.Encoding triton
    torch.Event torch.Stream torch._C._CudaEventBase torch._C._CudaStreamBase torch.Future torch._C.Future
    torch.BufferDict torch.ConcreteModuleType torch.ModuleDict torch.ParameterDict torch.ScriptMethod
    torch._C._SafeKernelFunction torch.ScriptObject torch.jit.ScriptFunction torch._C._distributed_c10d torch._dynamo torch._functorch
    torch._guards torch._inductor torch._library torch._ops torch.autograd.profiler torch.fx torch.library
    torch._C._DispatchModule torch._C._SafeKernelFunction
    torch.profiler torch.distributed._composable torch.distributed._composable_state
    torch.distributed.distributed_c10d torch.distributed.fsdp torch.distributed.device_mesh.DeviceMesh"""
)
# Despite their module.
_SCRIPT_STATE = _names("torch.nn.modules.module.Module torch.amp.grad_scaler.GradScaler")
_IN_ANOTHER_PROCESS = _names(
    """multiprocessing.connection._ConnectionBase multiprocessing.managers.BaseProxy multiprocessing.queues
    multiprocessing.pool.ApplyResult multiprocessing.pool.IMapIterator multiprocessing.shared_memory"""
)


@per_class
def kind_of(cls: Any) -> ObjectKind:
    """Return the kind of the instances of `cls` to which no rule applies."""
    if cls in _BY_TYPE:
        return KINDS[_BY_TYPE[cls]]
    if issubclass(cls, enum.Enum):
        return _MEMBERS
    names = [f"{type_name(base)}." for base in cls.__mro__]

    def derives_from(*prefixes: str) -> bool:
        return any(name.startswith(prefixes) for name in names)

    for prefix, kind in (
        ("builtins.type.", "class"),
        ("builtins.module.", "named"),
        ("torch.Tensor.", "tensor"),
        ("torch.storage.UntypedStorage.", "storage"),
        ("numpy.ndarray.", "array"),
        ("weakref.ReferenceType.", "weak"),
    ):
        if derives_from(prefix):
            return KINDS[kind]
    if derives_from("keepstep.patching.patches.StandIn."):
        return STAND_INS
    if derives_from("builtins.memoryview.", "mmap.mmap."):
        return _MAPPINGS
    if is_autograd_node(cls):
        return KINDS["accumulator"]
    if derives_from(*_VALUES):
        return KINDS["value"]
    if derives_from(*_IMMUTABLE):
        return _FROZEN
    if derives_from(*_MOSTLY_CONSTANT):
        return _SEALED
    if derives_from(*_PICKLED) or "ReduceOp" in names[0]:
        return KINDS["reduced"]
    if derives_from(*_PROCESS_LOCAL) and not derives_from(*_SCRIPT_STATE):
        return KINDS["local"]
    if derives_from(*_IN_ANOTHER_PROCESS):
        return _ELSEWHERE
    return KINDS["reduced"] if layout_of(cls) is None else _BOX


def kind_for(obj: object) -> ObjectKind:
    """Return the kind of `obj`."""
    cls: Any = type(obj)
    rule = rule_for(cls)
    return KINDS["rule"] if rule is not None and rule.applies(obj) else kind_of(cls)


def reduce_record(obj: Any) -> Any:
    """Tell `pickle` how to serialize a part of a pool's item. Only data qualifies, and none of its code runs.

    Raises:
        UnpoolableError: If `obj` must be tracked on its own.
    """
    cls: Any = type(obj)
    kind = kind_for(obj)
    if kind is _BOX and has_hidden_items(cls):
        return NotImplemented
    if kind is _BOX and not hasattr(cls, "_call_impl"):  # a module's tensors change
        layout = layout_of(cls)
        assert layout is not None
        maxlen = None if layout.is_set else layout.shape(obj)
        return rebuild, (cls, layout.head(obj), layout.items(obj), maxlen)
    if kind is KINDS["tensor"] and cls is sys.modules["torch"].Tensor:
        is_data = obj.is_cpu and not obj.requires_grad and not obj.is_sparse
        if is_data and obj.nbytes <= _MAX_POOLED_TENSOR_BYTES:
            return tensors.from_bytes, (str(obj.dtype), tuple(obj.shape), tensors.to_bytes(obj))
    elif (
        kind in (KINDS["class"], KINDS["function"], KINDS["value"], KINDS["array"], _MEMBERS)
        or cls is types.BuiltinFunctionType
        or f"{type_name(cls)}.".startswith(("PIL.", "array."))
    ):
        return NotImplemented
    raise UnpoolableError
