"""State that a script can change and that no object holds: global generators, native settings, the environment."""

from __future__ import annotations

import decimal
import random
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from keepstep.transparent.process.script_environment import ScriptEnvironment
from keepstep.transparent.snapshot.images.fields import only_child
from keepstep.transparent.snapshot.images.image import Image
from keepstep.transparent.snapshot.images.nodes import edges
from keepstep.transparent.snapshot.interpreter import library_values
from keepstep.transparent.snapshot.interpreter.compiler import CompilerState
from keepstep.transparent.snapshot.interpreter.settings import LogLevels, NativeSettings
from keepstep.transparent.snapshot.kinds.base import Scope
from keepstep.transparent.snapshot.kinds.tensors import from_bytes, to_bytes
from keepstep.transparent.snapshot.type_rules.cuda_rules import graph_captures

#: The name of the scope whose values are restored, but need not stay equal: Keepstep's own work changes them.
BOOKKEEPING = "keepstep.bookkeeping"
#: The root that holds the working directory and the variables that the setup has set.
SETUP_ENVIRONMENT = "<environment of the setup>"
_TRAINING_ENVIRONMENT = "<environment of training>"
_LIBRARY_VALUES = "<values of libraries>"
_CUDA_RANDOM = "<torch.cuda.random>"
_RNN_DROPOUT = "<RNN dropout>"
_UNKNOWN_HOOKS = 1 << 30  # more than the process that wrote a snapshot without the counter has registered


def _rng() -> ModuleType:
    """Import the module that handles the GPU's random state. It needs torch, which this module must not."""
    from keepstep.worker.tensors import rng

    return rng


class ProcessState:
    """Captures and restores that state. The first capture marks the end of the setup.

    Attributes:
        library_values: A result of `library_values.encode`.
        rank_pages: What the next restore passes to `library_values.restore`.
    """

    def __init__(self) -> None:
        self.compiler = CompilerState()
        self.library_values = library_values.encode(())
        self.rank_pages: tuple[bytes, ...] = ()
        self._settings: NativeSettings | None = None
        self._log_levels: LogLevels | None = None
        self._environment: ScriptEnvironment | None = None

    def capture(self) -> dict[str, Any]:
        """Return the state, by labels that are no module's name."""
        self._settings = self._settings or NativeSettings()
        self._environment = self._environment or ScriptEnvironment()
        from_setup, from_training = self._environment.capture()
        state: dict[str, Any] = {
            "<random>": random._inst,
            # A process on another node keeps some values of its own, so these need not stay equal.
            SETUP_ENVIRONMENT: Scope(BOOKKEEPING, {"assignments": from_setup}),
            _TRAINING_ENVIRONMENT: Scope(BOOKKEEPING, {"assignments": from_training}),
            _LIBRARY_VALUES: Scope(BOOKKEEPING, {"assignments": self.library_values}),
            "<settings>": self._settings.capture(),
        }
        # If a variable holds the context, that must remain the thread's. An asyncio task may hold it for a while too.
        is_held = sys.getrefcount(decimal.getcontext()) > 2
        bookkeeping: dict[str, Any] = {"decimal": decimal.getcontext() if is_held else None}
        self._log_levels = self._log_levels or LogLevels()
        bookkeeping["log levels"] = self._log_levels.capture()
        if (legacy := sys.modules.get("numpy.random.mtrand")) is not None:
            state["<numpy.random>"] = legacy._rand
        if (torch := sys.modules.get("torch")) is not None:
            state["<torch.random>"] = torch.default_generator
            bookkeeping["hook id"] = torch.utils.hooks.RemovableHandle.next_id
            bookkeeping["compiler"] = self.compiler.capture()
            if torch.cuda.is_initialized():
                state[_CUDA_RANDOM] = to_bytes(torch.cuda.get_rng_state())
                if rnn := _rng().rnn_state():
                    # cuDNN does not promise to initialize every byte. A real difference shows in a drill's steps.
                    state[_RNN_DROPOUT] = Scope(BOOKKEEPING, rnn)
            if captures := graph_captures():
                state["<CUDA graphs>"] = captures
        state["<bookkeeping>"] = Scope(BOOKKEEPING, bookkeeping)
        return state

    def restore(self, state: dict[str, Any]) -> None:
        """Take on a result of `capture`. The generators among it have been restored in place."""
        assert self._settings is not None and self._log_levels is not None
        values = state["<bookkeeping>"].values if "<bookkeeping>" in state else {}
        if (context := values.get("decimal")) is not None:
            decimal.setcontext(context)
        self._log_levels.restore(values.get("log levels", {}))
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
        if (data := state.get(_CUDA_RANDOM)) is not None:
            rnn = state[_RNN_DROPOUT].values if _RNN_DROPOUT in state else {}
            _rng().restore_device(from_bytes("torch.uint8", (len(data),), data), rnn)
        if (released := state.get("<environment>")) is not None:
            assert self._environment is not None
            self._environment.restore_released(*released)

    def restore_environment(self, image: Image, build: Callable[[Any], Any]) -> None:
        """Call this before other objects are built: they open relative paths, and start processes that inherit.

        Args:
            build: Returns the value of a node's child.
        """
        assert self._environment is not None
        roots = edges(image.table[image.header.root], image.table)

        def stored(label: str) -> str | None:
            if label not in roots:
                return None
            [key] = roots[label]
            return build(only_child(image.table[key]))

        self._environment.restore(stored(SETUP_ENVIRONMENT), stored(_TRAINING_ENVIRONMENT))
        # The first update initializes CUDA even in a job on CPUs, and a warm-up ends before it. The snapshot then
        # refers to functions that `torch.cuda` has only afterwards.
        if _CUDA_RANDOM in roots and (torch := sys.modules.get("torch")) and torch.cuda.is_available():
            torch.cuda.init()
        # A library's variable that has changed since is adopted, and its restore comes later.
        if (values := stored(_LIBRARY_VALUES)) is not None:
            self.library_values = library_values.restore(values, self.rank_pages)
        self.rank_pages = ()
