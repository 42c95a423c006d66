"""The state of the functions that a restore cannot build, so that a replacement keeps its own.

These are PyTorch's wrappers, such as the result of `torch.compile`, and functions that belong to no imported module:
those of a file that was loaded by its path, and those that `exec` has made.
"""

from __future__ import annotations

import gc
import zlib
from types import FunctionType, MethodType
from typing import Any

from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot.kinds.base import Description, Validity, process_local
from keepstep.transparent.snapshot.kinds.namespaces import GLOBALS
from keepstep.transparent.snapshot.kinds.selected_variables import holds_script_variables

_WRAPPED = "__wrapped__"
_CODE = "<code>"
_ATTRIBUTES = ("__closure__", "__defaults__", "__kwdefaults__", "__dict__")


def describe_wrapper(function: FunctionType) -> Description:
    """Describe one of PyTorch's wrappers. Its closure has the process's machinery, and the function that it calls."""
    description = process_local(function, function.__code__.co_qualname)
    if not _cells_of_wrapped(function):
        return description
    return description._replace(held={_WRAPPED: vars(function)[_WRAPPED]})


def describe_unimported(function: FunctionType) -> Description:
    """Describe a function whose globals are those of no imported module."""
    code = function.__code__
    held = {name: getattr(function, name) for name in _ATTRIBUTES}
    if holds_script_variables(function.__globals__, code.co_filename):
        held[GLOBALS] = function.__globals__
    if code.co_name == "<lambda>":  # its name does not tell it from others
        constants = [constant for constant in code.co_consts if type(constant) in (int, float, str)]
        held[_CODE] = zlib.crc32(ascii((code.co_code, code.co_names, constants)).encode())
    return process_local(function, code.co_qualname)._replace(held=held, validity=Validity.REFERENTS)


def write_kept(function: FunctionType, name: str, value: Any) -> None:
    """Give the replacement's function an entry of `HeapNode.held`.

    Its globals are restored in place, and its code stays. The check after a restore reports a difference in them.
    """
    if value is cpython.EMPTY:
        return
    if name == _WRAPPED:
        _write_wrapped(function, value)
    elif name == "__closure__":
        own = function.__closure__
        if own is not value and own and value and len(own) == len(value):
            cpython.replace_field(function, own, value)
    elif name in _ATTRIBUTES and getattr(function, name) is not value:
        setattr(function, name, value)


def _cells_of_wrapped(function: FunctionType) -> list[Any]:
    wrapped = [vars(function).get(_WRAPPED, cpython.EMPTY)]
    return [
        cell for cell in function.__closure__ or () if cpython.same_items(gc.get_referents(cell), wrapped)
    ]


def _write_wrapped(function: FunctionType, wrapped: Any) -> None:
    own = vars(function).get(_WRAPPED)
    # A restore builds each bound method anew, and the compiler knows the wrapper's own.
    if type(own) is type(wrapped) is MethodType and own == wrapped:
        return
    for cell in _cells_of_wrapped(function):
        cell.cell_contents = vars(function)[_WRAPPED] = wrapped
