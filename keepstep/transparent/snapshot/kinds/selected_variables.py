"""Selects the variables of modules and classes that a snapshot holds, and gives the reason for each that it leaves out."""

from __future__ import annotations

import ctypes
import functools
import gc
import re
import sys
from collections import namedtuple
from types import (
    BuiltinFunctionType,
    FunctionType,
    GetSetDescriptorType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
)
from typing import Any

from keepstep.transparent.snapshot.kinds.base import UNREAD
from keepstep.transparent.snapshot.modules import (
    LAZY_IMPORT,
    is_user_file,
    is_user_namespace,
    module_of,
    namespace_of,
)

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
# These have `__get__`, bound methods and partials since Python 3.13. But they hold a script's objects, as data does.
_STATEFUL_CALLABLES = (MethodType, functools.partial, functools._lru_cache_wrapper)
#: Keepstep's wrappers in classes, each with what the class itself had under that name, or None. A rank may have one
#: that its replacement lacks, so snapshots and the census look through them.
REPLACED_METHODS: dict[object, object] = {}


def without_wrappers(namespace: Any) -> dict[str, Any]:
    """Return the variables of a class as they are without `REPLACED_METHODS`."""
    variables = dict(namespace)
    for name, value in list(variables.items()) if REPLACED_METHODS else ():
        if type(value) is FunctionType and value in REPLACED_METHODS:
            variables[name] = REPLACED_METHODS[value]
            if variables[name] is None:
                del variables[name]
    return variables


def module_variables(namespace: dict[str, Any]) -> dict[str, Any]:
    """Return the globals apart from submodules, which belong to the import system.

    A lazy import that nothing has used yet is UNREAD. A replacement keeps its own, which it may have resolved.
    """
    prefix = f"{namespace.get('__name__')}."
    return {
        name: UNREAD if type(value) is LAZY_IMPORT else value
        for name, value in list(namespace.items())
        if type(name) is str
        and not (name[:1] == "_" and _FOREIGN_NAME.match(name))
        and not (type(value) is ModuleType and sys.modules.get(prefix + name) is value)
    }


def class_variables(namespace: Any) -> dict[str, Any]:
    """Return the data and the plain methods of a class."""
    return {
        name: value
        for name, value in without_wrappers(namespace).items()
        if type(value) not in _DESCRIPTORS
        and name != "__annotate_func__"  # its closure must keep the real dict of the class
        and not (name == "_fields_" and _CTYPES_FIELD in map(type, namespace.values()))  # it cannot change
        and (not _FOREIGN_NAME.match(name) or (type(value) is FunctionType and module_of(value.__globals__)))
    }


def class_descriptors(namespace: Any) -> dict[str, Any]:
    """Return the properties, static methods and class methods, whose functions may have state like any other."""
    return {
        name: value
        for name, value in list(namespace.items())
        if type(value) in (property, staticmethod, classmethod) and not _FOREIGN_NAME.match(name)
    }


def special_variables(namespace: Any) -> dict[str, Any]:
    """Return the data that has a special name, but is not the interpreter's."""
    return {
        name: value
        for name, value in list(namespace.items())
        if type(name) is str
        and name[-2:] == "__"
        and _SPECIAL_NAME.match(name)
        and not (_DEFINING_NAME.match(name) or _COMPILER_NAME.match(name) or _is_definition(name, value))
    }


def special_class_variables(namespace: Any) -> dict[str, Any]:
    """Return those that the class's methods name. Libraries keep their descriptions of a class under the others."""
    used = {name for method in methods_of(namespace) for name in method.__code__.co_names}
    return {
        name: value
        for name, value in special_variables(namespace).items()
        if name in used and name not in class_variables(namespace)
    }


def class_data(namespace: Any) -> dict[str, Any]:
    """Return the variables of a class apart from its code, and from what defines an enumeration."""
    members = namespace.get("_member_map_", ())
    return {
        name: value
        for name, value in class_variables(namespace).items()
        if not (_is_definition(name, value) or _RESERVED_NAME.match(name) or name in members)
    }


def _is_definition(name: str, value: object) -> bool:
    """Return whether a variable is a method that was defined under its name, or a descriptor such as a property."""
    if type(value) is FunctionType:
        return value.__name__ == name
    is_descriptor = any("__get__" in namespace_of(base) for base in type(value).__mro__)
    return is_descriptor and type(value) not in _STATEFUL_CALLABLES


def methods_of(namespace: Any) -> list[FunctionType]:
    """Return the functions of a class, including those in its properties and its static and class methods."""
    values = list(namespace.values())
    values += gc.get_referents(
        *(value for value in values if type(value) in (property, staticmethod, classmethod))
    )
    return [value for value in values if type(value) is FunctionType]


def is_loaded_file(namespace: dict[str, Any]) -> bool:
    """Return whether globals that no imported module has are those of a user's file, and not a copy of a module's."""
    if "__spec__" not in namespace or not is_user_namespace(namespace):
        return False
    return namespace_of(sys.modules.get(namespace["__name__"])).get("__file__") != namespace.get("__file__")


def is_made_by_hand(module: object) -> bool:
    """Return whether a module that cannot be imported is a plain holder of variables, and no part of an extension."""
    namespace = namespace_of(module)
    if type(module) is not ModuleType or "__file__" in namespace:
        return False
    is_native = any(type(value) is BuiltinFunctionType and value.__module__ for value in namespace.values())
    return "__builtins__" in namespace or not is_native


def holds_script_variables(namespace: dict[str, Any], filename: str) -> bool:
    """Return whether the globals of code in no imported module are captured.

    Libraries generate code too, such as that of an FX graph. They give it a module name or a file name of their own,
    and use its globals only for constants.
    """
    if is_loaded_file(namespace):
        return True
    if filename.startswith("<"):
        is_scripts = filename == "<string>" and namespace.get("__name__", "__main__") == "__main__"
    else:
        is_scripts = is_user_file(filename)
    # These are captured as an ordinary dict, whose restore would remove the compiler's entries.
    return is_scripts and not any(type(name) is str and _COMPILER_NAME.match(name) for name in namespace)
