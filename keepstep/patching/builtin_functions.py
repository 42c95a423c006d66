"""`redirect`, which changes what a built-in function does and keeps the function object.

Unlike a replaced attribute, this reaches every reference that exists already, such as a default argument. Snapshots,
pickles and `torch.compile` still see the same built-in function. Only its hash and its `__self__` change.
It cannot be undone.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from types import BuiltinFunctionType, ModuleType
from typing import Any

# The words of a PyCFunctionObject, and those of a PyMethodDef, in 64-bit CPython 3.11 to 3.14.
_FunctionWords = ctypes.c_size_t * 7
_DEFINITION, _SELF, _MODULE_NAME, _VECTORCALL = 2, 3, 4, 6
_DefinitionWords = ctypes.c_size_t * 4
_CODE, _FLAGS = 1, 2
_METH_VARARGS = 1


def redirect(function: Any, wrap: Callable[[Callable[..., Any]], Callable[..., Any]]) -> None:
    """Make a module's built-in `function`, which takes no keywords, call a replacement.

    Args:
        wrap: Gets a copy of the original, and returns the replacement. No frame lies between that and the caller.

    Raises:
        TypeError: If `function` is of another kind, or has an unknown layout. It is then unchanged.
    """
    if type(function) is not BuiltinFunctionType or type(module := function.__self__) is not ModuleType:
        raise TypeError(f"{function!r} is not a module's built-in function")
    words = _FunctionWords.from_address(id(function))
    if (
        BuiltinFunctionType.__basicsize__ != ctypes.sizeof(words)
        or words[_SELF] != id(module)
        or words[_MODULE_NAME] != id(function.__module__)
    ):
        raise TypeError("this Python build has an unknown layout of built-in functions")
    prototype = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_size_t, ctypes.py_object, ctypes.py_object)
    original = prototype(("PyCFunction_NewEx", ctypes.pythonapi))(
        words[_DEFINITION], module, function.__module__
    )

    # CPython calls `code(self, arguments)`, so with PyObject_CallObject as the code it calls `self`. That must be a
    # module, or the function would be named and pickled as a method.
    owner = type("module", (ModuleType,), {"__call__": staticmethod(wrap(original))})(module.__name__)
    vars(owner).update(vars(module))
    definition = _DefinitionWords(*_DefinitionWords.from_address(words[_DEFINITION]))
    definition[_CODE] = ctypes.c_size_t.from_address(ctypes.addressof(ctypes.pythonapi.PyObject_CallObject))
    definition[_FLAGS] = _METH_VARARGS
    keep_alive = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("Py_IncRef", ctypes.pythonapi))
    keep_alive(ctypes.py_object(owner))
    keep_alive(ctypes.py_object(definition))
    # Another thread must not see half of the change. CPython does not switch threads between these three stores.
    words[_DEFINITION], words[_SELF], words[_VECTORCALL] = ctypes.addressof(definition), id(owner), 0
