"""Capture and restore the global random number generators of a process exactly.

Covers torch (CPU and this rank's GPU), `random`, numpy if the script has imported it, and the dropout of cuDNN's RNNs.
Only a restore may write to any of them. `DrawGuard` undoes what Keepstep's own calls of the script's code have drawn.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor

from keepstep.worker.process.script_threads import other_threads_cpu_ns
from keepstep.worker.tensors import generators, rnn_dropout, serialization
from keepstep.worker.tensors.tensor_bytes import device_bytes, host_bytes

#: The names of the contents of the RNN dropout's buffer, and of whether it is to be seeded anew. Records store them.
RNN_BUFFER, RNN_SEED_DUE = RNN_PARTS = ("rnn", "rnn_due")


def capture(*, stays_on_device: bool = False) -> dict[str, Any]:
    """Return a copy of all global random state, by name. With RNN dropout, this waits for the GPU's stream.

    Args:
        stays_on_device: Do not wait. The result is then only for `restore` in this process.
    """
    return generator_states() | rnn_state(stays_on_device=stays_on_device)


def generator_states() -> dict[str, Any]:
    """Return the part of `capture` that is the generators'."""
    return generators.host_state() | _device_state()


def torch_states() -> dict[str, Any]:
    """Return the part of `generator_states` that is PyTorch's."""
    return {"torch": torch.get_rng_state()} | _device_state()


def _device_state() -> dict[str, Any]:
    return {"cuda": torch.cuda.get_rng_state()} if torch.cuda.is_initialized() else {}


def rnn_state(*, stays_on_device: bool = False) -> dict[str, Any]:
    """Return the part of `capture` that is the RNN dropout's. It is empty until such a layer has been trained."""
    if (buffer := rnn_dropout.live_buffer()) is None:
        return {}
    contents = buffer.clone() if stays_on_device else bytes(device_bytes([buffer])[0])
    return {RNN_BUFFER: contents, RNN_SEED_DUE: rnn_dropout.is_seed_due(buffer.device.index)}


def restore(state: Mapping[str, Any]) -> None:
    """Restore a result of `capture`. Generators that it does not contain are left unchanged."""
    if "cuda" in state and torch.cuda.is_available():
        restore_device(state["cuda"], state)
    generators.set_host_state(state)


def restore_device(generator_state: Tensor, rnn: Mapping[str, Any]) -> None:
    """Restore the GPU's generator and a result of `rnn_state`. If that is empty, RNN dropout takes a new seed."""
    contents = rnn.get(RNN_BUFFER)
    if isinstance(contents, bytes):
        contents = torch.frombuffer(bytearray(contents), dtype=torch.uint8)
    is_loaded = contents is not None and rnn_dropout.load(contents)
    torch.cuda.set_rng_state(generator_state)
    if is_loaded and not rnn[RNN_SEED_DUE]:
        rnn_dropout.cancel_seed(torch.cuda.current_device())


def advance(states: Mapping[str, Any]) -> None:
    """Set some of the generators in `generator_states`, as if numbers had been drawn from them."""
    if on_host := {name: state for name, state in states.items() if name != "cuda"}:
        generators.set_host_state(generators.host_state() | on_host)
    if "cuda" in states:
        generators.set_state_of(torch.cuda.default_generators[torch.cuda.current_device()], states["cuda"])


class DrawGuard:
    """Notes the state of the host's global generators and of those of `gpus`, to undo later draws."""

    def __init__(self, gpus: Iterable[torch.device]) -> None:
        indices = {gpu.index for gpu in gpus}
        watched = [*generators.host_generators().values()]
        watched += [torch.cuda.default_generators[index] for index in indices]
        self._thread_times_ns = other_threads_cpu_ns()
        self._states = [(generator, generators.state_of(generator)) for generator in watched]
        self._seeded_gpus = [index for index in indices if not rnn_dropout.is_seed_due(index)]

    def undo(self, *, has_surely_drawn: bool) -> None:
        """Put back the generators that have moved. The others are not written to.

        Args:
            has_surely_drawn: Whether there is a sign that this thread has drawn. Without one, nothing is put back
                if other threads have run: a loader's thread would otherwise get the same numbers twice.
        """
        if has_surely_drawn or other_threads_cpu_ns() == self._thread_times_ns:
            for generator, state in self._states:
                if not is_same_state(state, generators.state_of(generator)):
                    generators.set_state_of(generator, state)
        # torch.compile sets the generators to their own state whenever it compiles.
        for index in filter(rnn_dropout.is_seed_due, self._seeded_gpus):
            rnn_dropout.cancel_seed(index)


def is_same_state(one: Any, other: Any) -> bool:
    """Compare two states of a generator."""
    if isinstance(one, Tensor):
        return torch.equal(one, other)
    if isinstance(one, tuple) and isinstance(one[0], str):  # numpy's default generator
        return one[2:] == other[2:] and one[1].tobytes() == other[1].tobytes()
    if isinstance(one, tuple):
        return one == other
    return serialization.to_bytes(one) == serialization.to_bytes(other)


def _packed(name: str, part: Any) -> bytes:
    if name == RNN_BUFFER:
        return bytes(part)
    return bytes(host_bytes(part)) if isinstance(part, Tensor) else serialization.to_bytes(part)


def _comparable(name: str, part: Any) -> Any:
    """Return a value that is equal for equal states and, where possible, cheaper to make than the packed bytes."""
    if name == "random":
        return part
    if name == "numpy" and isinstance(part, tuple):  # a dict, unless the bit generator is MT19937
        return part[1].tobytes(), part[2:]
    return _packed(name, part)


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
                name: _packed(name, part) if name in changed else self._packed[name]
                for name, part in state.items()
            }
            self._compared = now
        return self._packed


def unpacked(name: str, data: bytes) -> Any:
    """Deserialize one generator state for `restore`. Raises WireError for malformed data."""
    if name in ("torch", "cuda"):
        return torch.frombuffer(bytearray(data), dtype=torch.uint8)
    return bytes(data) if name == RNN_BUFFER else serialization.from_bytes(data)
