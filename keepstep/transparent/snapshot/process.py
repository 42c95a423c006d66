"""State that a script can change and that no object holds: global generators, torch's flags, the environment."""

from __future__ import annotations

import os
import random
import sys
from collections.abc import Callable
from typing import Any

from keepstep.transparent.snapshot.kinds.tensors import from_bytes, to_bytes

# The getter and setter of each flag in `torch._C`. A build may lack some.
_TORCH_FLAGS = (
    ("is_grad_enabled", "_set_grad_enabled"),
    ("get_default_dtype", "_set_default_dtype"),
    ("_get_cudnn_enabled", "_set_cudnn_enabled"),
    ("_get_cudnn_benchmark", "_set_cudnn_benchmark"),
    ("_get_cudnn_deterministic", "_set_cudnn_deterministic"),
    ("_get_cudnn_allow_tf32", "_set_cudnn_allow_tf32"),
    ("_get_float32_matmul_precision", "_set_float32_matmul_precision"),
    ("_get_mkldnn_enabled", "_set_mkldnn_enabled"),
    ("_get_flash_sdp_enabled", "_set_sdp_use_flash"),
    ("_get_mem_efficient_sdp_enabled", "_set_sdp_use_mem_efficient"),
    ("_get_math_sdp_enabled", "_set_sdp_use_math"),
    ("_get_cudnn_sdp_enabled", "_set_sdp_use_cudnn"),
    ("is_anomaly_enabled", "set_anomaly_enabled"),
)
_OWN_VARIABLES = b"KEEPSTEP_"


def _attempt(getter: Callable[[], Any] | None) -> Any:
    try:
        return None if getter is None else getter()
    except RuntimeError:  # torch refuses the old precision getters once a script has used the new setters
        return None


def _torch_state(torch: Any) -> dict[str, Any]:
    state = {getter: _attempt(getattr(torch._C, getter, None)) for getter, _ in _TORCH_FLAGS}
    state["deterministic"] = (
        torch.are_deterministic_algorithms_enabled(),
        torch.is_deterministic_algorithms_warn_only_enabled(),
    )
    return state


def _set_torch_state(torch: Any, state: dict[str, Any]) -> None:
    own = _torch_state(torch)
    for getter, setter in _TORCH_FLAGS:
        if state[getter] is not None and state[getter] != own[getter]:
            getattr(torch._C, setter)(state[getter])
    if state["deterministic"] != own["deterministic"]:
        torch.use_deterministic_algorithms(state["deterministic"][0], warn_only=state["deterministic"][1])


class ProcessState:
    """The environment and the working directory are captured as changes since the first capture.

    What they were until then may differ between nodes, and a replacement has set it up for itself.
    """

    def __init__(self) -> None:
        self._environment: dict[bytes, bytes] | None = None
        self._directory = ""

    def capture(self) -> dict[str, Any]:
        """Return the state, by labels that are no module's name."""
        state: dict[str, Any] = {"<random>": random._inst, "<environment>": self._changes()}
        if (legacy := sys.modules.get("numpy.random.mtrand")) is not None:
            state["<numpy.random>"] = legacy._rand
        if (torch := sys.modules.get("torch")) is not None:
            state["<torch.random>"] = torch.default_generator
            state["<torch flags>"] = _torch_state(torch)
            if torch.cuda.is_initialized():
                state["<torch.cuda.random>"] = to_bytes(torch.cuda.get_rng_state())
        return state

    def restore(self, state: dict[str, Any]) -> None:
        """Take on a result of `capture`. The generators among it have been restored in place."""
        if "<torch flags>" in state:
            _set_torch_state(sys.modules["torch"], state["<torch flags>"])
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
