"""Weights that the script changes elsewhere than in its update: ahead of the gate, behind the block, or in an aside.

A step that is served again would find them changed. Such code mostly writes through `.data`, which no version
counts: so a few values of a few tensors are kept at each step's start, and compared in the first steps and before a redo.
"""

from __future__ import annotations

import ctypes
from typing import TYPE_CHECKING

import torch
from torch import Tensor
from torch.nn import Parameter

from keepstep.errors import UsageError
from keepstep.exit_codes import EXIT_PEER_LOST
from keepstep.trainer.rank_state.recorder import CHANGED_EARLY, REFUSED_STEPS
from keepstep.trainer.state.tensors import in_memory_order, local_part

if TYPE_CHECKING:
    from keepstep.trainer.runtime.session import Session

TENSORS = 2  # of each protected module, among its trained ones and among the others
BYTES = 64  # of each

Sample = bytes | Tensor  # a device's stays there: to fetch it would make every step wait

BEHIND = (
    "{name} is changed behind `with step:`, which is reached after a lost step, too: it would be changed twice. "
    "Move that into the block, after optimizer.step()."
)
SPOILT = (
    "{name} is not what it was when the lost step began. Change weights in the block, after optimizer.step(); "
    "what is swapped in for a while goes back in a `finally:`."
)


class Strays:
    """Refuses while no harm is done; later a worker whose state is spoilt ends, and is replaced."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._chosen = [
            one for kind in session.protected.weights() for one in kind[:: -(-len(kind) // TENSORS)]
        ]
        self._kept: list[Sample] = []
        self._step = -1  # of which they are the start

    def committed(self) -> None:
        """The script goes on behind a block with an update."""
        if self._session.machine.step_count <= REFUSED_STEPS:
            self._keep()

    def step_begins(self) -> None:
        """Raises UsageError."""
        if (name := self._changed()) is not None:
            raise UsageError(BEHIND.format(name=name))
        self._keep()

    def before_gate(self) -> None:
        """Raises UsageError. The first forward may initialise weights: it is never served again."""
        if 0 < self._step <= REFUSED_STEPS and (name := self._changed()) is not None:
            raise UsageError(CHANGED_EARLY.format(name=name, size="a parameter"))

    def before_redo(self) -> None:
        """Does not return where the state is spoilt."""
        if (name := self._changed()) is not None:
            self._session.leave(SPOILT.format(name=name), status=EXIT_PEER_LOST)

    def forget(self) -> None:
        """Another state has taken this one's place."""
        self._step = -1

    def _keep(self) -> None:
        self._kept, self._step = self._samples(), self._session.machine.step_count

    def _samples(self) -> list[Sample]:
        return [_sample(tensor) for _, tensor in self._chosen]

    def _changed(self) -> str | None:
        if self._step != self._session.machine.step_count:
            return None
        for (name, _), then, now in zip(self._chosen, self._kept, self._samples(), strict=True):
            if len(then) == len(now) and _fetched(then) != _fetched(now):
                return name
        return None


def _sample(tensor: Tensor) -> Sample:
    """From the middle: an embedding may begin with a row that never changes. Empty, of what is not plainly here."""
    if type(tensor) is not Parameter:
        tensor = local_part(tensor)
    if type(tensor) not in (Parameter, Tensor) or tensor.layout is not torch.strided:
        return b""
    if not tensor.is_contiguous() and not (tensor := in_memory_order(tensor)).is_contiguous():
        return b""
    address, size = tensor.data_ptr(), tensor.nbytes
    if not address:
        return b""
    begin = max(0, size // 2 - BYTES)
    if tensor.is_cpu:  # at every step, when caches are cold: operators would take several times as long
        return ctypes.string_at(address + begin, min(BYTES, size))
    return tensor.detach().view(-1).view(torch.uint8)[begin : begin + BYTES].clone()


def _fetched(sample: Sample) -> bytes:
    return sample if isinstance(sample, bytes) else bytes(sample.tolist())
