"""Chooses the kind of an object from its type."""

from __future__ import annotations

import enum
import sys
import types
import weakref
from typing import Any

from keepstep.transparent.process.cpython import EMPTY
from keepstep.transparent.snapshot.declared_types import Treatment, declare_types, treatment_of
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
from keepstep.transparent.snapshot.kinds.owning_globals import owning_global_of
from keepstep.transparent.snapshot.kinds.referents import has_hidden_items, is_autograd_node
from keepstep.transparent.snapshot.large_data.blocks import HistoryBlock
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
    "block": containers.Blocks(),
    "box": _BOX,
    "cell": functions.Cells(),
    "class": namespaces.Classes(),
    "code": functions.Code(),
    "function": functions.Functions(),
    "generator": functions.Generators(),
    "history": _BOX,
    "large": _BOX,
    "local": native.Locals(),
    "marker": containers.Markers(),
    "method": functions.Methods(),
    "named": namespaces.Named(),
    "pool": containers.Pooled(),
    "problem": native.Problems(),
    "reduced": native.Reduced(),
    "rule": native.WithRule(),
    "scope": containers.Scopes(),
    "single": containers.Single(),
    "storage": tensors.Storages(),
    "stored": native.Stored(),
    "tensor": tensors.Tensors(),
    "value": native.PickledValues(),
    "variables": namespaces.Variables(),
    "weak": native.WeakReferences(),
}
_MEMBERS = native.Members()
_STRUCTURED_SCALARS = arrays.StructuredScalars()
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
    HistoryBlock: "block",
    ItemPool: "pool",
    Scope: "scope",
}


_BY_TREATMENT: dict[Treatment | None, ObjectKind] = {
    Treatment.VALUE: KINDS["value"],
    Treatment.IMMUTABLE: native.Pickled(Content.FROZEN),
    Treatment.MOSTLY_CONSTANT: native.Pickled(Content.SEALED),
    Treatment.PICKLED: KINDS["reduced"],
    Treatment.PICKLED_DATA: KINDS["reduced"],
    Treatment.PROCESS_LOCAL: KINDS["local"],
    Treatment.IN_ANOTHER_PROCESS: _ELSEWHERE,
}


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
        ("keepstep.patching.builtin_functions.", "reduced"),  # like any other built-in function
        ("builtins.StgDict.", "variables"),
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
    if derives_from("numpy.void."):
        return _STRUCTURED_SCALARS
    if is_autograd_node(cls):
        return KINDS["accumulator"]
    if "ReduceOp" in names[0]:
        return KINDS["reduced"]
    if (declared := _BY_TREATMENT.get(treatment_of(cls))) is not None:
        return declared
    return KINDS["reduced"] if layout_of(cls) is None else _BOX


def kind_for(obj: object) -> ObjectKind:
    """Return the kind of `obj`."""
    cls: Any = type(obj)
    rule = rule_for(cls)
    return KINDS["rule"] if rule is not None and rule.applies(obj) else kind_of(cls)


def fall_back_to_pickling(owner: object, part: object) -> bool:
    """Have the class of `owner` pickled from now on, if that serializes the unreadable `part`. Returns whether it does."""
    if kind_for(part) is not KINDS["reduced"] or not native.serializes_part(owner, part):
        return False
    if kind_for(owner) is _BOX:
        declare_types(Treatment.PICKLED, type_name(type(owner)))
        kind_of.cache_clear()  # type: ignore[attr-defined]
    return kind_for(owner) is KINDS["reduced"]


def reduce_entry(obj: Any) -> Any:
    """Like `reduce_record`, for a history's block, which would copy a singleton and delay a finalizer."""
    if owning_global_of(obj) is not None or hasattr(type(obj), "__del__"):
        raise UnpoolableError
    return reduce_record(obj)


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
        kind
        in (KINDS["class"], KINDS["function"], KINDS["value"], KINDS["array"], _STRUCTURED_SCALARS, _MEMBERS)
        or issubclass(cls, types.BuiltinFunctionType)
        or treatment_of(cls) is Treatment.PICKLED_DATA
        or type_name(cls).startswith("array.")
    ):
        return NotImplemented
    raise UnpoolableError
