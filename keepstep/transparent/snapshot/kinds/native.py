"""Kinds for objects with state that only C code can see.

In order of preference, such an object has a rule, supports pickling, or is known to belong to the process. Any
other is a problem: nothing tells whether its state matters.
"""

from __future__ import annotations

import copyreg
import ctypes
import enum
import functools
import gc
import itertools
import operator
import pkgutil
import random
import re
import warnings
import weakref
from collections.abc import Callable, Sequence
from types import (
    BuiltinFunctionType,
    ClassMethodDescriptorType,
    FunctionType,
    GetSetDescriptorType,
    MappingProxyType,
    MethodDescriptorType,
    ModuleType,
    WrapperDescriptorType,
)
from typing import Any

from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot.declared_types import Treatment, treatment_of, why_own_may_differ
from keepstep.transparent.snapshot.images.fields import (
    ImportLocation,
    ProblemMeta,
    ReducedChildren,
    RuleChildren,
    StoredMeta,
    WeakChildren,
)
from keepstep.transparent.snapshot.images.nodes import HeapNode, is_inline
from keepstep.transparent.snapshot.kinds.base import (
    CaptureContext,
    Description,
    ObjectKind,
    RestoreContext,
    Validity,
    by_name,
    process_local,
    reduced,
)
from keepstep.transparent.snapshot.kinds.containers import describe_single
from keepstep.transparent.snapshot.kinds.owning_globals import owning_global_of
from keepstep.transparent.snapshot.kinds.pickling_checks import (
    describe_singleton,
    is_borrowed,
    is_pickled_from,
    why_pickle_copies_parts,
    why_pickle_is_partial,
)
from keepstep.transparent.snapshot.kinds.referents import plain_fields, script_parts
from keepstep.transparent.snapshot.large_data.pools import Content, dumps, loads
from keepstep.transparent.snapshot.modules import (
    class_location,
    find,
    is_user_class,
    load,
    namespace_of,
    per_class,
    type_name,
)
from keepstep.transparent.snapshot.rules import KeepOwn, SnapshotRule, UncopyableError, rule_for

_MAX_REDUCED_BYTES = 64 << 10
_IGNORE_DEPRECATION = ("ignore", None, DeprecationWarning, None, 0)
# `__setstate__` of these modules' types works on an object that is in use, and may be called again.
_SETTABLE = ("builtins.", "itertools.", "functools.", "_io.", "array.", "numpy.random.")
# These types are built from one of their attributes.
_BY_ATTRIBUTE = {"_struct.Struct": "format", "torch.finfo": "dtype", "torch.iinfo": "dtype"}
_CALLBACK = vars(weakref.ref)["__callback__"]
_DESCRIPTORS = (property, staticmethod, classmethod)
# The replacement's own object of these types is reused if it was built from the same arguments.
_REUSABLE = ("functools.", "_io.", "numpy.random.", *map(type_name, _DESCRIPTORS))
# These have no state but their C fields and their children.
_SELF_CONTAINED = (
    "numpy.random._mt19937.MT19937",
    "numpy.random._pcg64.PCG64",
    "numpy.random.bit_generator.SeedSequence",
)
# Like iterators, these are never pickled whole, because their parts are the script's own objects.
_HOLDERS = (functools.partial, BaseException)
# The `meta` of a node whose state comes with the function that sets it.
_WITH_SETTER = "setter"
_ANNOTATIONS = ("typing.", "types.", "annotationlib.")
_UNREADABLE_FIX = "Keep it in a function that does not span optimizer.step(), or delete it before training."
_REDUCER_FIX = "If it has methods that save and load its whole state, register them with copyreg.pickle()."


def _dict_view(mapping: dict[Any, Any], name: str) -> Any:
    return getattr(mapping, name)()


def _exception(cls: Any, *args: object) -> Any:
    return cls.__new__(cls, *args)


def _class_variable(cls: type, name: str) -> Any:
    return namespace_of(cls)[name]


def _match(pattern: Any, text: Any, start: int, end: int, spans: Any) -> Any:
    anchored = (method(text, start, end) for method in (pattern.match, pattern.fullmatch))
    matches = itertools.chain(anchored, pattern.finditer(text, start, end))
    return next(match for match in matches if match is not None and match.regs == spans)


def _pairwise(source: Any, last: Any) -> Any:
    pairs: Any = itertools.pairwise(())
    cpython.write_pairwise(pairs, source, last)
    return pairs


