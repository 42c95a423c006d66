"""Serialize and restore host random number generators: those of torch, `random` and numpy, and explicit ones.

Samplers, augmentations and dropout may draw from any of them. Device generators are not handled here.
"""

from __future__ import annotations

import random
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from keepstep.errors import UsageError
from keepstep.worker.tensors import serialization


def host_generators() -> dict[str, Any]:
    """Return the host's global generators: "random", "torch" and, once `numpy.random` is imported, "numpy"."""
    found = {"random": random._inst, "torch": torch.default_generator}
    if (legacy := getattr(sys.modules.get("numpy.random.mtrand"), "_rand", None)) is not None:
        found["numpy"] = legacy
    return found


def host_state() -> dict[str, Any]:
    """Return a copy of the state of the global generators: "torch", "random" and, once imported, "numpy"."""
    state: dict[str, Any] = {"torch": torch.get_rng_state(), "random": random.getstate()}
    numpy = sys.modules.get("numpy")
    if numpy is not None and hasattr(numpy, "random"):
        state["numpy"] = numpy.random.get_state()
    return state


def set_host_state(state: Mapping[str, Any]) -> None:
    """Restore the result of `host_state`. NumPy's generator is left alone if it was not captured."""
    torch.set_rng_state(state["torch"])
    random.setstate(state["random"])
    numpy = sys.modules.get("numpy")
    if numpy is not None and state.get("numpy") is not None:
        numpy.random.set_state(state["numpy"])


def capture(generators: Sequence[Any] = ()) -> bytes:
    """Serialize the global host generators and `generators` (about 12 KB)."""
    host = host_state()
    return serialization.to_bytes(
        {
            "torch": host["torch"],
            "python": host["random"],
            "numpy": host.get("numpy"),
            "others": [state_of(generator) for generator in generators],
        }
    )


def restore(captured: bytes, generators: Sequence[Any] = ()) -> None:
    """Restore a result of `capture`. Raises UsageError if the number of generators differs."""
    states = serialization.from_bytes(captured)
    if len(states["others"]) != len(generators):
        raise UsageError(
            f"The data loader has {len(generators)} random generators, but its saved state has "
            f"{len(states['others'])}. Build the same loader in every process."
        )
    set_host_state({**states, "random": states["python"]})
    for generator, state in zip(generators, states["others"], strict=True):
        set_state_of(generator, state)


def capture_each(generators: Sequence[Any]) -> bytes:
    """Serialize only `generators`. The result is empty if there are none."""
    return serialization.to_bytes([state_of(generator) for generator in generators]) if generators else b""


def restore_each(captured: bytes, generators: Sequence[Any]) -> None:
    """Restore a result of `capture_each`."""
    for generator, state in zip(
        generators, serialization.from_bytes(captured) if captured else (), strict=True
    ):
        set_state_of(generator, state)


def is_generator(value: Any) -> bool:
    """Return whether `value` is a generator whose state can be saved."""
    if isinstance(value, (torch.Generator, random.Random)):
        return not isinstance(value, random.SystemRandom)
    numpy = sys.modules.get("numpy")
    return numpy is not None and isinstance(value, (numpy.random.Generator, numpy.random.RandomState))


def state_of(generator: Any) -> Any:
    """Return the state of one generator (see `is_generator`)."""
    if isinstance(generator, torch.Generator):
        return generator.get_state()
    if isinstance(generator, random.Random):
        return generator.getstate()
    if hasattr(generator, "bit_generator"):
        return generator.bit_generator.state
    return generator.get_state(legacy=False)


def set_state_of(generator: Any, state: Any) -> None:
    """Restore a result of `state_of`, and change nothing else."""
    if isinstance(generator, torch.Generator):
        # Setting a GPU's default generator makes cuDNN's RNN dropout take a new seed. Setting an alias does not.
        alias = generator.graphsafe_get_state() if generator.device.type == "cuda" else generator
        alias.set_state(state)
    elif isinstance(generator, random.Random):
        generator.setstate(state)
    elif hasattr(generator, "bit_generator"):
        generator.bit_generator.state = state
    else:
        generator.set_state(state)
