"""Change the rank of an initialized spare in place, to another rank with the same local shapes.

Process groups, meshes, samplers and FSDP store the rank that they were created with. These objects are
collected when the spare becomes idle (scanning the heap takes up to a second) and updated when it is
promoted. DDP and DTensor specs read the rank from their group and mesh. Ranks in the script's own variables
cannot be updated: `init(symmetric=True)` promises that there are none, or that `on_rank_change` updates them.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor

from keepstep.errors import UsageError
from keepstep.model_aware.loaders.samplers import sharding_samplers
from keepstep.worker.process import torch_internals
from keepstep.worker.process.heap import tracked_objects

_UNAVAILABLE = torch_internals.why_unavailable(torch_internals.RERANK)
if not _UNAVAILABLE:
    from torch.distributed.fsdp._fully_shard._fsdp_common import (
        DataParallelMeshInfo,
        DDPMeshInfo,
        FSDPMeshInfo,
    )
    from torch.distributed.tensor._utils import _compute_local_shape_and_global_offset


class RankedGroup(Protocol):
    """The part of a process group's interface that re-ranking uses."""

    ranks: list[int]  # global ranks, by group rank

    def set_rank(self, group_rank: int, ranks: list[int]) -> None:
        """Set this process's rank in the group and the global ranks of the group's members."""


class Reranker:
    """Collects rank-dependent objects when the spare becomes idle (slow), so that `apply` is fast."""

    def __init__(self, groups: Sequence[RankedGroup], modules: Iterable[nn.Module] = ()) -> None:
        """Scan the heap. The local shapes of the sharded parameters in `modules` are checked later."""
        self._groups = list(groups)
        if _UNAVAILABLE:  # a spare can still take the rank that it was built as
            return
        objects = tracked_objects()  # `type`, since isinstance triggers lazy modules and proxies
        self._meshes = [found for found in objects if issubclass(type(found), DeviceMesh)]
        self._mesh_infos = [found for found in objects if issubclass(type(found), DataParallelMeshInfo)]
        self.samplers = sharding_samplers(objects)
        self._sharded = {
            (tuple(tensor.shape), _copies_of(tensor.device_mesh), tensor.placements)
            for module in modules
            for tensor in module.parameters()
            if isinstance(tensor, DTensor)
        }
        self._layouts = list(dict.fromkeys(map(_layout_of_root, self._meshes)))

    def check(self, old_rank: int, new_rank: int) -> None:
        """Raise UsageError if the groups of `new_rank` cannot be inferred or its local shapes differ."""
        self._group_changes(old_rank, new_rank)
        self._check_shapes(old_rank, new_rank)

    def apply(self, old_rank: int, new_rank: int) -> None:
        """Change this process from `old_rank` to `new_rank`. If it raises UsageError, nothing has changed."""
        if old_rank == new_rank:
            return
        changes = self._group_changes(old_rank, new_rank)
        self._check_shapes(old_rank, new_rank)
        for group, ranks in changes:
            group.set_rank(ranks.index(new_rank), ranks)
            _update_group_ranks(group, ranks)
        coordinates: dict[Any, tuple[int, ...] | None] = {}  # FSDP makes many meshes of one layout
        for mesh in self._meshes:
            mesh._rank = new_rank
            key = (mesh._layout, mesh._rank_map.data_ptr())
            if key not in coordinates:
                coordinates[key] = mesh._compute_coordinate_on_dim()
            mesh._coordinate_on_dim = coordinates[key]
        for info in self._mesh_infos:
            if isinstance(info, FSDPMeshInfo):
                info.shard_mesh_rank = info.shard_process_group.rank()
            if isinstance(info, DDPMeshInfo):
                info.replicate_mesh_rank = info.replicate_process_group.rank()

    # ---- groups ---------------------------------------------------------------------------------

    def _group_changes(self, old: int, new: int) -> list[tuple[RankedGroup, list[int]]]:
        if _UNAVAILABLE:
            raise UsageError(_UNAVAILABLE)
        return [(group, self._ranks_after(group.ranks, old, new)) for group in self._groups]

    def _ranks_after(self, ranks: list[int], old: int, new: int) -> list[int]:
        """Return the members of the group that has the same role for rank `new` as `ranks` has for rank
        `old`.
        """
        if new in ranks:
            return ranks
        candidates = {
            tuple(moved) for layout in self._layouts if (moved := layout.slice_after(ranks, new)) is not None
        }
        if len(candidates) != 1:
            raise UsageError(
                f"cannot infer which process group replaces the group of ranks {ranks}. Create groups "
                "with init_device_mesh, or use init(symmetric=False)."
            )
        return list(candidates.pop())

    # ---- shapes ---------------------------------------------------------------------------------

    def _check_shapes(self, old: int, new: int) -> None:
        for shape, copies, placements in self._sharded:
            shapes = [_local_shape(shape, copies, rank, placements) for rank in (old, new)]
            if shapes[0] != shapes[1]:
                raise UsageError(
                    f"the two ranks' shards of a tensor of shape {shape} have shapes {shapes[0]} and "
                    f"{shapes[1]}. Make the sharded dimension a multiple of the number of shards, or use "
                    "init(symmetric=False)."
                )


