"""`GlobalGenerators`, which finds the global random number generators that an update has drawn from."""

from __future__ import annotations

import _random
import ctypes
import random
import sys
from typing import Any

from keepstep.transparent.process import cpython
from keepstep.worker.tensors import rng


class GlobalGenerators:
    """Reads the global generators. Those of Python and NumPy are slow to read, and most steps leave them alone."""

    def __init__(self) -> None:
        self._fields: list[Any] | None = None
        self._states: dict[str, Any] = {}

    def capture(self) -> dict[str, Any]:
        """Return what `rng.generator_states` does."""
        if (fields := _generator_fields()) is None or fields != self._fields:
            self._fields = fields
            self._states = rng.generator_states()
            return self._states
        return self._states | rng.torch_states()

    def used_since(self, before: dict[str, Any]) -> dict[str, Any]:
        """Return the states, then and now, of those that have moved since a `capture`."""
        now = self.capture()
        return {
            name: (old, now[name])
            for name, old in before.items()
            if old is not now[name] and not rng.is_same_state(old, now[name])
        }


def _generator_fields() -> list[Any] | None:
    """Return the fields that hold all state of Python's and NumPy's generators, or None if those are not known."""
    head_bytes = object.__basicsize__
    try:
        of_python = random.getstate.__self__  # type: ignore[attr-defined]
        if type(of_python) is not random.Random:
            return None
        fields = [
            ctypes.string_at(id(of_python) + head_bytes, _random.Random.__basicsize__ - head_bytes),
            vars(of_python)["gauss_next"],
        ]
        if "numpy" not in sys.modules:
            return fields
        legacy = sys.modules["numpy.random.mtrand"]._rand
        if type(legacy._bit_generator) is not sys.modules["numpy.random"].MT19937:
            return None
        return [*fields, cpython.native_fields(legacy), cpython.native_fields(legacy._bit_generator)]
    except (AttributeError, KeyError):
        return None
