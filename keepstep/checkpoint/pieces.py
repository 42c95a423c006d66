"""Copy a rank's tensors to host memory, and locate each shard in its whole tensor."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from keepstep import gpu_waits
from keepstep.checkpoint.manifest import CheckpointError

KeyPath = tuple[str, ...]  # nested keys in a state dict, such as ("model", "fc.weight")


@dataclass(frozen=True, slots=True)
class ShardPosition:
    """Where a shard lies in its whole tensor.

    Attributes:
        mesh: The lowest rank of its device mesh. This separates pipeline stages that use the same names.
    """

    size: tuple[int, ...]
    offsets: tuple[int, ...]
    mesh: int


@dataclass(frozen=True, slots=True)
class Piece:
    """One local tensor of a rank.

    Attributes:
        paths: The names under which plain PyTorch loads it.
        group: Pieces of different groups never share a file.
        position: None for a tensor that is not a shard.
        is_trained: Whether it is a weight that is being trained. Other tensors may hold NaN on purpose.
    """

    name: str
    tensor: Tensor
    paths: tuple[KeyPath, ...] = ()
    group: str = ""
    position: ShardPosition | None = None
    is_trained: bool = False


def stage(
    tensors: Mapping[str, Tensor],
    *,
    paths: Mapping[str, Sequence[KeyPath]] = {},
    groups: Mapping[str, str] = {},
    positions: Mapping[str, ShardPosition] = {},
    trained: Collection[str] = (),
    rank: int | None = None,
    copy: bool = True,
) -> list[Piece]:
    """Return the local shards of `tensors` as pieces. Uses no collective.

    Args:
        paths: See `Piece`. A tensor without a path is stored, but hidden from plain PyTorch.
        groups: See `Piece`. Only files with equal content are shared between ranks, so keep replicated
            tensors apart from others.
        positions: Those of the shards that are not DTensors.
        trained: The names of the weights that are being trained.
        rank: The rank whose shards these are. Default: this one.
        copy: Copy to host memory now. Otherwise the tensors must not change until they are written.

    Raises:
        CheckpointError: If a tensor is not dense.
    """
    pieces = []
    for name, tensor in tensors.items():
        local = local_shard(tensor)
        if (
            type(local) is not Tensor
            or local.layout is not torch.strided
            or local.is_quantized
            or local.is_meta
        ):
            raise CheckpointError(f"{name} is not a dense tensor ({type(local).__name__}, {local.layout})")
        pieces.append(
            Piece(
                name,
                on_host(local, copy=True) if copy else local,
                tuple(map(tuple, paths.get(name, ()))),
                groups.get(name, ""),
                positions.get(name) or locate(tensor, local.shape, rank),
                is_trained=name in trained,
            )
        )
    return pieces


def local_shard(tensor: Tensor) -> Tensor:
    """Return the part of a tensor that this process holds, detached and without a copy."""
    if isinstance(tensor, DTensor):
        tensor = tensor._local_tensor
        if hasattr(tensor, "elem"):  # the result of an async collective
            tensor = tensor.wait()  # type: ignore[attr-defined]
    return tensor.detach()


def on_host(tensor: Tensor, *, copy: bool = False) -> Tensor:
    """Return the tensor's values in contiguous host memory."""
    if not copy and tensor.is_cpu and tensor.is_contiguous() and not (tensor.is_conj() or tensor.is_neg()):
        return tensor
    with gpu_waits.watched(tensor.nbytes):
        return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu").copy_(tensor)


def real_values(tensor: Tensor) -> Tensor | None:
    """Return a view of a tensor's floats, or None if it has none that PyTorch can reduce, as with 8-bit floats."""
    values = torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor
    return values if values.is_floating_point() and values.itemsize > 1 and values.numel() else None


def has_nan(tensor: Tensor) -> bool:
    """Return whether a tensor in host memory holds a NaN. Unlike `isnan`, a maximum needs no temporary."""
    values = real_values(tensor)
    return values is not None and math.isnan(values.amax().item())


def locate(whole: Tensor, shape: Sequence[int], rank: int | None = None) -> ShardPosition | None:
    """Return the position of a rank's shard, or None unless it is one block of `shape` in a DTensor.

    PyTorch's own helpers are private and only answer for the calling rank.
    """
    # Tensor parallelism inside DDP attaches the specification to a plain local tensor.
    spec = whole._spec if isinstance(whole, DTensor) else getattr(whole, "_st_info", None)
    if spec is None or any(placement.is_partial() for placement in spec.placements):
        return None
    mesh = spec.mesh
    ranks = mesh.mesh.flatten().tolist()
    coordinate = mesh.get_coordinate() if rank is None else _coordinate(rank, ranks, mesh.shape)
    if coordinate is None:
        return None
    offsets = [0] * len(spec.shape)
    sizes: list[int] = list(spec.shape)
    splits: list[tuple[int, Any]] = [
        (at, one) for at, one in enumerate(spec.placements) if not one.is_replicate()
    ]
    strided = [(at, one) for at, one in splits if hasattr(one, "split_factor")]
    for at, one in strided:  # FSDP over tensor parallelism: it splits what the later dimensions leave
        if one.split_factor != math.prod(
            mesh.size(i) for i, other in splits if i > at and other.dim == one.dim
        ):
            return None
    for at, one in [split for split in splits if not hasattr(split[1], "split_factor")] + strided[::-1]:
        chunk = -(-sizes[one.dim] // mesh.size(at))
        start = min(chunk * coordinate[at], sizes[one.dim])
        offsets[one.dim] += start
        sizes[one.dim] = min(chunk, sizes[one.dim] - start)
    if sizes != list(shape) and (all(sizes) or all(shape)):
        return None
    return ShardPosition(tuple(spec.shape), tuple(offsets), min(ranks))


def _coordinate(rank: int, ranks: list[int], shape: Sequence[int]) -> list[int] | None:
    if rank not in ranks:
        return None
    at = ranks.index(rank)
    return [at // math.prod(shape[dim + 1 :]) % size for dim, size in enumerate(shape)]
