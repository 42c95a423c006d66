"""Kinds for modules and classes. Those of libraries are only named; the variables of the user's are captured."""

from __future__ import annotations

import ctypes
import enum
import gc
import re
import sys
from collections import namedtuple
from collections.abc import Sequence
from types import FunctionType, GetSetDescriptorType, MemberDescriptorType, ModuleType
from typing import Any

from keepstep.transparent.cpython import EMPTY
from keepstep.transparent.snapshot.images.nodes import HeapNode
from keepstep.transparent.snapshot.kinds.base import (
    UNREAD,
    CaptureContext,
    Description,
    ObjectKind,
    RestoreContext,
    Validity,
    by_name,
    process_local,
)
from keepstep.transparent.snapshot.modules import (
    class_location,
    find,
    find_class,
    is_defined_in_c,
    load,
    module_of,
    namespace_of,
)

_CLASS = "class "
# The interpreter's own names, and the globals that torch.compile adds to the modules of compiled functions.
_FOREIGN_NAME = re.compile(
    r"__\w+__$|_abc_impl$|__(compiled_fn|resume_at|import_|builtins_dict|gen_rand|_)|.*_\d{9,}_c\d+"
)
_CTYPES_FIELD = type(vars(type("_Sample", (ctypes.Structure,), {"_fields_": [("x", ctypes.c_int)]}))["x"])
_DESCRIPTORS = (
    staticmethod,
    classmethod,
    property,
    GetSetDescriptorType,
    MemberDescriptorType,
    _CTYPES_FIELD,
    type(namedtuple("_Sample", "field").field),  # type: ignore[attr-defined]
)


def _module_variables(namespace: dict[str, Any]) -> dict[str, Any]:
    """Return the globals apart from submodules, which belong to the import system."""
    prefix = f"{namespace.get('__name__')}."
    return {
        name: value
        for name, value in list(namespace.items())
        if type(name) is str
        and not (name[:1] == "_" and _FOREIGN_NAME.match(name))
        and not (type(value) is ModuleType and sys.modules.get(prefix + name) is value)
    }


def _class_variables(namespace: Any) -> dict[str, Any]:
    return {
        name: value
        for name, value in list(namespace.items())
        if type(value) not in _DESCRIPTORS
        and name != "__annotate_func__"  # its closure must keep the real dict of the class
        and not (name == "_fields_" and _CTYPES_FIELD in map(type, namespace.values()))  # it cannot change
        and (not _FOREIGN_NAME.match(name) or (type(value) is FunctionType and module_of(value.__globals__)))
    }


def _class_descriptors(namespace: Any) -> dict[str, Any]:
    """Return the properties, static methods and class methods, whose functions may have state like any other."""
    return {
        name: value
        for name, value in list(namespace.items())
        if type(value) in (property, staticmethod, classmethod) and not _FOREIGN_NAME.match(name)
    }


def describe_namespace(namespace: dict[Any, Any], capture: CaptureContext) -> Description | None:
    """Describe a dict if it holds the variables of a module or of one of the user's classes."""
    validity, held = Validity.REFERENTS, None
    if namespace is capture.script_globals:
        name, variables, validity = "__main__", capture.unread(_module_variables(namespace)), Validity.CAPTURE
    elif id(namespace) in capture.class_dicts:
        name, variables = _CLASS + capture.class_dicts[id(namespace)], _class_variables(namespace)
        held = _class_descriptors(namespace)
    elif "__spec__" not in namespace or (module := module_of(namespace)) is None:
        return None
    elif capture.is_users(namespace):
        name, variables = module, _module_variables(namespace)
    else:
        return Description("named", f"globals of {module}", (module, None), validity=Validity.PINNED)
    return Description("variables", name, tuple(variables), list(variables.values()), validity, held=held)


