"""Kinds for modules and classes. Those of libraries are only named; the variables of the user's are captured."""

from __future__ import annotations

import abc
import ctypes
import enum
import functools
import gc
import os
import re
import sys
from collections import namedtuple
from collections.abc import Sequence
from types import BuiltinFunctionType, FunctionType, GetSetDescriptorType, MemberDescriptorType, ModuleType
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
    is_user_file,
    is_user_namespace,
    load,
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
_COMPILER_NAME = re.compile(r"__(compiled_fn|resume_at|import_|builtins_dict|gen_rand|_)|.*_\d{9,}_c\d+")
_SPECIAL_NAME = re.compile(r"__\w+__$")
# The names that Python reserves, and the globals that torch.compile adds to the modules of compiled functions.
_FOREIGN_NAME = re.compile(f"{_SPECIAL_NAME.pattern}|_abc_impl$|{_COMPILER_NAME.pattern}")
# These special names describe a module or class. Scripts use others for state, such as `__instance__`.
_DEFINING_NAME = re.compile(
    r"__(name|qualname|module|doc|package|loader|spec|file|cached|path|builtins|warningregistry|all|slots|match_args"
    r"|abstractmethods|parameters|orig_bases|signature|\w*annotat\w+|(dataclass|pydantic|attrs)_\w+)__$"
)
_RESERVED_NAME = re.compile(r"_\w+_$")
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


def _special_variables(namespace: Any) -> dict[str, Any]:
    """Return the data that has a special name, but is not the interpreter's."""
    return {
        name: value
        for name, value in list(namespace.items())
        if type(name) is str
        and name[-2:] == "__"
        and _SPECIAL_NAME.match(name)
        and not (_DEFINING_NAME.match(name) or _COMPILER_NAME.match(name) or _is_definition(name, value))
    }


def _special_class_variables(namespace: Any) -> dict[str, Any]:
    """Return those that the class's methods name. Libraries keep their descriptions of a class under the others."""
    used = {name for method in _methods(namespace) for name in method.__code__.co_names}
    return {
        name: value
        for name, value in _special_variables(namespace).items()
        if name in used and name not in _class_variables(namespace)
    }


def _class_data(namespace: Any) -> dict[str, Any]:
    """Return the variables of a class apart from its code, and from what defines an enumeration."""
    members = namespace.get("_member_map_", ())
    return {
        name: value
        for name, value in _class_variables(namespace).items()
        if not (_is_definition(name, value) or _RESERVED_NAME.match(name) or name in members)
    }


def _is_definition(name: str, value: object) -> bool:
    """Return whether a variable is a method that was defined under its name, or a descriptor such as a property."""
    if type(value) is FunctionType:
        return value.__name__ == name
    is_descriptor = any("__get__" in namespace_of(base) for base in type(value).__mro__)
    return is_descriptor and type(value) not in (functools.partial, functools._lru_cache_wrapper)


def _methods(namespace: Any) -> list[FunctionType]:
    values = list(namespace.values())
    values += gc.get_referents(
        *(value for value in values if type(value) in (property, staticmethod, classmethod))
    )
    return [value for value in values if type(value) is FunctionType]


def _is_loaded_file(namespace: dict[str, Any]) -> bool:
    """Return whether globals that no imported module has are those of a user's file, and not a copy of a module's."""
    if "__spec__" not in namespace or not is_user_namespace(namespace):
        return False
    return namespace_of(sys.modules.get(namespace["__name__"])).get("__file__") != namespace.get("__file__")


def holds_script_variables(namespace: dict[str, Any], filename: str) -> bool:
    """Return whether the globals of code in no imported module are captured.

    Libraries generate code too, such as that of an FX graph. They give it a module name or a file name of their own,
    and use its globals only for constants.
    """
    if _is_loaded_file(namespace):
        return True
    is_generated = filename.startswith("<")
    is_scripts = (
        is_user_file(filename)
        if not is_generated
        else filename == "<string>" and namespace.get("__name__", "__main__") == "__main__"
    )
    # These are captured as an ordinary dict, whose restore would remove the compiler's entries.
    return is_scripts and not any(type(name) is str and _COMPILER_NAME.match(name) for name in namespace)


