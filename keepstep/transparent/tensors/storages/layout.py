"""Name the storages of the commit-point optimizers, so that a replica and a replacement agree on them."""

from __future__ import annotations

import enum
import operator
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import compress
from typing import Any

import torch
from torch import Tensor, UntypedStorage
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from keepstep.transparent.problems import RestoreError
from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot.storages import OptimizerIds
from keepstep.transparent.tensors.optim.optimizers import family_of, wrapped_names
from keepstep.transparent.tensors.storages.memory import Geometry, allocate, fits, view_of
from keepstep.transparent.tensors.storages.readings import Reading, Selection
from keepstep.transparent.tensors.storages.trees import Copier, StateCopy, tensors_in
from keepstep.worker.mirror.shard.distribution import distributed
from keepstep.worker.tensors.guard import TensorGuard
from keepstep.worker.tensors.tensors import local_tensor
from keepstep.worker.tensors.version_counters import own_versions

_COMPARISONS_BEFORE_GUARD = 3  # a layout that each step replaces is compared at most twice
_MAX_COMPARISONS_PER_GUARD = 64
_DTYPE_AND_SHAPE = operator.attrgetter("dtype", "shape")


class StorageRole(enum.Enum):
    PARAMETER = "params"
    STATE = "state"
    GROUP = "groups"  # such as a learning rate that is a tensor
    ATTRIBUTE = "attributes"


@dataclass(slots=True, eq=False)
class Region:
    """One storage. `name` is the path of its first tensor, and `ordinal` identifies that tensor's optimizer."""

    name: str
    role: StorageRole
    ordinal: int
    storage: UntypedStorage
    data: Tensor
    tensor: Tensor
    used_bytes: int = 0  # by the tensors of its role
    description: tuple[str, str, int, str] = field(init=False)

    def __post_init__(self) -> None:
        self.description = ("replica", self.name, self.data.numel(), self.data.device.type)


def has_storage(tensor: Tensor) -> bool:
    """Return whether a tensor's elements are simply the bytes of its storage."""
    return (
        tensor.layout is torch.strided
        and type(tensor).__torch_dispatch__ is Tensor.__torch_dispatch__
        and not (tensor.is_meta or tensor.is_quantized or tensor.is_nested)
        and not torch.nn.parameter.is_lazy(tensor)
    )


class OptimizerValues:
    """A copy of the Python values of some optimizers, which shares their tensors.

    Args:
        earlier: See `Copier`.

    Attributes:
        trees: One copy per optimizer, by ordinal and position in the family.
    """

    def __init__(
        self, optimizers: Mapping[int, Optimizer], earlier: Mapping[int, StateCopy] | None = None
    ) -> None:
        copier = Copier(earlier)
        self.trees: dict[tuple[int, int], dict[str, Any]] = {}
        self.states: dict[int, Any] = {}  # id of an optimizer's state -> its name for the heap
        for ordinal, optimizer in optimizers.items():
            for position, member in enumerate(family_of(optimizer)):
                self.trees[ordinal, position] = copier.optimizer(member)
                self.states.setdefault(id(member.state), ("state", ordinal, position))
        self.tensors = copier.tensors
        self.state_copies = copier.state_copies
        self.unsupported, self.opaque = copier.unsupported, copier.opaque