class Variables(ObjectKind):
    """The variables of a module, which are restored in place, or of a class, which `Classes` takes from a dict."""

    def describe(self, obj: Any, capture: CaptureContext) -> Description:
        """Describe the dict of a ctypes class, which has a type of its own before Python 3.13."""
        return describe_namespace(obj, capture) or process_local(obj)

    def needs(self, node: HeapNode) -> Sequence[Any]:
        return ()

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> dict[str, Any]:
        return {} if node.name.startswith(_CLASS) else restore.globals_of(node.name)

    def fill(self, obj: dict[str, Any], node: HeapNode, restore: RestoreContext) -> None:
        for name in _module_variables(obj).keys() - set(node.meta):
            del obj[name]
        for name, child in (node.held or {}).items():
            if (value := restore.value(child)) is not UNREAD:
                obj[sys.intern(name)] = value
        for name, value in zip(node.meta, restore.values(node.children), strict=True):
            if value is UNREAD:
                obj.setdefault(name, None)  # `del` needs it
            elif obj.get(name, EMPTY) is not value:
                obj[sys.intern(name)] = value


class Named(ObjectKind):
    """A module, or anything else that can be imported. A qualified name of None means the module's globals."""

    def describe(self, obj: Any, capture: CaptureContext) -> Description:
        name = module_of(namespace_of(obj))
        if name is not None:
            return by_name(name, "")
        name = namespace_of(obj).get("__name__", "")
        if name in sys.modules and "__spec__" in namespace_of(obj) and type(obj) is not ModuleType:
            return by_name(name, "")  # a lazy module that another has replaced
        parent, _, attribute = name.rpartition(".")
        return by_name(parent, attribute) if find(parent, attribute) is obj else process_local(obj, name)

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> Any:
        module, qualname = node.meta
        return restore.globals_of(module) if qualname is None else load(module, qualname)


class StandIns(ObjectKind):
    """The sandbox's replacement for a built-in function or class. It is recorded under the original's name."""

    def describe(self, obj: Any, capture: CaptureContext) -> Description:
        module, qualname = obj.__module__, obj.__qualname__
        if obj == find(module, qualname):
            return by_name(module, qualname)
        if isinstance(original := obj.__wrapped__, type):
            return Classes().describe(original, capture)
        return process_local(original, original.__name__)


class Classes(ObjectKind):
    """A class. It is never built, so a replacement must have run its definition."""

    always_matched = True

    def describe(self, obj: Any, capture: CaptureContext) -> Description:
        module, qualname = class_location(obj)
        name, found = f"{module}.{qualname}", find(module, qualname) is obj
        if module not in sys.modules:  # a package may import the module that a class names only on demand
            found = find(module.partition(".")[0], qualname) is obj
        is_users = capture.is_users(namespace_of(sys.modules.get(module)))
        if found and not is_users:
            return by_name(module, qualname)
        children, held = [], None
        if is_users and issubclass(obj, enum.Enum):
            held = dict(obj.__members__)
        elif is_users:
            children = gc.get_referents(namespace_of(obj))  # the dict behind the read-only view
            capture.class_dicts[id(children[0])] = name
        native = module == "__main__" or not (found or is_defined_in_c(obj))
        return Description(
            "class", name, (module, qualname), children, Validity.PINNED, native=native, held=held
        )

    def needs(self, node: HeapNode) -> Sequence[Any]:
        return ()

    def why_not_buildable(self, node: HeapNode) -> str | None:
        module, qualname = node.meta
        importable = module not in sys.modules and "<locals>" not in qualname
        return (
            None
            if importable or find_class(module, qualname) is not None
            else f"class {node.name} is not yet defined"
        )

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> Any:
        if existing is not None:
            return existing
        return find_class(*node.meta) or load(*node.meta)

    def fill(self, obj: Any, node: HeapNode, restore: RestoreContext) -> None:
        for variables in restore.values(node.children):
            own = namespace_of(obj)
            # The metaclasses of ctypes reject the methods of `type`.
            metaclass: Any = type(obj) if issubclass(obj, ctypes.Structure | ctypes.Union) else type
            for name in _class_variables(own).keys() - variables.keys():
                metaclass.__delattr__(obj, name)
            for name, value in variables.items():
                if own.get(name, EMPTY) is not value:
                    metaclass.__setattr__(obj, name, value)
