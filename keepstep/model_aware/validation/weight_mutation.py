"""Detect weights that are modified before the commit barrier, after the `with step` block, or in an aside.

A retried step would start from the modified values. Such code usually writes through `.data`, which does not
increment the version counter. A few tensors are therefore sampled at the start of each step, and the samples
are compared during the first steps and before a retry.
"""

from __future__ import annotations

import ctypes
from typing import TYPE_CHECKING

import torch
from torch import Tensor
from torch.nn import Parameter

from keepstep.errors import UsageError
from keepstep.exit_codes import EXIT_PEER_LOST
from keepstep.model_aware.state.recorder import CHANGED_EARLY, STRICT_STEPS
from keepstep.worker.tensors.tensors import in_memory_order, local_part

if TYPE_CHECKING:
    from keepstep.model_aware.session import ModelAwareSession

SAMPLED_TENSORS = 2  # sampled per registered module, from both its trained and its untrained parameters
SAMPLE_BYTES = 64  # per sampled tensor

Sample = bytes | Tensor  # a device sample stays on the device, to avoid a sync at every step

CHANGED_AFTER_BLOCK = (
    "{name} is modified after the `with step:` block. That code also runs after an interrupted step, "
    "so the change would be applied twice. Move it into the block, after optimizer.step()."
)
CHANGED_BEFORE_RETRY = (
    "{name} has changed since the start of the interrupted step. Modify weights only inside the `with "
    "step:` block, after optimizer.step(), and undo temporary swaps in a `finally:` clause."
)


class WeightMutationChecker:
    """Raises UsageError during the first steps. Later, a worker with modified weights exits and is replaced."""

    def __init__(self, session: ModelAwareSession) -> None:
        self._session = session
        kinds = session.protected.weights()
        self._sampled = [one for kind in kinds for one in kind[:: -(-len(kind) // SAMPLED_TENSORS)]]
        self._checked_count = len(self._sampled)
        if (
            session.checkpoints.enabled
        ):  # only for `are_unchanged`: a half-undone swap shows in the last tensor
            self._sampled += [kind[-1] for kind in kinds]
        self._saved: list[Sample] = []
        self._step = -1  # the step at whose start the samples were taken

    def committed(self) -> None:
        """Sample the weights after a committed block, during the first steps."""
        if self._session.machine.step_count <= STRICT_STEPS:
            self._save_samples()

    def step_begins(self) -> None:
        """Sample the weights. Raises UsageError if they changed since the previous block ended."""
        if (name := self._changed()) is not None:
            raise UsageError(CHANGED_AFTER_BLOCK.format(name=name))
        self._save_samples()

    def before_barrier(self) -> None:
        """Raise UsageError if the weights changed. Step 0 is exempt: it may initialize them and is never
        retried.
        """
        if 0 < self._step <= STRICT_STEPS and (name := self._changed()) is not None:
            raise UsageError(CHANGED_EARLY.format(name=name, size="a parameter"))

    def before_retry(self) -> None:
        """Exit the worker if the weights changed since the step started."""
        if (name := self._changed()) is not None:
            self._session.terminate(CHANGED_BEFORE_RETRY.format(name=name), status=EXIT_PEER_LOST)

    def are_unchanged(self) -> bool:
        """Return whether the weights seem to be those of the step's start, and no swap is under way."""
        return self._changed(len(self._sampled)) is None

    def forget(self) -> None:
        """Discard the samples after a state transfer."""
        self._step = -1

    def _save_samples(self) -> None:
        self._saved, self._step = self._samples(), self._session.machine.step_count

    def _samples(self) -> list[Sample]:
        return [_sample(tensor) for _, tensor in self._sampled]

    def _changed(self, count: int | None = None) -> str | None:
        if self._step != self._session.machine.step_count:
            return None
        compared = self._sampled[: self._checked_count if count is None else count]
        for (name, tensor), before in zip(compared, self._saved, strict=False):
            now = _sample(tensor)
            if len(before) == len(now) and _to_bytes(before) != _to_bytes(now):
                return name
        return None


def _sample(tensor: Tensor) -> Sample:
    """Return bytes from the middle of `tensor`, or none if its memory cannot be read directly.

    The start is avoided because an embedding's first row may never change.
    """
    if type(tensor) is not Parameter:
        tensor = local_part(tensor)
    if type(tensor) not in (Parameter, Tensor) or tensor.layout is not torch.strided:
        return b""
    if not tensor.is_contiguous() and not (tensor := in_memory_order(tensor)).is_contiguous():
        return b""
    address, size = tensor.data_ptr(), tensor.nbytes
    if not address:
        return b""
    begin = max(0, size // 2 - SAMPLE_BYTES)
    if tensor.is_cpu:  # runs at every step with cold caches, where torch operators are several times slower
        return ctypes.string_at(address + begin, min(SAMPLE_BYTES, size))
    return tensor.detach().view(-1).view(torch.uint8)[begin : begin + SAMPLE_BYTES].clone()


def _to_bytes(sample: Sample) -> bytes:
    return sample if isinstance(sample, bytes) else bytes(sample.tolist())
