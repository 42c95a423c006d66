"""Capture and restore the global random number generators of a process exactly.

Covers torch (CPU and this rank's GPU), `random`, and numpy if the script has imported it.
"""

from __future__ import annotations

from typing import Any

import torch

from keepstep.worker.tensors import generators, serialization
from keepstep.worker.tensors.tensor_bytes import host_bytes


def capture() -> dict[str, Any]:
    """Return a copy of the state of every global generator, by name."""
    return generators.host_state() | _device_state()


def torch_states() -> dict[str, Any]:
    """Return the part of `capture` that is PyTorch's."""
    return {"torch": torch.get_rng_state()} | _device_state()


def _device_state() -> dict[str, Any]:
    return {"cuda": torch.cuda.get_rng_state()} if torch.cuda.is_initialized() else {}


def restore(state: dict[str, Any]) -> None:
    """Restore a result of `capture`. Generators that it does not contain are left unchanged."""
    generators.set_host_state(state)
    if "cuda" in state and torch.cuda.is_available():
        torch.cuda.set_rng_state(state["cuda"])


def _packed(part: Any) -> bytes:
    return bytes(host_bytes(part)) if isinstance(part, torch.Tensor) else serialization.to_bytes(part)


def _comparable(name: str, part: Any) -> Any:
    """Return a value that is equal for equal states and, where possible, cheaper to make than the packed bytes."""
    if name == "random":
        return part
    if name == "numpy" and isinstance(part, tuple):  # a dict, unless the bit generator is MT19937
        return part[1].tobytes(), part[2:]
    return _packed(part)


class Packer:
    """Serializes captured generator states, reusing the bytes of those that have not changed."""

    def __init__(self) -> None:
        self._compared: dict[str, Any] = {}
        self._packed: dict[str, bytes] = {}

    def pack(self, state: dict[str, Any]) -> dict[str, bytes]:
        """Serialize each state in a result of `capture`. Return the previous dict if nothing has changed."""
        before = self._compared
        now = {name: _comparable(name, part) for name, part in state.items()}
        changed = [name for name in now if now[name] != before.get(name)]
        if changed or len(now) != len(before):
            self._packed = {
                name: _packed(part) if name in changed else self._packed[name] for name, part in state.items()
            }
            self._compared = now
        return self._packed


def unpacked(name: str, data: bytes) -> Any:
    """Deserialize one generator state for `restore`. Raises WireError for malformed data."""
    if name in ("torch", "cuda"):
        return torch.frombuffer(bytearray(data), dtype=torch.uint8)
    return serialization.from_bytes(data)
