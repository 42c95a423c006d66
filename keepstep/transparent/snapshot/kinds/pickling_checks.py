"""Finds the native objects for which a pickle or a name does not stand.

A pickle promises an object that works, not one in the same state: a client drops its connection, and Gymnasium's
`EzPickle` keeps only the constructor's arguments. These checks cannot look into pickling that is written in C.
"""

from __future__ import annotations

import copyreg
import functools
import gc
from types import FunctionType
from typing import Any

from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot.kinds.base import Description, Validity, by_name
from keepstep.transparent.snapshot.kinds.owning_globals import OwningGlobal
from keepstep.transparent.snapshot.kinds.referents import script_parts
from keepstep.transparent.snapshot.large_data.pools import dumps
from keepstep.transparent.snapshot.layout import layout_of
from keepstep.transparent.snapshot.modules import (
    find,
    is_user_class,
    namespace_of,
    per_class,
    type_name,
)

_PICKLING_METHODS = ("__reduce_ex__", "__reduce__", "__getnewargs_ex__", "__getnewargs__", "__getstate__")
_MAX_WATCHED_SINGLETON_BYTES = 64 << 10
_POINTER_BYTES = 8

# The first instance of each class decides these.
_drops_native_base: dict[type, bool] = {}
_holds_script_parts: dict[type, bool] = {}


@per_class
def _python_part(cls: type) -> Any:
    """Return a class with only the methods of `cls` that are written in Python, or None if others pickle it."""
    members = {name: value for base in cls.__mro__[-2::-1] for name, value in namespace_of(base).items()}
    defined = [name for name in _PICKLING_METHODS if name in members]
    # A reducer takes the place of the methods after it.
    used = defined[:1] if defined and defined[0].startswith("__reduce") else defined
    if not used or any(type(members[name]) is not FunctionType for name in used):
        return None
    members.pop("__del__", None)
    methods = {name: value for name, value in members.items() if type(value) in (FunctionType, property)}
    return type(cls.__name__, (), methods)


def is_pickled_from(cls: type, attributes: dict[str, Any]) -> bool:
    """Return whether pickling an instance of `cls` needs nothing but these attributes, by trying it on a stand-in."""
    if cls in copyreg.dispatch_table or _python_part(cls) is None:
        return False
    stand_in = object.__new__(_python_part(cls))
    namespace_of(stand_in).update(attributes)
    try:
        stand_in.__reduce_ex__(4)
    except Exception:  # it has asked for more
        return False
    return True


@per_class
def _is_pybind_class(cls: type) -> bool:
    return "pybind11_builtins.pybind11_object" in map(type_name, cls.__mro__)


def is_borrowed(obj: object) -> bool:
    """Return whether `obj` is a pybind11 reference to memory that it does not own, such as a field of another object."""
    cls = type(obj)
    if not _is_pybind_class(cls):
        return False
    # In `pybind11::detail::instance`, the bit `owned` follows the list of weak references.
    offset = cls.__weakrefoffset__ + _POINTER_BYTES - object.__basicsize__
    fields = cpython.native_fields(obj)
    return 0 <= offset < len(fields) and not fields[offset] & 1


def why_pickle_is_partial(obj: object) -> str | None:
    """Return what an object that is built from the pickle of `obj` is known to lack, or None."""
    cls: Any = type(obj)
    if cls in copyreg.dispatch_table:  # the user's way out
        return None
    if is_borrowed(obj):
        return (
            f"this {type_name(cls)} is part of another native object, and would be restored as a copy. "
            "Look it up where it is used, or keep a copy"
        )
    if cls not in _drops_native_base:
        # The C fields of an exception are its constructor's arguments, or are captured by themselves.
        has_native_base = layout_of(cls) is None and not issubclass(cls, BaseException)
        _drops_native_base[cls] = has_native_base and is_pickled_from(cls, namespace_of(obj))
    if _drops_native_base[cls]:
        return (
            f"this {type_name(cls)} is pickled without its native state. "
            "Register functions that save and load all of it with copyreg.pickle()"
        )
    return None


def why_pickle_copies_parts(obj: object) -> str | None:
    """For an object that is stored as one pickle, return a reason if it holds the script's mutable objects."""
    cls = type(obj)
    if cls not in _holds_script_parts:  # a large object may have many referents
        _holds_script_parts[cls] = bool(script_parts(gc.get_referents(obj), {id(obj)}))
    # A library's containers are its own, but those of the script's subclass may have other names.
    attributes = namespace_of(obj).values() if is_user_class(cls) else ()
    if _holds_script_parts[cls] or any(type(value).__hash__ is None for value in attributes):
        return (
            f"this large {type_name(cls)} is pickled whole, so the script's objects in it would be restored as copies. "
            "Keep them outside it"
        )
    return None


def _small_pickle(obj: object) -> bytes | None:
    try:
        data = dumps(obj)
    except Exception:
        return None
    return data if len(data) <= _MAX_WATCHED_SINGLETON_BYTES else None


@functools.cache
def _first_pickle(owning_global: OwningGlobal) -> bytes | None:
    obj = find(*owning_global)
    # Most singletons are constants, such as `pandas.NA`, and take no state from their pickle.
    return _small_pickle(obj) if hasattr(type(obj), "__setstate__") else None


def describe_singleton(obj: object, owning_global: OwningGlobal) -> Description:
    """Describe a library's native singleton by its name, which is enough until its state changes."""
    description = by_name(*owning_global)
    first = _first_pickle(owning_global)
    if first is None:
        return description
    if _small_pickle(obj) == first:
        return description._replace(validity=Validity.CAPTURE)
    return description._replace(
        omission=f"the state of {description.name} has changed, and is not restored. Create an instance of your own"
    )