def _call(function: Any, keywords: Any, *arguments: object) -> Any:
    return function(*arguments, **dict(keywords))


def _read_only(mapping: Any) -> Any:
    return MappingProxyType(mapping)


def _bind(owner: Any, name: str) -> Any:
    """Return a method that is defined in C, even if the instance or a subclass has replaced it."""
    for base in type(owner).__mro__:
        method = namespace_of(base).get(name)
        if type(method) in (MethodDescriptorType, WrapperDescriptorType):
            # Without the type, CPython 3.11 crashes on a method that takes its defining class.
            return method.__get__(owner, type(owner))
    return getattr(owner, name)


@per_class
def _is_pybind_enum(cls: type) -> bool:
    return type(cls).__name__ == "pybind11_type" and "__members__" in dir(cls)


def _reduce(obj: Any) -> Any:
    """Return what `pickle` would build `obj` from. A few types that it rejects are no harder than others."""
    cls: Any = type(obj)
    if cls is MappingProxyType:
        return _read_only, tuple(gc.get_referents(obj))
    if cls in (staticmethod, classmethod):
        return cls, (obj.__func__,)
    if cls is re.Match:
        return _match, (obj.re, obj.string, obj.pos, obj.endpos, obj.regs)
    if cls is itertools.pairwise:
        return _pairwise, cpython.read_pairwise(obj)
    if cls is super:
        return cls, (obj.__thisclass__, obj.__self__)
    if cls in (GetSetDescriptorType, ClassMethodDescriptorType, MethodDescriptorType, WrapperDescriptorType):
        return _class_variable, (obj.__objclass__, obj.__name__)
    if cls is property:
        return cls, (obj.fget, obj.fset, obj.fdel, obj.__doc__)
    if cls.__name__.endswith(("dict_keys", "dict_values", "dict_items")) and cls.__module__ == "builtins":
        return _dict_view, (gc.get_referents(obj)[0], cls.__name__.rpartition("_")[2])
    if (name := type_name(cls)) in _BY_ATTRIBUTE:
        value = getattr(obj, _BY_ATTRIBUTE[name])
        return cls, (find("torch", value) if name.startswith("torch.") else value,)
    if _is_pybind_enum(cls):  # native code returns copies of the members
        is_member = getattr(cls, obj.name, None) is obj
        return (getattr, (cls, obj.name)) if is_member else (cls, (int(obj),))
    if cls.__reduce__ is BaseException.__reduce__ and type(cls.__init__) is FunctionType:
        return _exception, (cls, *obj.args), namespace_of(obj) or None  # `args` need not fit its constructor
    if cls in copyreg.dispatch_table:
        return copyreg.dispatch_table[cls](obj)
    if issubclass(cls, cpython.UNPICKLABLE_ITERTOOLS):
        return cpython.build_itertool, (cls, *cpython.read_itertool(obj))
    if cls.__module__ != "itertools":
        return cls.__reduce_ex__(obj, 4)
    function, arguments, *state = _quietly(obj.__reduce__)
    if cls is itertools.zip_longest:  # an exhausted input is given as (), and restored as an iterator
        arguments = tuple(iter(source) if type(source) is tuple else source for source in arguments)
    return function, arguments, *state


def _quietly(function: Any, *arguments: object) -> Any:
    """Call `function` without the warning that copying itertools objects gives in Python 3.12 and 3.13.

    `catch_warnings` would make the script repeat the warnings that it has already shown.
    """
    filters: Any = warnings.filters
    filters.insert(0, _IGNORE_DEPRECATION)
    try:
        return function(*arguments)
    finally:
        filters.remove(_IGNORE_DEPRECATION)


