"""Checks a description against all that its object refers to, so that a rule or kind cannot miss state silently.

Each referent that the garbage collector reports is in the description, is added to it by name (`Node.held`), is
listed in `LEFT_OUT` with a reason, or is reported as an omission.
"""

from __future__ import annotations

import contextvars
import dis
import enum
import functools
import gc
import itertools
import mmap
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from types import (
    BuiltinFunctionType,
    CodeType,
    FunctionType,
    MemberDescriptorType,
    MethodDescriptorType,
    MethodType,
    ModuleType,
    WrapperDescriptorType,
)
from typing import Any

from keepstep.patching.builtin_functions import is_redirected
from keepstep.transparent.process import cpython
from keepstep.transparent.process.cpython import EMPTY
from keepstep.transparent.snapshot.images.fields import ATTRIBUTE_HOLDERS
from keepstep.transparent.snapshot.images.nodes import is_inline
from keepstep.transparent.snapshot.kinds.base import Description, HeldField, Validity
from keepstep.transparent.snapshot.kinds.kept_functions import write_kept
from keepstep.transparent.snapshot.kinds.namespaces import GLOBALS
from keepstep.transparent.snapshot.kinds.torch_fields import torch_fields
from keepstep.transparent.snapshot.layout import read_slot
from keepstep.transparent.snapshot.modules import (
    is_user_class,
    is_user_namespace,
    module_of,
    namespace_of,
    per_class,
    type_name,
)
from keepstep.transparent.snapshot.rules import base_with_rule, rule_for

#: In `LEFT_OUT`, this stands for everything that the description does not have.
REST = "*"
_OUTPUT = "it only decides what is printed, and where"
_CODEC = "it is built from the encoding, and its state is part of the read-ahead"
_ITEMS = "the description has its items"
_REBUILT = "its constructor builds it again"


def _names(module: str, names: str) -> list[str]:
    return [f"{module}.{name}" for name in names.split()]


#: What a snapshot leaves out, and why. The outer key is a base class of the object.
#: The inner key is the name of an attribute, or a base class of the referent.
LEFT_OUT: dict[str, dict[str, str]] = {
    "builtins.BaseException": {
        "builtins.traceback": "the frames that an exception has left are only printed"
    },
    "builtins.function": {"builtins.dict": "annotations; the globals are captured with their module"},
    "builtins.generator": dict.fromkeys(
        ("builtins.function", "builtins.frame", "builtins.dict"),
        "the description has its code, globals and variables",
    ),
    **{
        name: {"builtins.tuple": "it has returned this tuple, and keeps it only to reuse the memory"}
        for name in _names(
            "builtins", "enumerate zip dict_itemiterator dict_reverseitemiterator odict_iterator"
        )
        + _names("itertools", "zip_longest pairwise")
    },
    "builtins.memoryview": {"builtins.managedbuffer": "the description has the object that it views"},
    "operator.methodcaller": {"builtins.dict": "the description has the keywords"},
    "builtins.set_iterator": {"builtins.set": _ITEMS, "builtins.frozenset": _ITEMS},
    "_contextvars.Token": {"_contextvars.Context": "each variable is captured with its value"},
    "_csv.reader": {"_csv.Dialect": "the description has its fields", "builtins.list": "the row being read"},
    "_csv.writer": {"_csv.Dialect": "the description has its fields"},
    **{
        f"{module}.DecompressReader": {REST: "a restore decompresses the file up to its position again"}
        for module in ("_compression", "compression._common._streams")
    },
    "_ctypes._CData": dict.fromkeys(
        ("_wrapper", "builtins.memoryview", "builtins.dict", "_ctypes._CData"),
        "the description has the bytes, and the memory map has their owner",
    ),
    "concurrent.futures._base.Future": {"_done_callbacks": "a finished future has called them"},
    "keepstep.transparent.collectives.async_saves.save_queue.SaveFuture": dict.fromkeys(
        ("_condition", "_waiters", "_result", "_exception"), _REBUILT
    ),
    "_io.FileIO": {
        "name": "the description has the path",
        **dict.fromkeys(("write", "truncate"), "each process has its own hooks for the undo log"),
    },
    "_io.TextIOWrapper": {
        "mode": "the description has it",
        "_io.IncrementalNewlineDecoder": _CODEC,
        "codecs.IncrementalDecoder": _CODEC,
        "codecs.IncrementalEncoder": _CODEC,
        "_multibytecodec.MultibyteIncrementalDecoder": _CODEC,
        "_multibytecodec.MultibyteIncrementalEncoder": _CODEC,
        "_io.FileIO": "the buffer's description has it",
        "_io._BufferedIOBase": "a standard stream's belongs to the process, and a closed file has no state",
        "builtins.list": "text that waits for a flush",
    },
    "_io._BufferedIOBase": {"_io._RawIOBase": "a closed file has no state"},
    "_thread._local": {REST: "the values of other threads belong to those threads"},
    "_weakrefset.WeakSet": {
        "data": _ITEMS,
        **dict.fromkeys(("_remove", "_pending_removals", "_iterating"), _REBUILT),
    },
    **{
        f"weakref.Weak{part}Dictionary": {
            "data": _ITEMS,
            **dict.fromkeys(("_remove", "_pending_removals", "_iterating", "_dirty_len"), _REBUILT),
        }
        for part in ("Key", "Value")
    },
    "decimal.Context": {"abc.SignalDict": "the description has the traps and the flags"},
    "enum.Enum": dict.fromkeys(("_name_", "_value_", "_sort_order_", "_inverted_"), "it defines the member"),
    "functools._lru_cache_wrapper": {
        "cache_parameters": _REBUILT,
        "builtins.dict": _ITEMS,
        "functools._lru_list_elem": _ITEMS,
    },
    "logging.Logger": dict.fromkeys(("parent", "manager", "handlers", "filters", "_cache"), _OUTPUT),
    **{
        f"numpy.random.{name}": dict.fromkeys(
            ("_thread.RLock", "_thread.lock", "builtins.PyCapsule"), _REBUILT
        )
        for name in ("bit_generator.BitGenerator", "_generator.Generator", "mtrand.RandomState")
    },
    "threading.Condition": {
        "_waiters": "the threads that wait belong to the process",
        **dict.fromkeys(
            ("acquire", "release", "locked", "_release_save", "_acquire_restore", "_is_owned"), _REBUILT
        ),
    },
    "torch.Tensor": {
        "_spec": "the description has a distributed tensor's mesh and placements",
        "torch.autograd.graph.Node": "the description has the shape and the saved tensors of a pending graph",
    },
}