class StorageLayout:
    """The storages of the tensors in `OptimizerValues`. It stays valid while they are only written in place."""

    def __init__(self, values: OptimizerValues) -> None:
        self.regions: list[Region] = []
        self.by_storage: dict[int, Region] = {}
        self.parameters: dict[str, Tensor] = {}
        self.unsupported: list[tuple[str, str]] = []  # path and type
        self._owners = list(values.trees)
        self._tensors = values.tensors
        self._descriptions: dict[int, Any] = {}
        self._counters: list[Tensor] = []  # tensors whose version counters cover the regions
        self._counted: list[Region] = []
        self._locals: list[Tensor] = []
        self._selection: Selection | None = None
        self._distributed: list[tuple[Any, Tensor, Region]] = []
        for (ordinal, position), tree in values.trees.items():
            self._add_optimizer(f"optimizer{ordinal}" + f".{position}" * bool(position), ordinal, tree)
        self.by_key = {region.storage._cdata: region for region in self.regions}  # see `interception`
        self._state_copies: dict[int, StateCopy] = {}
        self.names = [region.name for region in self.regions]
        self.outside_state = [region for region in self.regions if region.role is not StorageRole.STATE]
        self._masks = {  # by ordinal, which regions are that optimizer's
            ordinal: [region.ordinal == ordinal for region in self.regions]
            for ordinal in dict.fromkeys(region.ordinal for region in self.regions)
        }
        self.views = [region.data for region in self.regions]
        self._storages = [region.storage for region in self.regions]
        self._sizes = [data.numel() for data in self.views]
        self.addresses = list(map(Tensor.data_ptr, self._locals))
        self.parameter_ids = set(map(id, self.parameters.values()))
        self.ids = OptimizerIds(storages=frozenset(self.by_storage), parameters=self.parameter_ids)
        # A DTensor has a version counter of its own, besides that of its local tensor.
        self._counters += [tensor for tensor, _, _ in self._distributed]
        self._counted += [region for _, _, region in self._distributed]
        self.total_bytes = sum(self._sizes)
        self._geometries = self._read_geometries()
        self._guard: TensorGuard | None = None
        self._comparisons = 0
        self._next_guard_at = _COMPARISONS_BEFORE_GUARD

    def _add_optimizer(self, prefix: str, ordinal: int, tree: dict[str, Any]) -> None:
        indices = {id(parameter): str(index) for index, parameter in enumerate(tree["params"])}

        def label(key: Any) -> str:
            return indices.get(key if type(key) is int else id(key)) or str(key)

        for role in StorageRole:
            for path, tensor in tensors_in(tree[role.value], f"{prefix}/{role.value}", label):
                if id(tensor) not in self._descriptions:
                    self._add_tensor(path, role, ordinal, tensor)

    def _add_tensor(self, path: str, role: StorageRole, ordinal: int, tensor: Tensor) -> None:
        local = local_tensor(tensor)
        if not has_storage(local):
            self._descriptions[id(tensor)] = None
            self.unsupported.append((path, f"{type(local).__name__} ({local.layout})"))
            return
        storage = local.untyped_storage()
        region = self.by_storage.get(id(storage))
        if region is None:
            region = Region(path, role, ordinal, storage, view_of(storage), tensor)
            self.by_storage[id(storage)] = region
            self.regions.append(region)
        if role is region.role:
            region.used_bytes += local.nbytes
        if role is StorageRole.PARAMETER:
            self.parameters[path] = tensor
        self._descriptions[id(tensor)] = (region.description, tuple(Geometry.of(local)), placement_of(tensor))
        self._locals.append(local)
        self._counters.append(local)
        self._counted.append(region)
        if isinstance(tensor, DTensor):
            self._distributed.append((tensor, tensor._local_tensor, region))

    def sample(self) -> Reading:
        """Sample all regions, none of which may be `resized`."""
        self._selection = self._selection or Selection(self._storages, sampled=True, is_reused=True)
        return Reading(self._selection)

    def guarded_values(self, optimizers: Mapping[int, Optimizer]) -> OptimizerValues | None:
        """Return the optimizers' values if the guard shows that the layout covers them. That is the usual case."""
        if self._guard is None:
            return None
        values = OptimizerValues(optimizers, self._state_copies)
        is_covered = list(values.trees) == self._owners and self._guard.holds(values.tensors)
        self._state_copies = values.state_copies if is_covered else {}
        return values if is_covered else None

    def covers(self, values: OptimizerValues) -> bool:
        """Return whether `values` has the same tensors, which view the same memory in the same way."""
        if list(values.trees) != self._owners:
            return False
        if self._guard is not None and self._guard.holds(values.tensors):
            return True
        self._guard = None
        if not cpython.same_items(values.tensors, self._tensors):
            return False
        # A guard also fails for changes that leave the layout valid, as when a GAN toggles `requires_grad` in each
        # step. It costs several comparisons to build, so each one delays the next.
        self._comparisons += 1
        is_guard_due = self._comparisons == self._next_guard_at
        guard = TensorGuard(self._tensors) if is_guard_due else None
        if is_guard_due:
            self._next_guard_at += min(self._next_guard_at, _MAX_COMPARISONS_PER_GUARD)
        if not self._is_unchanged():
            return False
        self._guard = guard
        return True

    def _is_unchanged(self) -> bool:
        return (
            all(tensor._local_tensor is local for tensor, local, _ in self._distributed)
            and list(map(Tensor.data_ptr, self._locals)) == self.addresses
            and self._read_geometries() == self._geometries
            and not self.resized()
        )

    def _read_geometries(self) -> list[Any]:
        placements = [tensor.placements for tensor, _, _ in self._distributed]
        return [*map(_DTYPE_AND_SHAPE, self._locals), *map(Tensor.stride, self._locals), *placements]

    def resized(self) -> bool:
        """Return whether the script has resized a storage. Its region must then not be read."""
        return list(map(UntypedStorage.nbytes, self._storages)) != self._sizes

    def describe(self, tensor: Tensor) -> Any:
        """Return what `Binder.bind` needs to place a tensor."""
        return self._descriptions[id(tensor)]

    def labels(self) -> dict[str, str]:
        """Return a name for users of each region: it has the parameter's name, if a wrapper knows that."""
        wrapped, found = wrapped_names(), {}
        for region in self.regions:
            prefix, role, index, *rest = region.name.split("/")
            parameter = self.parameters.get(f"{prefix}/{StorageRole.PARAMETER.value}/{index}")
            known = region.role in (StorageRole.PARAMETER, StorageRole.STATE) and id(parameter) in wrapped
            found[region.name] = "/".join([prefix, role, wrapped[id(parameter)] if known else index, *rest])
        return found if len(set(found.values())) == len(found) else {name: name for name in found}

    def versions(self) -> list[int]:
        return own_versions(self._counters)

    def written_since(self, earlier: Sequence[int]) -> set[Region]:
        """Return the regions whose version counters have moved. Writes through `.data` move none."""
        now = self.versions()
        if now == earlier:
            return set()
        counted = zip(self._counted, now, earlier, strict=True)
        return {region for region, new, old in counted if new != old}

    def digests(self, samples: Reading) -> dict[str, int]:
        """Reduce the regions' samples to one number per optimizer, which is equal on replicas."""
        if len(self._masks) == 1:
            return {str(ordinal): zlib.crc32(samples.joined) for ordinal in self._masks}
        return {
            str(ordinal): zlib.crc32(b"".join(compress(samples.values, mask)))
            for ordinal, mask in self._masks.items()
        }


