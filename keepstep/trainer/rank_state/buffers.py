"""The buffers of the protected modules: where they are, which ones a step changes, and how they are put back."""

from __future__ import annotations

from collections.abc import Collection, Mapping

import torch
from torch import Tensor, nn

from keepstep.trainer.state.fingerprint import digest
from keepstep.trainer.state.optimizers import Shape, fits
from keepstep.trainer.state.tensors import dtype_named, in_memory_order, local_part, version

_COMPARED_STEPS = 3
_COMPARED_BYTES = 256 << 20


class Buffers:
    """All buffers within `modules`, by name. A module may put another tensor in the place of one, of any shape."""

    def __init__(self, modules: Mapping[str, nn.Module]) -> None:
        # Where each is looked up: walking all modules at every step would cost too much.
        self._slots: dict[str, tuple[nn.Module, str]] = {}
        seen: set[int] = set()
        for prefix, module in modules.items():
            for path, part in module.named_modules(prefix=prefix):
                for key, buffer in part._buffers.items():
                    if buffer is None or id(buffer) not in seen:
                        seen.add(id(buffer))
                        self._slots[f"{path}.{key}"] = part, key
        self._then: dict[str, tuple[Tensor, int]] = {}
        self._contents: dict[str, Tensor] = {}
        self._compared_steps = 0
        self._copies: dict[str, Tensor] = {}

    def now(self) -> dict[str, Tensor]:
        """Those that are not None."""
        slots = self._slots.items()
        return {name: one for name, (part, key) in slots if (one := part._buffers.get(key)) is not None}

    # ---- within a step --------------------------------------------------------------------------

    def watch(self) -> None:
        """At a step's start: remember their versions."""
        if not self._slots:
            return
        buffers = self.now()
        self._contents = {}
        for name, buffer in buffers.items():
            if self._is_changed(name, buffer):
                self._copies.pop(name, None)
                self._then[name] = buffer, version(buffer)
        if self._compared_steps < _COMPARED_STEPS:
            self._compared_steps += 1
            if sum(buffer.nbytes for buffer in buffers.values()) <= _COMPARED_BYTES:
                self._contents = {name: buffer.detach().clone() for name, buffer in buffers.items()}

    def copy(self, changing: Collection[str], most_bytes: int) -> None:
        """Behind `watch`, for `put_back`: those that are known to be `changing`, and all small ones, which may begin to.

        What stands still is copied once.
        """
        for name, (buffer, _) in self._then.items():
            if name in changing or (name not in self._copies and buffer.nbytes <= most_bytes):
                self._copies[name] = buffer.detach().clone()

    def changed(self) -> list[str]:
        """Names of those that changed, or were replaced, since `watch`.

        Running statistics of normalisation layers are always among them, and buffers that change behind
        PyTorch's version counter (as those do) are found by their content in the first steps.
        """
        if not self._slots:
            return []
        return [name for name, buffer in self.now().items() if self._is_changed(name, buffer)]

    def _is_changed(self, name: str, buffer: Tensor) -> bool:
        before, then = self._then.get(name, (None, 0))
        if before is not buffer or then != version(buffer):
            return True
        if isinstance(self._slots[name][0], nn.modules.batchnorm._NormBase):
            return True
        content = self._contents.get(name)
        # By digest only when unequal: a NaN differs from itself.
        return content is not None and not torch.equal(content, buffer) and digest(content) != digest(buffer)

    def put_back(self, changing: Collection[str]) -> None:
        """Make them what `copy` has found."""
        self.load({name: self._copies[name] for name in self._copies.keys() & {*changing, *self.changed()}})

    def forget(self) -> None:
        """A transfer has written them, which no version counts."""
        self._copies = {}

    # ---- from elsewhere -------------------------------------------------------------------------

    def load(self, tensors: Mapping[str, Tensor]) -> None:
        """Give these buffers the values and the shapes of `tensors`."""
        held = self.now()
        for name, tensor in tensors.items():
            own = held.get(name)
            if own is None or (own.shape, own.dtype) != (tensor.shape, tensor.dtype):
                own = self._renew(name, tuple(tensor.shape), tensor.dtype)
            own.detach().copy_(tensor)

    def fit(self, spec: Mapping[str, Shape]) -> dict[str, Tensor]:
        """Where to receive those that have another shape at a twin."""
        held, found = self.now(), {}
        for name in self._slots.keys() & spec.keys():
            if name not in held or not fits(in_memory_order(local_part(held[name])), spec[name]):
                dtype, shape = spec[name]
                found[name] = self._renew(name, shape, dtype_named(dtype))
        return found

    def _renew(self, name: str, shape: tuple[int, ...], dtype: torch.dtype) -> Tensor:
        """An empty tensor that takes a buffer's place. A cache stays rather than shrink: its module may know its length."""
        part, key = self._slots[name]
        old = part._buffers.get(key)
        beside = next(part.parameters(), None) if old is None else old
        new = torch.empty(shape, dtype=dtype, device=None if beside is None else beside.device)
        if old is None or key not in part._non_persistent_buffers_set or new.numel() >= old.numel():
            part._buffers[key] = new
        return new