_MAX_COUNTED_REFERENTS = 32
_MAX_DEPTH = 4
# Pickling puts these around an object's parts, and `cpython.with_iterators` around the sequence of a loop.
_WRAPPERS: tuple[type, ...] = (tuple, list, dict, itertools.chain, type(iter(())), type(iter([])))
_CONSTANT_TYPES = (str, bytes, object, range, CodeType, MethodDescriptorType, WrapperDescriptorType)
# These descriptions have neither the object's attributes by themselves, nor a name that stands for all of it.
_PARTIAL_KINDS = frozenset({"accumulator", "array", "local", "reduced", "rule", "tensor", "value", "weak"})
_CHECKED_KINDS = frozenset({"accumulator", "array", "generator", "reduced", "rule", "tensor", "weak"})


def _optional(descriptor: Any) -> HeldField:
    """Return a field that a descriptor gives access to, and that is None by default."""
    return HeldField(
        lambda obj: EMPTY if (value := descriptor.__get__(obj)) is None else value,
        lambda obj, value: descriptor.__set__(obj, None if value is EMPTY else value),
    )


def _slot(descriptor: Any) -> HeldField:
    return HeldField(
        functools.partial(read_slot, descriptor),
        lambda obj, value: descriptor.__delete__(obj) if value is EMPTY else descriptor.__set__(obj, value),
    )


def _hidden_item(index: int) -> HeldField:
    return HeldField(
        lambda obj: cpython.read_tuple_item(obj, index),
        lambda obj, value: cpython.write_tuple_item(obj, index, value),
    )


def _without_overrides(function: Callable[..., Any]) -> Callable[..., Any]:
    """Keep a tensor subclass from seeing the calls of `function`."""
    disabled = sys.modules["torch"]._C.DisableTorchFunction

    def call(*arguments: object) -> Any:
        with disabled():
            return function(*arguments)

    return call


def _read_retained_gradient(tensor: Any) -> Any:
    # A subclass may compute `grad` from attributes that are not restored yet.
    return sys.modules["torch"].Tensor.grad.__get__(tensor) if tensor.retains_grad else EMPTY


def _write_retained_gradient(tensor: Any, gradient: Any) -> None:
    if gradient is not EMPTY:
        tensor.retain_grad()
        sys.modules["torch"].Tensor.grad.__set__(tensor, gradient)


_PROCESS_EVENTS = {f"{name}.synchronize.Event" for name in ("multiprocessing", "multiprocess", "billiard")}


def _read_event(event: Any) -> bool:
    return event._flag._semlock._get_value() > 0  # `is_set` would wait for a lock that other processes share


