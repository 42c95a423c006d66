"""Kinds for modules and classes. Those of libraries are only named; the variables of the user's are captured."""

from __future__ import annotations

import abc
import ctypes
import enum
import gc
import os
import sys
from collections.abc import Sequence
from types import BuiltinFunctionType, ModuleType
from typing import Any

from keepstep.transparent.process.cpython import EMPTY
from keepstep.transparent.snapshot.images.fields import ImportLocation, variable_names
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
from keepstep.transparent.snapshot.kinds.selected_variables import (
    class_data,
    class_descriptors,
    class_variables,
    is_loaded_file,
    is_made_by_hand,
    methods_of,
    module_variables,
    special_class_variables,
    special_variables,
    without_wrappers,
)
from keepstep.transparent.snapshot.layout import layout_of
from keepstep.transparent.snapshot.modules import (
    class_location,
    find,
    find_class,
    is_defined_in_c,
    load,
    loaded_files,
    module_of,
    namespace_of,
)

#: In `HeapNode.held`: the globals of a function or module that cannot be imported.
GLOBALS = "<globals>"
_DATA = "<data>"  # in `HeapNode.held`: the variables of a class whose code is not captured
# The names of nodes start with these. The space tells them from the name of a module.
_CLASS = "class "
_CLASS_DATA = "class data of "
_FILE = "file "


def describe_namespace(namespace: dict[Any, Any], capture: CaptureContext) -> Description | None:
    """Describe a dict if it holds the variables of a module or of one of the user's classes."""
    if namespace is capture.script_globals:
        variables = capture.unread(module_variables(namespace))
        return _described("__main__", variables, special_variables(namespace))._replace(
            validity=Validity.CAPTURE
        )
    if (name := capture.class_dicts.get(id(namespace))) is not None:
        if name.startswith(_CLASS_DATA):
            return _described(name, {}, class_data(namespace))
        held = class_descriptors(namespace) | special_class_variables(namespace)
        return _described(name, class_variables(namespace), held)
    if "__spec__" not in namespace:
        return None
    if (module := module_of(namespace)) is None:
        if capture.isolated or not is_loaded_file(namespace):
            return None
        loaded_files.add(str(namespace.get("__file__")))
        # Loaders often make up a random module name.
        name = _FILE + os.path.basename(namespace.get("__file__", ""))
        return _described(name, {}, module_variables(namespace) | special_variables(namespace))
    if capture.is_users(namespace):
        return _described(module, module_variables(namespace), special_variables(namespace))
    # The census watches a library's globals.
    return Description("named", f"globals of {module}", (module, None), validity=Validity.PINNED)


def _described(name: str, variables: dict[str, Any], held: dict[str, Any]) -> Description:
    """If one of `variables` cannot be captured, protection ends. For one of `held`, that is an omission."""
    values = list(variables.values())
    return Description("variables", name, tuple(variables), values, Validity.REFERENTS, held=held)


class Variables(ObjectKind):
    """The variables of a module, which are restored in place, or of a class, which `Classes` takes from a dict."""

    always_matched = True

    def describe(self, obj: Any, capture: CaptureContext) -> Description:
        """Describe the dict of a ctypes class, which has a type of its own before Python 3.13."""
        return describe_namespace(obj, capture) or process_local(obj)

    def needs(self, node: HeapNode) -> Sequence[Any]:
        return ()

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> dict[str, Any]:
        if node.name.startswith(_FILE):
            return {} if existing is None else existing
        return {} if node.name.startswith(_CLASS) else restore.globals_of(node.name)

    def fill(self, obj: dict[str, Any], node: HeapNode, restore: RestoreContext) -> None:
        for name in module_variables(obj).keys() - {*variable_names(node), *(node.held or ())}:
            del obj[name]
        for name, child in (node.held or {}).items():
            if (value := restore.value(child)) is not UNREAD:
                obj[sys.intern(name)] = value
        for name, value in zip(variable_names(node), restore.values(node.children), strict=True):
            if value is UNREAD:
                obj.setdefault(name, None)  # `del` needs it
            elif obj.get(name, EMPTY) is not value:
                obj[sys.intern(name)] = value