def _padded(parts: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return all six parts of a result of `__reduce__`, of which the last four are optional."""
    return (*parts, None, None, None, None)[:6]


def _is_bulky(value: object, depth: int = 0) -> bool:
    if type(value) in (str, bytes):
        return len(value) > _MAX_REDUCED_BYTES  # type: ignore[arg-type]
    return type(value) is tuple and depth < 3 and any(_is_bulky(item, depth + 1) for item in value[:16])


def serializes_part(owner: Any, part: object) -> bool:
    """Return whether `owner` is a library's thin wrapper around the native `part`, and pickles that as bytes."""
    attributes = list(namespace_of(owner).values())
    if is_user_class(type(owner)) or [id(value) for value in attributes if not is_inline(value)] != [
        id(part)
    ]:
        return False
    others = {name: value for name, value in namespace_of(owner).items() if value is not part}
    if is_pickled_from(type(owner), others):
        return False
    try:
        arguments, state = _padded(_reduce(owner))[1:3]
    except Exception:  # the part stays a problem
        return False
    stored = [*arguments, state, *(gc.get_referents(state) if type(state) in (tuple, dict) else ())]
    return any(type(value) is bytes and id(value) not in map(id, attributes) for value in stored)


def _kept_unread(obj: object, error: Exception) -> Description:
    """Describe an object in whose place a replacement keeps its own, although that may differ."""
    return process_local(obj)._replace(
        omission=f"this {type_name(type(obj))} cannot be read ({type(error).__name__})"
    )


def _kept_callable(obj: object, detail: str = "") -> Description:
    """Describe a native function that a replacement builds itself. The script's code in it is restored in place."""
    return process_local(obj, detail)._replace(children=script_parts(gc.get_referents(obj), {id(obj)}))


def _importable(obj: Any, name: str | None = None) -> Description | None:
    """Describe a function or constant of an extension module by its name, if that leads to it."""
    cls = type(obj)
    names: list[object] = [name, name.rpartition(".")[2]] if name else []
    modules = [class_location(cls)[0], class_location(cls)[0].partition(".")[0]]
    if callable(obj) and "__getattr__" not in dir(cls):
        names += [getattr(obj, attribute, None) for attribute in ("__qualname__", "__name__")]
        owner = getattr(obj, "__self__", None)
        modules.insert(0, owner.__name__ if type(owner) is ModuleType else "")
        modules.insert(0, getattr(obj, "__module__", ""))
    elif type_name(cls) == "builtins.sentinel":  # such as `dataclasses.MISSING` from Python 3.15 on
        modules.insert(0, obj.__module__)
    for module in modules:
        for candidate in names:
            if type(candidate) is str and candidate and find(module, candidate) is obj:
                return by_name(module, candidate)
    return None


class Reduced(ObjectKind):
    """An object that `pickle` could copy. Its parts are captured like any other objects."""

    makes_children = True

    def watches(self, obj: Any, capture: CaptureContext) -> bool:
        return type(obj) in _DESCRIPTORS

    def stamps(self, objects: list[Any], capture: CaptureContext) -> list[Any] | None:
        """Stamp NumPy's generators, which take a dozen nodes each. Every script and every environment has one."""
        if not capture.with_storages:  # a restore may write to the children that a stamp would keep
            return None
        name = type_name(type(objects[0]))
        if name in _SELF_CONTAINED:
            return list(map(cpython.native_fields, objects))
        if name not in ("numpy.random.mtrand.RandomState", "numpy.random._generator.Generator"):
            return None
        inner = [self.stamps([state._bit_generator], capture) for state in objects]
        return None if None in inner else list(zip(map(cpython.native_fields, objects), inner, strict=True))

    def describe(self, obj: Any, capture: CaptureContext) -> Description:
        name = type_name(type(obj))
        if type(obj) in _DESCRIPTORS:
            return reduced(name, type(obj), *_reduce(obj)[1])._replace(validity=Validity.REFERENTS)
        capture.memory.pickled.append(obj)
        if capture.bulk.holds(obj) or id(obj) in capture.bulk.exact:
            return _sealed(obj, capture)
        owning_global = owning_global_of(obj)
        if owning_global is not None and not name.startswith(_SETTABLE):
            is_watched = not capture.isolated and not _is_pybind_enum(type(obj))
            return describe_singleton(obj, owning_global) if is_watched else by_name(*owning_global)
        if _is_pybind_enum(type(obj)):
            function, arguments = _reduce(obj)
            validity = Validity.CAPTURE if is_borrowed(obj) else Validity.PINNED
            return reduced(name, function, *arguments)._replace(validity=validity)
        if callable(obj) and (named := _importable(obj)) is not None and not name.startswith("functools."):
            return named
        try:
            parts = _reduce(obj)
        except Exception as error:
            if callable(obj) and name.startswith("builtins."):
                # A function of an extension module has a name. Any other callable may have state.
                return (
                    _kept_callable(obj, obj.__name__)
                    if hasattr(obj, "__name__")
                    else _kept_unread(obj, error)
                )
            raise UncopyableError(
                f"the state of this {name} cannot be read ({error})", f"{_UNREADABLE_FIX} {_REDUCER_FIX}"
            ) from None
        if type(parts) is str:
            return _importable(obj, parts) or _kept_callable(obj, parts)
        return self._describe_parts(obj, parts, capture)._replace(owning_global=owning_global)

    @staticmethod
    def _describe_parts(obj: Any, parts: tuple[Any, ...], capture: CaptureContext) -> Description:
        name = type_name(type(obj))
        function, arguments, state, items, pairs, setter = _padded(parts)
        if function is getattr and type(arguments[0]).__name__.startswith(("PyCapsule", "pybind11_detail")):
            return process_local(obj, arguments[1])  # a function of a pybind11 module
        if function is getattr and name.startswith("builtins."):
            function = _bind
        if type(function) is functools.partial:  # it would still be empty when it is called
            arguments = (function.func, tuple(function.keywords.items()), *function.args, *arguments)
            function = _call
        is_holder = hasattr(type(obj), "__next__") or issubclass(type(obj), _HOLDERS)
        if (_is_bulky(arguments) or _is_bulky(state)) and not is_holder:
            return _sealed(obj, capture)
        if function is iter:  # an iterator over a dict or set becomes one over a list of the remaining items
            name, state = "iterator", state or None
        elif name == "itertools.islice" and len(arguments) == 2:  # it is exhausted, and its copy has four
            arguments = (*arguments, 0, 1)
        elif issubclass(type(obj), BaseException) and type(state) is dict:
            state = state or None  # an empty dict only exists once a capture has asked for it
        meta = None
        if setter is not None and state is not None:
            meta = _WITH_SETTER
            state = (setter, state)
        rest = [state, None if items is None else list(items), None if pairs is None else list(pairs)]
        return Description(
            "reduced", name, meta, [*rest, function, *arguments], omission=why_pickle_is_partial(obj)
        )

    def needs(self, node: HeapNode) -> Sequence[Any]:
        children = ReducedChildren.of(node)
        return [children.function, *children.arguments]

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> Any:
        children = ReducedChildren.of(node)
        function = restore.value(children.function)
        arguments = restore.values(children.arguments)
        if (
            existing is not None
            and node.name.startswith(_REUSABLE)
            and _same_values(_reduce(existing)[1], arguments)
        ):
            return existing
        return function(*arguments)

    def fill(self, obj: Any, node: HeapNode, restore: RestoreContext) -> None:
        if not _is_settable(node) and restore.is_first_fill:
            self._set_state(obj, node, restore)

    def finish(self, obj: Any, node: HeapNode, restore: RestoreContext) -> Callable[[], None] | None:
        if node.name.startswith("numpy.random."):
            return lambda: self._set_state(obj, node, restore)
        if _is_settable(node):
            self._set_state(obj, node, restore)
        return None

    @staticmethod
    def _set_state(obj: Any, node: HeapNode, restore: RestoreContext) -> None:
        children = ReducedChildren.of(node)
        state = restore.value(children.state)
        items = restore.value(children.items)
        pairs = restore.value(children.pairs)
        if node.meta == _WITH_SETTER:
            setter, state = state
            setter(obj, state)
        elif state is not None and hasattr(type(obj), "__setstate__"):
            _quietly(obj.__setstate__, state)
        elif state is not None:
            attributes, slots = state if type(state) is tuple else (state, None)
            namespace_of(obj).update(attributes or {})
            for name, value in (slots or {}).items():
                setattr(obj, name, value)
        for item in items or ():
            obj.append(item)
        for key, value in pairs or ():
            obj[key] = value


def _sealed(obj: object, capture: CaptureContext) -> Description:
    omission = why_pickle_is_partial(obj) or why_pickle_copies_parts(obj)
    return describe_single(obj, Content.SEALED, capture)._replace(omission=omission)


def _is_settable(node: HeapNode) -> bool:
    return node.name == "iterator" or node.name.startswith(_SETTABLE)


def _same_values(ours: Sequence[Any], theirs: Sequence[Any]) -> bool:
    return len(ours) == len(theirs) and all(
        a is b or (is_inline(a) and is_inline(b) and a == b) for a, b in zip(ours, theirs, strict=True)
    )


class PickledValues(ObjectKind):
    """A small immutable object, such as a dtype or a path. It is stored as its pickle."""

    def describe(self, obj: Any, capture: CaptureContext) -> Description:
        try:
            return Description("value", type_name(type(obj)), dumps(obj), validity=Validity.PINNED)
        except Exception as error:
            # The value is constant, but the script may have assigned another one since its setup.
            is_annotation = any(type_name(base).startswith(_ANNOTATIONS) for base in type(obj).__mro__)
            return process_local(obj) if is_annotation else _kept_unread(obj, error)

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> Any:
        value = loads(node.meta)
        if node.name.startswith("numpy.") and type_name(type(value)) != node.name:
            # NumPy pickles `longlong` and its dtype as the other integer type of that size.
            module, _, name = node.name.rpartition(".")
            return load(module, name)() if module == "numpy.dtypes" else load(module, name)(value)
        return value


class Pickled(ObjectKind):
    """An object that may be large and is only handled whole, such as an Arrow table or the data of a DataFrame."""

    def __init__(self, content: Content) -> None:
        self._content = content

    def describe(self, obj: Any, capture: CaptureContext) -> Description:
        return describe_single(obj, self._content, capture)


def _may_change(value: Any) -> bool:
    cls: Any = type(value)
    if issubclass(cls, tuple):
        return any(map(_may_change, value))
    if is_inline(value) or issubclass(cls, (type, enum.Enum)) or treatment_of(cls) is Treatment.VALUE:
        return False
    return cls.__hash__ is None or cls.__hash__ is object.__hash__ or bool(cls.__dictoffset__)


class Members(ObjectKind):
    """A member of an enumeration."""

    def describe(self, obj: enum.Enum, capture: CaptureContext) -> Description:
        cls, name = type(obj), namespace_of(obj).get("_name_")
        parts = [getattr, cls, name] if name in cls.__members__ else [cls, namespace_of(obj)["_value_"]]
        value = namespace_of(obj)["_value_"]
        held = {"_value_": value} if is_user_class(cls) and _may_change(value) else None
        validity = Validity.CAPTURE if held else Validity.PINNED
        return reduced(type_name(cls), *parts)._replace(validity=validity, held=held)


def _operator_path(obj: Any) -> str | None:
    """Return where a PyTorch operator is registered. In a set, as for selective checkpointing, it has no other path."""
    bases = set(map(type_name, type(obj).__mro__))
    if "torch._ops.HigherOrderOperator" in bases:
        path = f"torch:ops.higher_order.{obj.name()}"
    elif bases & {"torch._ops.OpOverload", "torch._ops.OpOverloadPacket"}:
        path = f"torch:ops.{obj}"
    else:
        return None
    try:
        return path if pkgutil.resolve_name(path) is obj else None
    except (AttributeError, ValueError):
        return None


class Locals(ObjectKind):
    """An object that belongs to the process, such as a process group."""

    always_matched = True

    def stamps(self, objects: list[Any], capture: CaptureContext) -> list[Any] | None:
        stamps = list(map(plain_fields, objects))
        return None if None in stamps else stamps

    def describe(self, obj: Any, capture: CaptureContext) -> Description:
        if (owning_global := owning_global_of(obj)) is not None:
            return by_name(*owning_global)
        if (path := _operator_path(obj)) is not None:
            return reduced(type_name(type(obj)), pkgutil.resolve_name, path)._replace(
                validity=Validity.PINNED
            )
        if issubclass(type(obj), ctypes._CFuncPtr):  # type: ignore[attr-defined]
            return _kept_callable(obj)
        return process_local(obj)._replace(omission=why_own_may_differ(obj))

    def needs(self, node: HeapNode) -> Sequence[Any]:
        return ()

    def why_not_buildable(self, node: HeapNode) -> str | None:
        if node.kind == "local" and _unpatched_function(node) is not None:
            return None
        return f"this process has no {node.name} here, and cannot build one"

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> Any:
        return _unpatched_function(node) if existing is None else existing


def _unpatched_function(node: HeapNode) -> Any:
    """Return the native function of a local node if its name leads to it in this process, or else None."""
    if type(node.meta) is not tuple:
        return None
    location = ImportLocation.of(node)
    found = find(location.module, location.qualname)
    is_it = type(found) is BuiltinFunctionType and (found.__module__, found.__name__) == location
    return found if is_it else None


class Problems(ObjectKind):
    """An object that cannot be captured."""

    def __init__(self, reason: str = "", fix: str = _UNREADABLE_FIX) -> None:
        self._reason, self._fix = reason, fix

    def describe(self, obj: Any, capture: CaptureContext) -> Description:
        raise UncopyableError(f"this {type_name(type(obj))} {self._reason}", self._fix)

    def why_not_buildable(self, node: HeapNode) -> str | None:
        return ProblemMeta.of(node).reason


class WeakReferences(ObjectKind):
    """A weak reference or proxy."""

    def stamps(self, objects: list[Any], capture: CaptureContext) -> list[Any] | None:
        """Stamp plain references, of which the handle of each hook has several."""
        if type(objects[0]) is not weakref.ref:
            return None
        targets = list(map(operator.call, objects))
        callbacks = list(map(_CALLBACK.__get__, objects))
        capture.held += targets, callbacks
        return list(zip(map(id, targets), map(id, callbacks), strict=True))

    def describe(self, obj: Any, capture: CaptureContext) -> Description:
        cls: Any = type(obj)
        is_proxy = cls in weakref.ProxyTypes
        callback = next(iter(gc.get_referents(obj)), None) if is_proxy else _CALLBACK.__get__(obj)
        subclass = [] if is_proxy or cls is weakref.ref else [cls]
        return Description(
            "weak", "proxy" if is_proxy else "ref", None, [cpython.referent(obj), callback, *subclass]
        )

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> Any:
        children = WeakChildren.of(node)
        target = restore.value(children.target)
        callback = restore.value(children.callback)
        if children.subclass is None:
            build = getattr(weakref, node.name)
        else:
            build = functools.partial(weakref.ref.__new__, restore.value(children.subclass))
        return build(set(), None) if target is None else build(target, callback)


class WithRule(ObjectKind):
    """An object that has a `SnapshotRule`."""

    always_matched = True
    makes_children = True

    def stamps(self, objects: list[Any], capture: CaptureContext) -> list[Any] | None:
        """Stamp Python's generators. Every script has one, whose state is slow to describe and seldom changes."""
        # A restore may write to the children that a stamp would keep.
        if type(objects[0]) is not random.Random or not capture.with_storages:
            return None
        attributes = list(map(vars, objects))
        if any(own.keys() != {"gauss_next"} for own in attributes):
            return None
        rows = zip(objects, attributes, strict=True)
        return [(cpython.native_fields(generator), id(own), own["gauss_next"]) for generator, own in rows]

    def describe(self, obj: Any, capture: CaptureContext) -> Description:
        rule = _rule(type(obj))
        if isinstance(rule, KeepOwn):
            return process_local(obj)
        cls = rule.recorded_type(obj)
        validity = Validity.LIFETIME if rule.constant else Validity.CAPTURE
        state = rule.capture(obj)
        if rule.has_memory:
            capture.memory.with_rule.append(obj)
        native = rule.needs_existing
        omission = rule.omission_reason(obj)
        return Description(
            "rule",
            type_name(cls),
            native,
            [cls, state],
            validity,
            owning_global_of(obj),
            native=native,
            omission=omission,
        )

    def why_not_buildable(self, node: HeapNode) -> str | None:
        return Locals().why_not_buildable(node) if node.meta else None

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> Any:
        children = RuleChildren.of(node)
        cls = restore.value(children.cls)
        state = restore.value(children.state)
        return _rule(cls).create(cls, state, existing)

    def finish(self, obj: Any, node: HeapNode, restore: RestoreContext) -> Callable[[], None] | None:
        children = RuleChildren.of(node)
        cls = restore.value(children.cls)
        state = restore.value(children.state)
        rule = _rule(cls)
        if rule.restores_last:
            return lambda: rule.restore(obj, state)
        rule.restore(obj, state)
        return None


def _rule(cls: type) -> SnapshotRule:
    rule = rule_for(cls)
    if rule is None:
        raise LookupError(f"no rule is registered for {type_name(cls)}")
    return rule


class Stored(ObjectKind):
    """An object that the `StorageStore` has named."""

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> Any:
        meta = StoredMeta.of(node)
        obj: Any = restore.storages.resolve(meta.name)
        if meta.requires_grad is not None and obj.requires_grad != meta.requires_grad:
            obj.requires_grad_(meta.requires_grad)
        return obj
