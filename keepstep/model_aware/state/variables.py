"""`LoopVariables`: the script's own numbers that its loop carries between steps, as one replicated object.

A script cannot register a variable, only an object. So `unregistered/` finds the variables in the loop's source.
"""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Collection, Iterable, Mapping
from types import CellType, CodeType, FrameType
from typing import Any, NamedTuple

import torch

from keepstep.model_aware.state import objects

# The names of the two objects. Checkpoints store them. A stale value in the second must not fail a recovery.
TRAINING_VARIABLES = "a variable of the loop"
OTHER_VARIABLES = "a variable of the loop that may affect training"
#: Starts the lasting reason for unregistered state that is known to affect training. A replacement inherits it.
LOST_IN_RECOVERY = "the training depends on unregistered state: "

MAX_TEXT_LENGTH = 256
MAX_TUPLE_LENGTH = 16
_NUMBERS = frozenset({type(None), bool, int, float})
_UNCHANGED = "<unchanged>"  # the key of their labels. One string is much cheaper to serialize than a tuple.
_UNBOUND = object()


class GlobalVariable(NamedTuple):
    namespace: dict[str, Any]
    name: str


#: Where a variable is. A string names a local variable of the loop's function.
VariablePlace = str | GlobalVariable | CellType


def is_plain(value: Any) -> bool:
    """Return whether a value is small and immutable, so that binding a name to a copy restores it."""
    kind = type(value)
    if kind in _NUMBERS:
        return True
    if kind is str:
        return len(value) <= MAX_TEXT_LENGTH
    if kind is tuple:
        return len(value) <= MAX_TUPLE_LENGTH and _NUMBERS.issuperset(map(type, value))
    numpy = sys.modules.get("numpy")
    return numpy is not None and kind.__base__ in (numpy.floating, numpy.signedinteger, numpy.unsignedinteger)


class LoopVariables:
    """Reads and assigns variables. It does not hold the loop's frame, which would keep the loop's iterator alive.

    Args:
        takes_tensors: Also carry a variable that comes to hold a tensor of one element. Reading it waits for its GPU.
    """

    def __init__(self, *, takes_tensors: bool) -> None:
        self._takes_tensors = takes_tensors
        self._code: CodeType | None = None
        self._places: Mapping[str, VariablePlace] = {}
        self._locals: Collection[str] = ()
        self._from_setup: dict[str, Any] = {}  # the variables that still have their first value
        self._state: dict[str, Any] = {}  # as last read or loaded

    def bind(self, code: CodeType, places: Mapping[str, VariablePlace]) -> None:
        """Follow these variables, by their labels. Call before the first step, while the frame of `code` runs."""
        self._code = code
        self._places = places
        self._locals = [place for place in places.values() if isinstance(place, str)]
        self._from_setup = self._read() or {}
        # A checkpoint is loaded before the loop starts. If training has not changed a variable, an edit counts.
        unchanged = self._state.get(_UNCHANGED, "").split(",")
        self._write({label: value for label, value in self._state.items() if label not in unchanged})

    def takes(self, value: Any) -> bool:
        """Return whether a variable is restored while it has this value."""
        if self._takes_tensors and type(value) is torch.Tensor:
            return value.numel() == 1 and value.layout is torch.strided and not value.requires_grad
        return is_plain(value)

    def state_dict(self) -> dict[str, Any]:
        """Return the values. On another thread, or once the loop's function has returned, they are the last known."""
        if (values := self._read()) is not None:
            self._from_setup = {
                label: first
                for label, first in self._from_setup.items()
                if values.get(label, _UNBOUND) is first
            }
            self._state = values | {_UNCHANGED: ",".join(self._from_setup)}
        return self._state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._state = state
        self._write(state)
        unchanged = state.get(_UNCHANGED, "").split(",")
        self._from_setup = {label: state[label] for label in unchanged if label in state}

    def _frame(self) -> FrameType | None:
        frame: FrameType | None = sys._getframe()
        while frame is not None and frame.f_code is not self._code:
            frame = frame.f_back
        return frame

    def _read(self) -> dict[str, Any] | None:
        if self._code is None:
            return None
        local: Mapping[str, Any] = {}
        if self._locals:
            if (frame := self._frame()) is None:
                return None
            local = objects.local_variables(frame, self._locals)
        found = {}
        for label, place in self._places.items():
            value = local.get(place, _UNBOUND) if isinstance(place, str) else value_at(place, _UNBOUND)
            if self.takes(value):
                found[label] = value
        return found

    def _write(self, values: Mapping[str, Any]) -> None:
        local = {}
        for label in values.keys() & self._places.keys():
            place = self._places[label]
            if isinstance(place, str):
                local[place] = values[label]
            elif isinstance(place, GlobalVariable):
                place.namespace[place.name] = values[label]
            else:
                place.cell_contents = values[label]
        if local and (frame := self._frame()) is not None:
            frame.f_locals.update(local)
            if sys.version_info < (3, 13):  # there, `f_locals` is a copy
                ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))


def value_at(place: GlobalVariable | CellType, default: Any) -> Any:
    """Return the value of a variable outside the loop's frame, or `default` if it is not assigned yet."""
    if isinstance(place, GlobalVariable):
        return place.namespace.get(place.name, default)
    try:
        return place.cell_contents
    except ValueError:
        return default


def why_unrestorable(reasons: Iterable[str]) -> str | None:
    """Return the first of a rank's inexact `reasons` that no other worker, and no retry, could make up for."""
    return next((reason for reason in reasons if reason.startswith(LOST_IN_RECOVERY)), None)