@dataclass(frozen=True)
class _Layout:
    """The coordinates of each rank in a mesh."""

    shape: tuple[int, ...]
    ranks: tuple[int, ...]  # in row-major order

    @functools.cached_property
    def coordinates_by_rank(self) -> dict[int, tuple[int, ...]]:
        all_coordinates = itertools.product(*(range(size) for size in self.shape))
        return dict(zip(self.ranks, all_coordinates, strict=True))

    @functools.cached_property
    def rank_by_coordinate(self) -> dict[tuple[int, ...], int]:
        return {coordinate: rank for rank, coordinate in self.coordinates_by_rank.items()}

    def slice_after(self, ranks: Sequence[int], new: int) -> list[int] | None:
        """Return the mesh slice parallel to `ranks` that contains `new`, or None if `ranks` is not a slice."""
        if new not in self.coordinates_by_rank or any(rank not in self.coordinates_by_rank for rank in ranks):
            return None
        members = [self.coordinates_by_rank[rank] for rank in ranks]
        varying = [len({coordinate[dim] for coordinate in members}) > 1 for dim in range(len(self.shape))]
        if len(ranks) != math.prod(itertools.compress(self.shape, varying)):
            return None
        target = self.coordinates_by_rank[new]
        return [
            self.rank_by_coordinate[
                tuple(
                    own if free else fixed
                    for own, fixed, free in zip(coordinate, target, varying, strict=True)
                )
            ]
            for coordinate in members
        ]


def _layout_of_root(mesh: DeviceMesh) -> _Layout:
    """Return the layout of the root mesh that `mesh` belongs to."""
    root = mesh._get_root_mesh()
    whole = root._layout.remap_to_tensor(root._rank_map)[0]
    return _Layout(tuple(whole.shape), tuple(whole.flatten().tolist()))


def _copies_of(mesh: DeviceMesh) -> _Layout:
    """Return the layout of all copies of a submesh within its root, with shape (copies, *mesh.shape)."""
    copies = mesh._layout.remap_to_tensor(mesh._rank_map)
    return _Layout(tuple(copies.shape), tuple(copies.flatten().tolist()))


def _local_shape(shape: Any, copies: _Layout, rank: int, placements: Any) -> tuple[int, ...] | None:
    """Return the shape of `rank`'s shard of a tensor with global `shape`, or None outside the mesh."""
    if rank not in copies.coordinates_by_rank:
        return None
    local, _ = _compute_local_shape_and_global_offset(
        shape, copies.shape[1:], list(copies.coordinates_by_rank[rank][1:]), placements, skip_offset=True
    )
    return tuple(local)


def _update_group_ranks(group: Any, ranks: Sequence[int]) -> None:
    known = dist.distributed_c10d._world.pg_group_ranks
    if group in known:
        known[group] = {rank: position for position, rank in enumerate(ranks)}
