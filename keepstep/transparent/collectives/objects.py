"""A `broadcast_object_list` whose source adopts the result too.

In a replay or a warm-up, the result may be the lost rank's. Its replacement must continue with the same
objects as the other ranks, although its own may differ: a run id, a seed or a timestamp.
"""

from __future__ import annotations

import functools
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.distributed_c10d as c10d

from keepstep.patching.pytorch import torch_patches
from keepstep.transparent.collectives.groups import LoggedGroup

# The byte after the objects. A warm-up that has no recorded result leaves it at zero.
_UNKNOWN, _VALID, _RETRY = 0, 1, 2


def install() -> None:
    """Patch torch.distributed, once. Other kinds of groups are not affected."""
    original = c10d.broadcast_object_list
    if getattr(original, "_adopts_result", False):
        return

    @functools.wraps(original)
    def broadcast_object_list(
        object_list: list[Any],
        src: int | None = None,
        group: Any = None,
        device: Any = None,
        group_src: int | None = None,
        *more: Any,
        **options: Any,
    ) -> None:
        resolved = group or dist.group.WORLD
        if not isinstance(resolved, LoggedGroup) or not len(object_list):
            original(object_list, src, group, device, group_src, *more, **options)
            return
        source = 0 if src is None and group_src is None else src
        root = c10d._canonicalize_group_rank(resolved, source, group_src, return_global=False)
        parts = None
        if resolved.rank() == root:
            parts = [c10d._object_to_tensor(one, "cpu", resolved, *more, **options)[0] for one in object_list]
        received = _exchange(parts, len(object_list), resolved, root)
        for at, part in enumerate(received):
            if parts is None or not torch.equal(part, parts[at]):
                object_list[at] = c10d._tensor_to_object(part, part.numel(), resolved, *more, **options)

    broadcast_object_list._adopts_result = True  # type: ignore[attr-defined]
    torch_patches.assign_everywhere(original, broadcast_object_list)


def _exchange(parts: list[torch.Tensor] | None, count: int, group: Any, root: int) -> list[torch.Tensor]:
    """Broadcast the sizes and then the bytes. If only the sizes were the lost rank's, do both again."""
    own_sizes = [0] * count if parts is None else [part.numel() for part in parts]
    while True:
        header = torch.tensor(own_sizes, dtype=torch.int64, device="cpu")
        dist.broadcast(header, group_src=root, group=group)
        sizes = header.tolist()
        data = torch.zeros(sum(sizes) + 1, dtype=torch.uint8, device="cpu")
        if parts is not None:
            data[-1] = _VALID if sizes == own_sizes else _RETRY
            if sizes == own_sizes:
                torch.cat(parts, out=data[:-1])
        dist.broadcast(data, group_src=root, group=group)
        if (status := int(data[-1])) != _RETRY:
            return [] if status == _UNKNOWN else list(data[:-1].split(sizes))
