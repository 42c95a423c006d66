"""`redirect`, which changes what a built-in function does and keeps the function object.

Unlike a replaced attribute, this reaches every reference that exists already, such as a default argument. The function
keeps its identity, its hash and its attributes, so tables, pickles and compilers still recognize it. Only `type()`
shows a difference: the function becomes an instance of a subclass. The field that held its `__module__` then holds the
replacement, and the subclass reads that field as `__call__`.
"""

from __future__ import annotations

import ctypes
import functools
from collections.abc import Callable
from types import BuiltinFunctionType
from typing import Any

# The words of a PyCFunctionObject, a PyMethodDef and a PyTypeObject, in 64-bit CPython 3.11 to 3.15.
_FunctionWords = ctypes.c_size_t * 7
_TYPE, _DEFINITION, _SELF, _MODULE_NAME = 1, 2, 3, 4
_DefinitionWords = ctypes.c_size_t * 4
_CALL_FLAGS = 2
_TypeWords = ctypes.c_size_t * 22
_TYPE_FLAGS = 21
_METH_STATIC = 1 << 5
_TPFLAGS_BASETYPE = 1 << 10

_add_reference = ctypes.PYFUNCTYPE(None, ctypes.c_size_t)(("Py_IncRef", ctypes.pythonapi))
_drop_reference = ctypes.PYFUNCTYPE(None, ctypes.c_size_t)(("Py_DecRef", ctypes.pythonapi))


class _Redirection(functools.partial[Any]):
    """Calls a replacement without a frame of its own."""

    original: BuiltinFunctionType
    replacement: Callable[..., Any]  # `func` differs from it if that is a partial too


def is_redirected(function: object) -> bool:
    """Return whether `function` is a built-in function that calls a replacement."""
    return type(function) is _redirected_class()


def can_redirect(function: object) -> bool:
    """Return whether `function` is a built-in function, in a Python build whose layout is known."""
    return is_redirected(function) or (
        type(function) is BuiltinFunctionType and _redirected_class() is not None
    )


def unredirected(function: Any) -> Any:
    """Return an equal copy of a built-in function that no redirection reaches. Other values are returned as they are."""
    if is_redirected(function):
        return function.__call__.original
    if not can_redirect(function):
        return function
    words = _FunctionWords.from_address(id(function))
    prototype = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_size_t, ctypes.c_size_t, ctypes.c_size_t)
    create = prototype(("PyCFunction_NewEx", ctypes.pythonapi))
    return create(words[_DEFINITION], words[_SELF], words[_MODULE_NAME])


def implementation_of(function: Any) -> Any:
    """Return what a call of `function` runs now. A replacement can pass its calls on to that."""
    return function.__call__.replacement if is_redirected(function) else unredirected(function)


def redirect(function: Any, replacement: Callable[..., Any]) -> None:
    """Make a built-in function call `replacement`, with no frame in between. Its `unredirected` copy undoes that.

    Raises:
        TypeError: Unless `can_redirect(function)`. It is then unchanged.
    """
    if not can_redirect(function):
        raise TypeError(f"{function!r} is not a built-in function with a known layout")
    original = unredirected(function)
    new = _FunctionWords(*_FunctionWords.from_address(id(original)))
    if type(replacement) is not BuiltinFunctionType or replacement != original:
        redirection = _Redirection(replacement)
        redirection.original = original
        redirection.replacement = replacement
        # Cython calls the C function directly if it knows the calling convention, so this definition has none.
        definition = _DefinitionWords(*_DefinitionWords.from_address(new[_DEFINITION]))
        definition[_CALL_FLAGS] &= _METH_STATIC
        new[_TYPE] = id(_redirected_class())
        new[_DEFINITION] = ctypes.addressof(definition)
        new[_MODULE_NAME] = id(redirection)
        _add_reference(id(definition))  # never freed
        _add_reference(new[_TYPE])
    _add_reference(new[_MODULE_NAME])
    words: Any = _FunctionWords.from_address(id(function))
    changed = slice(_TYPE, _MODULE_NAME + 1)
    # Another thread must not see half of the change. CPython does not switch threads between these two lines.
    previous = words[_MODULE_NAME]
    words[changed] = new[changed]
    _drop_reference(previous)


def _get_attribute(function: Any, name: str) -> Any:
    """Answer as the original does. The subclass would hide its `__doc__` and its `__module__`."""
    call = object.__getattribute__(function, "__call__")
    # Another thread may just have undone the redirection.
    return call if name == "__call__" else getattr(getattr(call, "original", function), name)


@functools.cache
def _redirected_class() -> type | None:
    """Return the class of redirected functions, or None if this Python build has an unknown layout."""
    if BuiltinFunctionType.__basicsize__ != ctypes.sizeof(_FunctionWords):
        return None
    sample: Any = len
    words = _FunctionWords.from_address(id(sample))
    type_words = _TypeWords.from_address(id(BuiltinFunctionType))
    if (
        words[_TYPE] != id(BuiltinFunctionType)
        or words[_SELF] != id(sample.__self__)
        or words[_MODULE_NAME] != id(sample.__module__)
        or type_words[_TYPE_FLAGS] != BuiltinFunctionType.__flags__
    ):
        return None
    # CPython has a subclass of its own, and allows for it, but does not let Python code declare another.
    type_words[_TYPE_FLAGS] |= _TPFLAGS_BASETYPE
    try:
        members = {
            "__slots__": (),
            "__getattribute__": _get_attribute,
            "__call__": vars(BuiltinFunctionType)["__module__"],
        }
        cls = type("builtin_function_or_method", (BuiltinFunctionType,), members)
    finally:
        type_words[_TYPE_FLAGS] &= ~_TPFLAGS_BASETYPE
    _add_reference(id(cls))  # Python 3.14 keeps freed functions for reuse, and still reads their class
    return cls
