"""List a rank's replicated state by name and classify what keeps each item equal across ranks."""

from __future__ import annotations

import zlib
from collections.abc import Callable
from typing import Any

from torch import Tensor
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

from keepstep.core.replica_comparison import Entry, Kind
from keepstep.trainer import values
from keepstep.trainer.adapters import stateful
from keepstep.trainer.adapters.protected import Protected
from keepstep.trainer.adapters.tensors import in_memory_order, local_part, version
from keepstep.trainer.adapters.wrappers import find_wrappers, with_built
from keepstep.trainer.replicas.checksums import checksums, is_plain


class Inventory:
    """The tensors and other objects that the script registered as replicated. Create it when the loop starts."""

    def __init__(self, protected: Protected) -> None:
        self._protected = protected
        wrapped: set[int] = set()
        for wrapper in find_wrappers(with_built()):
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
        self._versions: dict[str, int] = {}  # of wrapped parameters
        for name, tensor in protected.whole_tensors().items():
            if id(tensor) not in wrapped:
                if self.parameter_of(name) == name and is_plain(local_part(tensor)):
                    self.unwrapped[name] = tensor
            elif name not in buffers:
                self._versions[name] = version(tensor)

    def parameter_of(self, name: str) -> str:
        """The parameter that a tensor of optimizer state belongs to; any other name is returned unchanged."""
        owner, _, rest = name.partition("/")
        return rest.rpartition("/")[0] if owner in self._protected.optimizers else name

    def _kind(self, name: str, tensor: Tensor) -> Kind:
        parameter = self.parameter_of(name)
        if parameter in self.trained:
            return Kind.SYNCHRONIZED if parameter in self._versions else Kind.TRAINED
        frozen = self._versions.get(name) == version(tensor)  # wrapped, and never written by the script
        return Kind.SYNCHRONIZED if frozen else Kind.UNMANAGED

    def table(self, selected: Callable[[str], bool]) -> dict[str, Entry]:
        """Checksum the items whose names are selected."""
        whole = {name: one for name, one in self._protected.whole_tensors().items() if selected(name)}
        local = {
            name: in_memory_order(part) for name, one in whole.items() if is_plain(part := local_part(one))
        }
        table = {
            name: Entry(checksum, local[name].nbytes, self._kind(name, whole[name]))
            for name, checksum in checksums(local).items()
        }
        for name, owner in self._protected.objects().items():
            if selected(name):
                data = values.to_comparable(stateful.take(owner))
                table[name] = Entry(zlib.crc32(data), len(data), Kind.UNMANAGED)
        return table