def _write_timer(timer: Any, is_finished: object) -> None:
    """Cancel the warm-up's timer if the lost rank's had fired or been cancelled."""
    if is_finished is True:
        timer.finished.set()
    elif not timer.is_alive():  # snapshots up to release 0.4.0 lack the field
        timer.finished.clear()


def has_hidden_items(cls: type) -> bool:
    """Return whether `cls` is a tuple that has more fields than items, like `os.stat_result`."""
    counts = namespace_of(cls)
    return cpython.is_struct_sequence(cls) and counts["n_fields"] > counts["n_sequence_fields"]


def _native_fields(base: type) -> dict[str, HeldField]:
    """Return the fields that a class defines in C, and that neither pickling nor a kind describes."""
    variables = namespace_of(base)
    if base is contextvars.ContextVar:
        return {"default": HeldField(cpython.read_context_default, cpython.write_context_default)}
    if base is contextvars.Token:
        return {"old_value": HeldField(cpython.read_token, cpython.write_token)}
    if base is mmap.mmap:
        return {"position": HeldField(lambda obj: EMPTY if obj.closed else obj.tell(), mmap.mmap.seek)}
    if base is BaseException:
        return {name: _optional(variables[name]) for name in ("__cause__", "__context__")}
    if base is AttributeError:
        return {name: _optional(variables[name]) for name in ("name", "obj")}
    if base is NameError:
        return {"name": _optional(variables["name"])}
    if type_name(base) == "torch._C.TensorBase":
        hooks: Any = _optional(variables["_post_accumulate_grad_hooks"])
        gradient: Any = (_read_retained_gradient, _write_retained_gradient)
        return {
            "_post_accumulate_grad_hooks": HeldField(*map(_without_overrides, hooks)),
            "grad": HeldField(*map(_without_overrides, gradient)),
        }
    if type_name(base) in _PROCESS_EVENTS:
        return {
            "is_set": HeldField(_read_event, lambda event, is_set: event.set() if is_set else event.clear())
        }
    if type_name(base) == "threading.Timer":
        return {"<finished>": HeldField(lambda timer: timer.finished.is_set() or EMPTY, _write_timer)}
    if has_hidden_items(base):
        hidden = range(variables["n_sequence_fields"], variables["n_fields"])
        return {f"<field {index}>": _hidden_item(index) for index in hidden}
    return torch_fields(base)


@per_class
def _assigned_names(cls: type) -> frozenset[str]:
    """Return the attributes that the methods of `cls` itself assign."""
    names: set[str] = set()
    pending: list[Any] = list(namespace_of(cls).values())
    while pending:
        part = pending.pop()
        if type(part) is FunctionType:
            pending += [part.__code__, getattr(part.__dict__.get("__wrapped__"), "__code__", None)]
        elif type(part) in (property, staticmethod, classmethod):
            pending += [inner for inner in gc.get_referents(part) if type(inner) is FunctionType]
        elif type(part) is functools.cached_property:
            names.add(str(part.attrname))
        elif type(part) is MemberDescriptorType:
            names.add(part.__name__)
        elif type(part) is CodeType:
            if dis.opmap["STORE_ATTR"] in part.co_code[::2]:  # disassembly is slow
                names.update(op.argval for op in dis.get_instructions(part) if op.opname == "STORE_ATTR")
            pending += [inner for inner in part.co_consts if type(inner) is CodeType]
    return frozenset(names)


def is_autograd_node(cls: type) -> bool:
    """Return whether the instances of `cls` are nodes of an autograd graph. Those in C have no common base."""
    return any(
        "next_functions" in (names := namespace_of(base)) and "_sequence_nr" in names for base in cls.__mro__
    )


@per_class
def _base_names(cls: type) -> frozenset[str]:
    names = {type_name(base) for base in cls.__mro__}
    return frozenset(names | {"torch.autograd.graph.Node"} if is_autograd_node(cls) else names)


@dataclass(frozen=True, slots=True)
class _Plan:
    """What to add to the descriptions of one kind, for the instances of one class.

    Attributes:
        fields: Slots and fields in C.
        has_attributes: Whether to look at the attribute dict.
        only: The attributes to take from it, or None for all that are not skipped.
        skipped: Attributes that are listed, or that belong to the class that the rule or kind was written for.
        left_out: The keys of the entries in `LEFT_OUT` that apply.
    """

    fields: dict[str, HeldField]
    has_attributes: bool
    only: frozenset[str] | None
    skipped: frozenset[str]
    left_out: frozenset[str]


