"""State that a script can change and that no object holds: global generators, native settings, the environment."""

from __future__ import annotations

import decimal
import os
import random
import sys
from typing import Any

from keepstep.transparent.snapshot.interpreter.compiler import CompilerState
from keepstep.transparent.snapshot.interpreter.settings import NativeSettings
from keepstep.transparent.snapshot.kinds.base import Scope
from keepstep.transparent.snapshot.kinds.tensors import from_bytes, to_bytes
from keepstep.transparent.snapshot.type_rules.cuda_rules import graph_captures

#: The name of the scope whose values are restored, but need not stay equal: Keepstep's own work changes them.
BOOKKEEPING = "keepstep.bookkeeping"
_OWN_VARIABLES = b"KEEPSTEP_"
_UNKNOWN_HOOKS = 1 << 30  # more than the process that wrote a snapshot without the counter has registered


class ProcessState:
    """The settings, the environment and the working directory are captured as changes since the first capture.

    What they were until then may differ between nodes, and a replacement has set it up for itself.
    """

    def __init__(self) -> None:
        self.compiler = CompilerState()
        self._settings: NativeSettings | None = None
        self._environment: dict[bytes, bytes] | None = None
        self._directory = ""

    def capture(self) -> dict[str, Any]:
        """Return the state, by labels that are no module's name."""
        self._settings = self._settings or NativeSettings()
        state: dict[str, Any] = {
            "<random>": random._inst,
            "<environment>": self._changes(),
            "<settings>": self._settings.capture(),
        }
        # If a variable holds the context, that must remain the thread's. An asyncio task may hold it for a while too.
        is_held = sys.getrefcount(decimal.getcontext()) > 2
        bookkeeping: dict[str, Any] = {"decimal": decimal.getcontext() if is_held else None}
        if (legacy := sys.modules.get("numpy.random.mtrand")) is not None:
            state["<numpy.random>"] = legacy._rand
        if (torch := sys.modules.get("torch")) is not None:
            state["<torch.random>"] = torch.default_generator
            bookkeeping["hook id"] = torch.utils.hooks.RemovableHandle.next_id
            bookkeeping["compiler"] = self.compiler.capture()
            if torch.cuda.is_initialized():
                state["<torch.cuda.random>"] = to_bytes(torch.cuda.get_rng_state())
            if captures := graph_captures():
                state["<CUDA graphs>"] = captures
        state["<bookkeeping>"] = Scope(BOOKKEEPING, bookkeeping)
        return state

    def restore(self, state: dict[str, Any]) -> None:
        """Take on a result of `capture`. The generators among it have been restored in place."""
        assert self._settings is not None
        values = state["<bookkeeping>"].values if "<bookkeeping>" in state else {}
        if (context := values.get("decimal")) is not None:
            decimal.setcontext(context)
        # Release 0.2.0 stored all of torch's flags, with None for those that it could not read.
        flags = {name: value for name, value in state.get("<torch flags>", {}).items() if value is not None}
        self._settings.restore(state.get("<settings>", flags))
        if "hook id" in values:
            # Hooks are keyed by this counter, so a new one would otherwise replace one that was restored.
            handles = sys.modules["torch"].utils.hooks.RemovableHandle
            handles.next_id = max(handles.next_id, values["hook id"])
            self.compiler.restore(values["compiler"])
        elif "torch" in sys.modules:
            sys.modules["torch"].utils.hooks.RemovableHandle.next_id += _UNKNOWN_HOOKS
        if (data := state.get("<torch.cuda.random>")) is not None:
            sys.modules["torch"].cuda.set_rng_state(from_bytes("torch.uint8", (len(data),), data))
        variables, directory = state["<environment>"]
        # No variable can have this value, so each stays a change, which the next replacement needs as well.
        self._environment = _environment() | dict.fromkeys(variables, b"\0")
        for name, value in variables.items():
            if value is None:
                os.environb.pop(name, None)
            else:
                os.environb[name] = value
        if directory is not None:
            os.chdir(directory)

    def _changes(self) -> tuple[dict[bytes, bytes | None], str | None]:
        now, directory = _environment(), _directory()
        if self._environment is None:
            self._environment, self._directory = dict(now), directory
        changed = [] if now == self._environment else sorted(now.keys() | self._environment.keys())
        variables = {
            name: now.get(name)
            for name in changed
            if now.get(name) != self._environment.get(name) and not name.startswith(_OWN_VARIABLES)
        }
        return variables, None if directory == self._directory else directory


def _environment() -> dict[bytes, bytes]:
    return os.environ._data  # type: ignore[attr-defined]  # `os.environ` would decode every item


def _directory() -> str:
    try:
        return os.getcwd()
    except OSError:  # it has been removed
        return ""
