"""Turn the storages that a rank would serve to a replacement into named tensors, and back.

A restore needs the bytes of storages, and plain PyTorch needs typed tensors. So that nothing is stored twice, a
storage is cut into the named tensors that it holds and the bytes between them, such as FSDP's padding.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.nn import Parameter

from keepstep.checkpoint.manifest import DamagedError
from keepstep.checkpoint.pieces import ShardPosition
from keepstep.transparent.checkpointing.models import NamedTensor, Path
from keepstep.transparent.problems import RestoreError
from keepstep.transparent.tensors.serving.served_state import GRADIENT, HELD
from keepstep.transparent.tensors.storages.layout import StorageLayout, has_storage
from keepstep.transparent.tensors.storages.memory import Geometry
from keepstep.worker.tensors.checksums import as_bytes
from keepstep.worker.tensors.tensors import local_part
from keepstep.worker.transfer import TensorSpec, TransferManifest


@dataclass(slots=True)
class PartContents:
    """The arguments of `keepstep.checkpoint.pieces.stage`, and what `StoredTensors` needs to invert them.

    Attributes:
        cuts: For each piece, the names of the stored tensors whose bytes make it up, and their sizes.
        absent: The named tensors that are not plain memory, and so are stored without their names.
    """

    tensors: dict[str, Tensor] = field(default_factory=dict)
    paths: dict[str, list[Path]] = field(default_factory=dict)
    groups: dict[str, str] = field(default_factory=dict)
    cuts: dict[str, list[tuple[str, int]]] = field(default_factory=dict)
    positions: dict[str, ShardPosition] = field(default_factory=dict)
    trained: set[str] = field(default_factory=set)
    absent: list[Path] = field(default_factory=list)

    def add(self, name: str, tensor: Tensor, group: str) -> None:
        self.tensors[name], self.groups[name] = tensor, group

    def add_named(self, named: NamedTensor, tensor: Tensor, group: str) -> str:
        """Store `tensor` as the value of `named`, and return its name. That is unique, because a restore relies on it."""
        name = "/".join(named.paths[0])
        while name in self.tensors:
            name += "+"
        self.add(name, tensor, group)
        self.paths[name] = named.paths
        if named.is_trained:
            self.trained.add(name)
        if named.position:
            self.positions[name] = named.position
        return name


class _Named(NamedTensor):
    """Locates a named tensor in its storage."""

    @property
    def is_model_parameter(self) -> bool:
        return not self.is_secondary and (isinstance(self.tensor, Parameter) or self.position is not None)

    @functools.cached_property
    def local(self) -> Tensor:
        return local_part(self.tensor)

    @property
    def start(self) -> int:
        return int(self.local.storage_offset()) * self.local.element_size()

    def within(self, piece: Tensor) -> Tensor:
        """Return the tensor as it is in `piece`, which may be a copy of its storage."""
        local = Geometry.of(self.local).view(piece.untyped_storage())
        if isinstance(self.tensor, DTensor):
            return DTensor(local, self.tensor._spec, requires_grad=False)
        if hasattr(self.tensor, "_st_info"):  # the placement of a tensor-parallel shard inside DDP
            vars(local)["_st_info"] = self.tensor._st_info
        return local


def split(
    pieces: Mapping[str, Tensor],
    layout: StorageLayout | None,
    named: Iterable[NamedTensor],
    originals: Mapping[int, str] = {},
    content_of: Callable[[Tensor], Tensor | None] = lambda tensor: None,
) -> PartContents:
    """Return the tensors to store for the `pieces` and `originals` of `ServedTensors`. They share its memory.

    `content_of` returns the bytes that a tensor's storage has in the snapshot.
    """
    owners = {id(piece.untyped_storage()): name for name, piece in pieces.items() if name.startswith(HELD)}
    owners |= originals
    owners |= {key: region.name for key, region in layout.by_storage.items()} if layout else {}
    distinct: dict[int, _Named] = {}
    for entry in named:
        first = _Named(entry.tensor, [], entry.position, entry.is_trained, entry.is_secondary)
        distinct.setdefault(id(entry.tensor), first).paths += entry.paths
    inside: dict[str, list[_Named]] = {}
    contents = PartContents()
    committed: dict[int, Tensor | None] = {}  # by the storage's id
    for one in distinct.values():
        if not has_storage(one.local) or (one.local.nbytes and not one.local.untyped_storage().nbytes()):
            contents.absent += one.paths
            continue
        owner = owners.get(id(one.local.untyped_storage()), "")
        if owner in pieces and _is_whole_storage(pieces[owner]):
            inside.setdefault(owner, []).append(one)
        elif type(one.local) is not Tensor:
            contents.absent += one.paths
        elif one.is_secondary:
            # After a failure the script has already updated its averages. Their large tensors are copies from the
            # commit point, so the small ones must come from there too.
            if (key := id(one.local.untyped_storage())) not in committed:
                committed[key] = content_of(one.local)
            content = committed[key]
            value = one.tensor.detach() if content is None else one.within(content)
            contents.add_named(one, value, f"secondary {one.paths[0][0]}")
        else:  # it is in the snapshot. Buffers often differ between replicas, so they get their own file.
            contents.add_named(one, one.tensor.detach(), "frozen" if one.is_model_parameter else "buffers")
    for name, piece in pieces.items():
        _cut(contents, name, piece, inside.get(name, []))
    return contents


def _is_whole_storage(piece: Tensor) -> bool:
    return piece.numel() == piece.untyped_storage().nbytes()


def _cut(contents: PartContents, name: str, piece: Tensor, inside: list[_Named]) -> None:
    group = "gradients" if name.startswith(GRADIENT) else "trained"
    if name.startswith(HELD):
        group = "frozen" if any(one.is_model_parameter for one in inside) else name
    cuts, at = contents.cuts.setdefault(name, []), 0

    def add_bytes_until(end: int) -> None:
        if end > at:
            contents.add(f"{name}@{at}", piece[at:end], group)
            cuts.append((f"{name}@{at}", end - at))

    for one in sorted(inside, key=lambda one: one.start):
        key = contents.add_named(one, one.within(piece), group)
        if one.start >= at and one.local.nbytes and one.local.is_contiguous():
            add_bytes_until(one.start)
            cuts.append((key, one.local.nbytes))
            at = one.start + one.local.nbytes
    add_bytes_until(piece.numel())


class StoredTensors:
    """A `PieceSource` that reads a checkpoint. `read` yields all stored tensors, verified."""

    def __init__(
        self,
        cuts: Mapping[str, Sequence[Sequence[Any]]],
        values: Mapping[str, Any],
        read: Callable[[], Iterable[tuple[str, Tensor]]],
    ) -> None:
        self._cuts = cuts
        self._values = values
        self._read = read

    def manifest(self, key: str, limit_s: float) -> tuple[TransferManifest, Any]:
        sizes = {name: sum(size for _, size in cuts) for name, cuts in self._cuts.items()}
        specs = tuple(TensorSpec(name, "uint8", (size,), size) for name, size in sizes.items())
        return TransferManifest(tensors=specs, values=b"", step=0, lineage=""), {**self._values, "serial": 0}

    def download(self, key: str, manifest: TransferManifest, targets: Mapping[str, Tensor]) -> int:
        """Fill `targets`. Raises DamagedError or RestoreError."""
        wanted: dict[str, Tensor] = {}
        for name, target in targets.items():
            sizes = [size for _, size in self._cuts[name]]
            if sum(sizes) != target.numel():
                raise RestoreError(
                    f"{name} has {target.numel()} bytes here, but {sum(sizes)} in the checkpoint"
                )
            if sizes:
                wanted.update(zip((part for part, _ in self._cuts[name]), target.split(sizes), strict=True))
        for name, tensor in self._read():
            if name in wanted and tensor.nbytes == wanted[name].numel():
                wanted.pop(name).copy_(as_bytes(tensor))
        if wanted:
            raise DamagedError(f"the tensor {min(wanted)} is missing or has another size")
        return sum(target.numel() for target in targets.values())

    def notify(self, key: str, number: int) -> None:
        """Nothing can write to a checkpoint while it is read."""
