"""List a rank's replicated state by name, and classify each item by how it is kept equal across ranks."""

from __future__ import annotations

import zlib
from collections.abc import Callable
from typing import Any

from torch import Tensor
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

from keepstep.core.replicas.comparison import ReplicaEntry, ReplicaKind
from keepstep.model_aware.state import stateful
from keepstep.model_aware.state.registry import Protected
from keepstep.worker.tensors import serialization
from keepstep.worker.tensors.checksums import checksums, is_plain
from keepstep.worker.tensors.tensors import in_memory_order, local_part, version
from keepstep.worker.tensors.wrappers import find_wrappers, with_wrappers

SAMPLED_ELEMENTS = 64


class _Frozen:
    """Distinguishes a script's write to an untrained parameter, such as a target network's, from corruption.

    Writes through `.data` leave the version unchanged, but unlike a memory fault they affect the whole
    tensor.
    """

    def __init__(self, tensor: Tensor) -> None:
        self._version, self._sample = version(tensor), _sample(tensor)
        self._checksum: int | None = None

    def was_written(self, tensor: Tensor, checksum: int) -> bool:
        if checksum == self._checksum:
            return False  # the usual case needs no read from the device
        self._checksum, sample = checksum, _sample(tensor).to(self._sample.device)
        if version(tensor) != self._version or sample.shape != self._sample.shape:
            return True
        return int((sample != self._sample).sum()) >= min(2, sample.numel())


def _sample(tensor: Tensor) -> Tensor:
    flat = in_memory_order(local_part(tensor)).reshape(-1)
    return flat[:: flat.numel() // SAMPLED_ELEMENTS + 1].clone()


class ReplicaInventory:
    """The tensors and other objects that the script registered as replicated. Create it when the loop starts."""

    def __init__(self, protected: Protected) -> None:
        self._protected = protected
        wrapped: set[int] = set()
        for wrapper in find_wrappers(with_wrappers()):
            wrapped.update(map(id, wrapper.buffers()))
            if isinstance(wrapper, FSDPModule):
                wrapped.update(id(one) for one in wrapper.parameters() if isinstance(one, DTensor))
            else:
                ddp: Any = wrapper
                named = ddp.module.named_parameters()
                wrapped.update(id(one) for name, one in named if name not in ddp.parameters_to_ignore)
        self.trained = set(protected.parameters())
        buffers = protected.buffers()
        self.unwrapped: dict[str, Tensor] = {}  # parameters and buffers outside DDP and FSDP
        self._wrapped: dict[str, Tensor] = {}  # parameters
        self._frozen: dict[str, _Frozen] = {}
        for name, tensor in protected.whole_tensors().items():
            if id(tensor) not in wrapped:
                if self.parameter_of(name) == name and is_plain(local_part(tensor)):
                    self.unwrapped[name] = tensor
            elif name not in buffers:
                self._wrapped[name] = tensor
        self.watch_frozen()

    def watch_frozen(self) -> None:
        """Take the current values of wrapped, untrained parameters as their reference, as after a copy."""
        untrained = ((name, one) for name, one in self._wrapped.items() if name not in self.trained)
        self._frozen = {name: _Frozen(one) for name, one in untrained if is_plain(local_part(one))}

    def parameter_of(self, name: str) -> str:
        """Return the parameter that an optimizer state tensor belongs to. Other names are returned unchanged."""
        owner, _, rest = name.partition("/")
        return rest.rpartition("/")[0] if owner in self._protected.optimizers else name

    def _kind(self, name: str, tensor: Tensor, checksum: int) -> ReplicaKind:
        parameter = self.parameter_of(name)
        if parameter in self.trained:
            return ReplicaKind.SYNCHRONIZED if parameter in self._wrapped else ReplicaKind.TRAINED
        if name in self._frozen and self._frozen[name].was_written(tensor, checksum):
            del self._frozen[name]
        return ReplicaKind.SYNCHRONIZED if name in self._frozen else ReplicaKind.UNMANAGED

    def table(self, selected: Callable[[str], bool]) -> dict[str, ReplicaEntry]:
        """Checksum the items whose names are selected."""
        whole = {name: one for name, one in self._protected.whole_tensors().items() if selected(name)}
        local = {
            name: in_memory_order(part) for name, one in whole.items() if is_plain(part := local_part(one))
        }
        table = {
            name: ReplicaEntry(checksum, local[name].nbytes, self._kind(name, whole[name], checksum))
            for name, checksum in checksums(local).items()
        }
        for name, owner in self._protected.objects().items():
            if selected(name):
                data = serialization.to_comparable(stateful.snapshot(owner))
                table[name] = ReplicaEntry(zlib.crc32(data), len(data), ReplicaKind.UNMANAGED)
        return table