class Named(ObjectKind):
    """A module, its globals, or anything else that can be imported."""

    def describe(self, obj: Any, capture: CaptureContext) -> Description:
        name = module_of(namespace_of(obj))
        if name is not None:
            return by_name(name, "")
        name = namespace_of(obj).get("__name__", "")
        if name in sys.modules and "__spec__" in namespace_of(obj) and type(obj) is not ModuleType:
            return by_name(name, "")  # a lazy module that another has replaced
        parent, _, attribute = name.rpartition(".")
        if find(parent, attribute) is obj:
            return by_name(parent, attribute)
        # Any other is a library's stand-in for a module, or a part of an extension module.
        has_state = not capture.isolated and (is_made_by_hand(obj) or is_loaded_file(namespace_of(obj)))
        return process_local(obj, name)._replace(held={GLOBALS: namespace_of(obj)} if has_state else None)

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> Any:
        location = ImportLocation.of(node)
        if location.qualname is None:
            return restore.globals_of(location.module)
        return load(location.module, location.qualname)


class StandIns(ObjectKind):
    """The sandbox's replacement for a function or class. It is recorded under the original's name."""

    def describe(self, obj: Any, capture: CaptureContext) -> Description:
        module, qualname = obj.__module__, obj.__qualname__
        if obj == find(module, qualname):
            return by_name(module, qualname)
        if isinstance(original := obj.__wrapped__, type):
            return Classes().describe(original, capture)
        return process_local(original, original.__name__)


def _is_plain_class(cls: type) -> bool:
    """Return whether `cls` is written in Python, and has no metaclass that manages its data."""
    has_native_constructor = type(namespace_of(cls).get("__new__")) is BuiltinFunctionType
    is_native = is_defined_in_c(cls) or has_native_constructor or layout_of(cls) is None
    return type(cls) in (type, abc.ABCMeta) and not is_native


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
            return by_name(module, qualname)  # the census watches its variables
        children = []
        held = dict(obj.__members__) if is_users and issubclass(obj, enum.Enum) else {}
        variables = gc.get_referents(namespace_of(obj))[0]  # the dict behind the read-only view
        if is_users and not issubclass(obj, enum.Enum):
            children = [variables]
            capture.class_dicts[id(variables)] = _CLASS + name
        elif not capture.isolated and (is_users or _is_plain_class(obj)):
            # No variable of a module leads the census to such a class.
            held[_DATA] = variables
            capture.class_dicts[id(variables)] = _CLASS_DATA + name
            for method in methods_of(variables):
                if is_loaded_file(method.__globals__):
                    held.setdefault(GLOBALS, method.__globals__)
        native = module == "__main__" or not (found or is_defined_in_c(obj))
        return Description(
            "class", name, (module, qualname), children, Validity.PINNED, native=native, held=held
        )

    def needs(self, node: HeapNode) -> Sequence[Any]:
        return ()

    def why_not_buildable(self, node: HeapNode) -> str | None:
        location = ImportLocation.of(node)
        is_importable = location.module not in sys.modules and "<locals>" not in location.qualname
        if is_importable or find_class(location.module, location.qualname) is not None:
            return None
        return f"class {node.name} is not yet defined"

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> Any:
        if existing is not None:
            return existing
        location = ImportLocation.of(node)
        return find_class(location.module, location.qualname) or load(location.module, location.qualname)

    def fill(self, obj: Any, node: HeapNode, restore: RestoreContext) -> None:
        if (child := (node.held or {}).get(_DATA)) is not None:
            captured = restore.image.table[child[0]].held or {}
            for name in class_data(namespace_of(obj)).keys() - captured.keys():
                type.__delattr__(obj, name)
            for name, value in restore.value(child).items():
                if namespace_of(obj).get(name, EMPTY) is not value:
                    type.__setattr__(obj, name, value)
        for variables in restore.values(node.children):
            own = without_wrappers(namespace_of(obj))
            # The metaclasses of ctypes reject the methods of `type`.
            metaclass: Any = type(obj) if issubclass(obj, ctypes.Structure | ctypes.Union) else type
            for name in class_variables(own).keys() - variables.keys():
                metaclass.__delattr__(obj, name)
            for name, value in variables.items():
                if own.get(name, EMPTY) is not value:
                    metaclass.__setattr__(obj, name, value)