def _assigns_own_attributes(bases: list[type]) -> bool:
    """Return whether other attributes than those that `bases` assign are the script's, as in `thread.stop = True`.

    Other libraries also assign the attributes of their process-local objects from outside the class.
    """
    return bases[0].__module__ in ("threading", "logging", "logging.handlers")


@functools.cache
def _plan(cls: Any, kind: str, rule: object) -> _Plan:
    left_out = frozenset(name for key in _base_names(cls) for name in LEFT_OUT.get(key, ()))
    if getattr(rule, "why_rest_is_left_out", None):
        left_out |= {REST}
    fields = {name: field for base in cls.__mro__ for name, field in _native_fields(base).items()}
    users = [base for base in cls.__mro__ if is_user_class(base)]
    if kind not in _PARTIAL_KINDS or (REST in left_out and not users):
        return _Plan(fields, False, None, left_out, left_out)
    # The constructors of tensors, arrays and weak references do not run, so all their attributes are needed.
    if kind in ("array", "tensor", "weak") and type_name(cls) != "numpy.memmap":
        owners = []
    elif rule is not None and kind in ("local", "rule"):
        owners = list((base_with_rule(cls) or object).__mro__)
    else:
        owners = [base for base in cls.__mro__ if base not in users]
    skipped = left_out.union(*map(_assigned_names, owners))
    only = None
    is_operator = any(base.__module__ == "torch._ops" for base in cls.__mro__)  # its attributes are caches
    if (
        (kind == "local" and not _assigns_own_attributes(owners))
        or is_operator
        or REST in left_out
        or (not users and (kind == "value" or issubclass(cls, enum.Enum)))
    ):
        only = frozenset().union(*map(_assigned_names, users)) - skipped
    for base in cls.__mro__:
        for name, slot in namespace_of(base).items() if "__slots__" in namespace_of(base) else ():
            if type(slot) is MemberDescriptorType and name not in skipped and (only is None or name in only):
                fields[name] = _slot(slot)
    return _Plan(fields, bool(cls.__dictoffset__) and only != frozenset(), only, skipped, left_out)


def _plan_for(obj: object, kind: str) -> _Plan:
    cls: Any = type(obj)
    return _plan(cls, kind, rule_for(cls) if kind in ("local", "rule") else None)


def _has_dict(description: Description, attributes: object) -> bool:
    """Return whether the description has the attribute dict itself."""
    for child in description.children[ATTRIBUTE_HOLDERS]:
        if child is attributes or (type(child) is tuple and any(part is attributes for part in child[:4])):
            return True
    return False


def _is_special(name: object) -> bool:
    return type(name) is not str or (name[:2] == "__" and name[-2:] == "__")


def with_held(obj: object, description: Description) -> Description:
    """Add the attributes, slots and known C fields of `obj` that its description lacks."""
    plan = _plan_for(obj, description.kind)
    if not (plan.fields or plan.has_attributes):
        return description
    held = {name: value for name, field in plan.fields.items() if (value := field.read(obj)) is not EMPTY}
    if plan.has_attributes and (own := cpython.instance_dict(obj)) and not _has_dict(description, own):
        for name, value in list(own.items()):
            if (
                name not in plan.skipped
                and not _is_special(name)
                and (plan.only is None or name in plan.only)
            ):
                held[name] = value
    validity = description.validity
    if validity in (Validity.PINNED, Validity.LIFETIME):
        validity = Validity.CAPTURE if held or plan.fields else Validity.ATTRIBUTES
    if not held and validity is description.validity:
        return description
    return description._replace(held=held | (description.held or {}), validity=validity)


def plain_fields(obj: object) -> tuple[Any, ...] | None:
    """Return all that `with_held` adds for a process-local object, if that is fields with plain values."""
    plan = _plan_for(obj, "local")
    if plan.has_attributes or not plan.fields:
        return None
    values = tuple(field.read(obj) for field in plan.fields.values())
    return (
        (*values, *map(type, values)) if all(value is EMPTY or is_inline(value) for value in values) else None
    )


def write_held(obj: object, kind: str, name: str, value: object) -> None:
    """The inverse of `with_held`, for one name. A `value` of EMPTY removes it."""
    if name == GLOBALS:  # they are restored in place
        return
    if type(obj) is FunctionType:
        write_kept(obj, name, value)
    elif (field := _plan_for(obj, kind).fields.get(name)) is not None:
        if field.read(obj) is not value:
            field.write(obj, value)
    elif value is EMPTY:
        if not issubclass(type(obj), enum.Enum) or name != "_value_":  # older checkpoints hold fewer values
            cpython.instance_dict(obj).pop(name, None)
    else:
        cpython.instance_dict(obj)[sys.intern(name)] = value