def placement_of(tensor: Tensor) -> Any:
    """Return the global shape, strides and placements of a DTensor, or None."""
    if not isinstance(tensor, DTensor):
        return None
    return (tuple(tensor.shape), tensor.stride(), tuple(map(repr, tensor.placements)))


def distribute(local: Tensor, placement: Any, parameters: Sequence[Tensor]) -> Tensor:
    """Invert `placement_of`, on the mesh of one of `parameters`. Raises RestoreError."""
    if placement is None:
        return local
    shape, stride, names = placement
    candidates = [one for one in parameters if isinstance(one, DTensor) and len(one.placements) == len(names)]
    if not candidates:
        raise RestoreError("the replica's optimizer holds a DTensor on a mesh that no parameter uses")
    like = next((one for one in candidates if one.shape == shape), candidates[0])
    try:
        return distributed(local, (names, shape), like, stride)
    except ValueError:
        raise RestoreError(f"the replica's optimizer holds a DTensor with the placements {names}") from None


class Binder:
    """Chooses, in a replacement, the storage into which each of the replica's regions is received."""

    def __init__(self) -> None:
        self.storages: dict[str, UntypedStorage] = {}  # by the region's name
        self.descriptions: dict[int, Any] = {}  # by the storage's id
        self._claimed: dict[int, UntypedStorage] = {}

    def claim(self, existing: UntypedStorage | None, size_bytes: int, device_type: str) -> UntypedStorage:
        """Return `existing` if it fits and has no other use yet, otherwise a new storage."""
        if existing is None or id(existing) in self._claimed or not fits(existing, size_bytes, device_type):
            existing = allocate(size_bytes, device_type)
        self._claimed[id(existing)] = existing
        return existing

    def storage(self, description: Any, existing: UntypedStorage | None) -> UntypedStorage:
        _, name, size_bytes, device_type = description
        storage = self.storages.get(name)
        if storage is None or not fits(storage, size_bytes, device_type):
            storage = self.storages[name] = self.claim(existing, size_bytes, device_type)
            self.descriptions[id(storage)] = tuple(description)
        return storage

    def bind(
        self,
        description: Any,
        existing: Tensor | None,
        parameters: Sequence[Tensor],
        *,
        in_place: bool = False,
    ) -> Tensor:
        """Return the tensor that `StorageLayout.describe` described. Raises RestoreError.

        That is `existing` if it has the right geometry, or if `in_place` says that it is a parameter.
        """
        if description is None:
            raise RestoreError("the replica's optimizer holds a tensor that is not plain memory")
        region, fields, placement = description
        geometry = Geometry(*fields)
        own = None
        if existing is not None and placement_of(existing) == placement:
            local = local_tensor(existing)
            if has_storage(local) and Geometry.of(local) == geometry:
                own = local.untyped_storage()
        storage = self.storage(region, own)
        if existing is not None and storage is own:
            return existing
        view = geometry.view(storage)
        if existing is None or not in_place:
            return distribute(view, placement, parameters)
        if placement is not None or existing.shape != view.shape:
            raise RestoreError(f"parameter {region[1]} has another shape or sharding on the replica")
        existing.data = view
        return existing
