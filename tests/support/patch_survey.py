"""Finds the attributes of other packages that hold Keepstep's code, and checks that each passes for its original.

It searches the process instead of asking `Patches`, so it also finds a patch that was made in another way.
"""

from __future__ import annotations

import functools
import gc
import inspect
import os
import pickle
import sys
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType

import keepstep
from keepstep.patching.builtin_functions import unredirected

PACKAGE = os.path.dirname(keepstep.__file__) + "/"


def is_keepsteps(value):
    cls = type(value)
    if cls in (staticmethod, classmethod, MethodType):
        return is_keepsteps(value.__func__)
    if cls in (property, functools.partial):
        return is_keepsteps(value.fget if cls is property else value.func)
    if cls is FunctionType:
        return value.__code__.co_filename.startswith(PACKAGE)
    return str(getattr(value if issubclass(cls, type) else cls, "__module__", "")).startswith("keepstep.")


def namespaces():
    """Return the names and objects of all other packages' modules and classes."""
    found = [(name, module) for name, module in sys.modules.copy().items() if type(module) is ModuleType]
    classes = {}
    pending = [object]
    while pending:
        if id(cls := pending.pop()) not in classes:
            classes[id(cls)] = cls
            pending += type.__subclasses__(cls)
    found += [(f"{getattr(cls, '__module__', '')}.{cls.__qualname__}", cls) for cls in classes.values()]
    return [entry for entry in found if not entry[0].startswith(("keepstep", "tests.", "__"))]


def original_of(value):
    """Return the function below all of Keepstep's layers, or None if one of them does not name it."""
    while is_keepsteps(value):
        if isinstance(value, BuiltinFunctionType):
            value = unredirected(value)
        else:
            value = getattr(value, "original", None) or getattr(value, "__wrapped__", None)
    return value


def attempt(probe, value):
    try:
        return probe(value)
    except (AttributeError, TypeError, ValueError, RuntimeError, pickle.PicklingError):
        return None


def differences(owner, attribute, aliases):
    """Yield the ways in which code could fail to recognize a patched attribute."""
    stored = vars(owner)[attribute]
    if attribute == "__new__" and type(owner).__name__ == "pybind11_type":
        return  # such a class has no `__new__` of its own to recognize, and no signature
    if type(stored) in (staticmethod, classmethod, MethodType):
        stored = stored.__func__
    if (original := original_of(stored)) is None:
        yield "no __wrapped__"
        return
    seen = getattr(owner, attribute)
    if stored.__name__ not in (original.__name__, attribute):
        yield "name"
    signature = attempt(inspect.signature, original)
    if signature and signature not in (attempt(inspect.signature, stored), attempt(inspect.signature, seen)):
        yield "signature"
    # Pickle finds a Python function by its name, which no longer leads to the original.
    was_picklable = type(original) is FunctionType or attempt(pickle.dumps, original)
    is_copied = attempt(lambda value: pickle.loads(pickle.dumps(value)), seen) == seen  # noqa: S301
    if was_picklable and not is_copied and seen is not original:
        yield "pickle"
    if type(stored) is not FunctionType:
        if stored not in {original} or original != stored:
            yield "equality"
    else:
        # A Python function cannot equal another, so nobody may still know the original.
        yield from (f"{alias} is the original" for alias in aliases.get(id(original), ()))


def survey():
    """Return the differences of each patch, under each of its names."""
    patched = {}
    aliases = {}
    for name, owner in sorted(namespaces(), key=lambda entry: entry[0]):
        for attribute, value in list(vars(owner).items()):
            if is_keepsteps(value):
                patched[f"{name}.{attribute}"] = (owner, attribute)
            elif type(owner) is ModuleType:
                aliases.setdefault(id(value), []).append(f"{name}.{attribute}")
    gc.unfreeze()
    tables = [table for table in gc.get_objects() if type(table) in (dict, set, frozenset)]
    keys = {id(key) for table in tables for key in list(table) if type(key) is FunctionType}
    for key in keys:
        aliases.setdefault(key, []).append("a key of a table")
    return {name: list(differences(*place, aliases)) for name, place in patched.items()}


def assert_patches_pass(*expected):
    """Assert that no patch has a difference. The `expected` names show that the survey finds patches."""
    patches = survey()
    assert patches.keys() >= set(expected), set(expected) - patches.keys()
    faulty = {name: found for name, found in patches.items() if found}
    assert not faulty, faulty