def _described(description: Description) -> set[int]:
    """Return the addresses of the description's children, and of the parts of those that a kind has packed."""
    found: set[int] = set()
    level = [*description.children, *(description.held or {}).values()]
    for _ in range(_MAX_DEPTH):
        found.update(map(id, level))
        level = gc.get_referents(*(part for part in level if type(part) in _WRAPPERS))
    return found | set(map(id, level))


def _has_no_state(obj: Any) -> bool:
    """Return whether `obj` is constant, or is captured with its module."""
    cls: Any = type(obj)
    if cls is FunctionType:
        return obj.__closure__ is None and not is_user_namespace(obj.__globals__)
    if cls is tuple:  # iterating would crash on the NULL that `zip_longest` keeps for an exhausted input
        return False
    if cls is dict:
        return "__name__" in obj and module_of(obj) is not None
    return cls in _CONSTANT_TYPES or issubclass(cls, (type, ModuleType)) or is_inline(obj)


def unaccounted(obj: object, description: Description) -> list[tuple[str, object]]:
    """Return the referents of `obj` that are neither described nor listed, each with its attribute's name or ""."""
    plan = _plan_for(obj, description.kind)
    if REST in plan.left_out:
        return []
    known, found = _described(description) | {id(obj)}, []
    attributes = namespace_of(obj) if not isinstance(obj, type) else {}
    pending: list[tuple[str, Any]] = []
    # Pickling answers for its class's attributes.
    if id(attributes) not in known and description.kind == "rule":
        pending += [
            (name, value)
            for name, value in list(attributes.items())
            if name not in plan.left_out and not _is_special(name)
        ]
    named = {id(attributes), *map(id, list(attributes.values())), *_listed_slots(obj, plan)}
    pending += [("", referent) for referent in gc.get_referents(obj) if id(referent) not in named]
    while pending:
        name, referent = pending.pop()
        if id(referent) in known or _has_no_state(referent):
            continue
        known.add(id(referent))
        if not _base_names(type(referent)).isdisjoint(plan.left_out):
            continue
        if is_redirected(referent):  # a module's function has no state
            continue
        if type(referent) in (tuple, frozenset, MethodType, BuiltinFunctionType):
            pending += [(name, part) for part in gc.get_referents(referent)]
        else:
            found.append((name, referent))
    return found


def _listed_slots(obj: object, plan: _Plan) -> Iterable[int]:
    for base in type(obj).__mro__:
        for name, slot in namespace_of(base).items() if "__slots__" in namespace_of(base) else ():
            if type(slot) is MemberDescriptorType and name in plan.skipped:
                yield id(read_slot(slot, obj))


def _is_scripts(obj: Any) -> bool:
    if type(obj) is FunctionType:
        return is_user_namespace(obj.__globals__)
    return is_user_class(type(obj)) or "torch.Tensor" in _base_names(type(obj))


def script_parts(level: list[Any], known: set[int]) -> list[Any]:
    """Return the nearest functions, instances and tensors of the script around `level`, except those in `known`."""
    for _ in range(_MAX_DEPTH):
        level = [part for part in level if id(part) not in known and not _has_no_state(part)]
        if found := list(filter(_is_scripts, level)):
            return found
        level = gc.get_referents(*level)
    return []


class ReferentCheck:
    """Runs `unaccounted` once for each combination of a class and the types of its instance's referents."""

    def __init__(self) -> None:
        self._passed: set[object] = set()

    def omission_reason(self, obj: object, description: Description) -> str | None:
        """Return what the description leaves out without a reason, or None."""
        if description.kind not in _CHECKED_KINDS or not (referents := gc.get_referents(obj)):
            return None
        # Python 3.12 keeps the frame of a generator that was closed before its start, although it can never run.
        if description.kind == "generator" and cpython.generator_is_finished(obj):
            return None
        if description.kind == "rule" and type(obj).__dictoffset__:
            referents += cpython.instance_dict(obj).values()
        types = frozenset(map(id, map(type, referents)))
        shape = (id(type(obj)), description.kind, types, min(len(referents), _MAX_COUNTED_REFERENTS))
        if shape in self._passed:
            return None
        found = unaccounted(obj, description)
        if found and description.kind == "reduced":
            # A type that says how to pickle itself builds its private parts again, but not the script's objects.
            known = _described(description) | {id(obj)}
            found = [(name, referent) for name, referent in found if script_parts([referent], known)]
        if not found:
            self._passed.add(shape)
            return None
        parts = [f"attribute {name}" if name else type_name(type(referent)) for name, referent in found]
        return f"this {description.name} is captured without its {' and '.join(sorted(set(parts)))}"