def describe_namespace(namespace: dict[Any, Any], capture: CaptureContext) -> Description | None:
    """Describe a dict if it holds the variables of a module or of one of the user's classes."""
    if namespace is capture.script_globals:
        variables = capture.unread(_module_variables(namespace))
        return _described("__main__", variables, _special_variables(namespace))._replace(
            validity=Validity.CAPTURE
        )
    if (name := capture.class_dicts.get(id(namespace))) is not None:
        if name.startswith(_CLASS_DATA):
            return _described(name, {}, _class_data(namespace))
        held = _class_descriptors(namespace) | _special_class_variables(namespace)
        return _described(name, _class_variables(namespace), held)
    if "__spec__" not in namespace:
        return None
    if (module := module_of(namespace)) is None:
        if not _is_loaded_file(namespace):
            return None
        # Loaders often make up a random module name.
        name = _FILE + os.path.basename(namespace.get("__file__", ""))
        return _described(name, {}, _module_variables(namespace) | _special_variables(namespace))
    if capture.is_users(namespace):
        return _described(module, _module_variables(namespace), _special_variables(namespace))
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
        for name in _module_variables(obj).keys() - {*node.meta, *(node.held or ())}:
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
        if find(parent, attribute) is obj:
            return by_name(parent, attribute)
        namespace = namespace_of(obj)
        is_native = any(
            type(value) is BuiltinFunctionType and value.__module__ for value in namespace.values()
        )
        is_native = is_native and "__builtins__" not in namespace
        is_made_by_hand = type(obj) is ModuleType and "__file__" not in namespace and not is_native
        # Any other is a library's stand-in for a module, or a part of an extension module.
        held = {GLOBALS: namespace} if is_made_by_hand or _is_loaded_file(namespace) else None
        return process_local(obj, name)._replace(held=held)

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
            return by_name(module, qualname)  # the census watches its variables
        children = []
        held = dict(obj.__members__) if is_users and issubclass(obj, enum.Enum) else {}
        variables = gc.get_referents(namespace_of(obj))[0]  # the dict behind the read-only view
        if is_users and not issubclass(obj, enum.Enum):
            children = [variables]
            capture.class_dicts[id(variables)] = _CLASS + name
        elif not capture.isolated and (
            is_users or (type(obj) in (type, abc.ABCMeta) and not is_defined_in_c(obj))
        ):
            # No variable of a module leads the census to such a class. Other metaclasses manage their classes' data.
            held[_DATA] = variables
            capture.class_dicts[id(variables)] = _CLASS_DATA + name
            files = [
                method.__globals__ for method in _methods(variables) if _is_loaded_file(method.__globals__)
            ]
            held.update({GLOBALS: files[0]} if files else {})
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
        if (child := (node.held or {}).get(_DATA)) is not None:
            for name in (
                _class_data(namespace_of(obj)).keys() - (restore.image.table[child[0]].held or {}).keys()
            ):
                type.__delattr__(obj, name)
            for name, value in restore.value(child).items():
                if namespace_of(obj).get(name, EMPTY) is not value:
                    type.__setattr__(obj, name, value)
        for variables in restore.values(node.children):
            own = namespace_of(obj)
            # The metaclasses of ctypes reject the methods of `type`.
            metaclass: Any = type(obj) if issubclass(obj, ctypes.Structure | ctypes.Union) else type
            for name in _class_variables(own).keys() - variables.keys():
                metaclass.__delattr__(obj, name)
            for name, value in variables.items():
                if own.get(name, EMPTY) is not value:
                    metaclass.__setattr__(obj, name, value)
