"""DDP's reducers: buckets that cost one copy, and a bucket layout that a replacement can take on.

A reducer reads a bucket's result from the tensor that the future returns, so on a CPU it reads the log's buffer.

A replacement must broadcast a layout only if the lost rank would have.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.nn.parallel import DistributedDataParallel

from keepstep.patching.pytorch import torch_patches
from keepstep.transparent.collectives.connections.direct import DirectWork
from keepstep.transparent.collectives.groups import LoggedGroup, Mode
from keepstep.transparent.collectives.operations.scratch import copy_all
from keepstep.transparent.collectives.operations.work import PendingWork
from keepstep.worker.groups.buckets import BucketGroup, BucketLayout
from keepstep.worker.groups.work import DoneWork


class _RebuildCancelledError(Exception):
    """Leaves a rebuild before the reducer has changed anything."""


class LoggedBucketGroup(BucketGroup):
    """The group of one reducer, with the same ranks as `group`.

    Attributes:
        proposal: What this rank contributes to the next rebuild, in place of its reducer's own order.
        has_reduced: The reducer has run a backward pass.
    """

    def __init__(self, group: LoggedGroup) -> None:
        super().__init__(group)
        self._group = group
        self.proposal: BucketLayout | None = None
        self.has_reduced = False
        self._is_probing = False

    def collective(self, name: str, arguments: tuple[Any, ...]) -> Any:
        # The reducer expects its map of used parameters, which has integers, to be reduced in place.
        is_bucket = name == "allreduce" and arguments[0][0].is_floating_point()
        self.has_reduced = True
        mode = Mode.BUCKET if is_bucket else Mode.SINGLE
        return self._group.issue(self._group, [(name, arguments)], mode)

    def _fill_part(self, index: int, tensors: list[torch.Tensor], options: Any) -> None:
        if (known := self.layout or self.proposal) is not None:
            copy_all(tensors, [torch.tensor(known[index], dtype=tensors[0].dtype, device="cpu")])
        if self.layout is None and not self._is_probing:
            self._group.collective("broadcast", (tensors, options)).wait()

    def _accept_layout(self, layout: BucketLayout) -> None:
        if self._is_probing:
            self.proposal = layout
            raise _RebuildCancelledError
        self.layout = layout
        self.proposal = None

    def probe(self, reducer: Any) -> None:
        """Set `proposal` if a rebuild is due. A reducer has no other way to tell."""
        self._is_probing = True
        # It raises RuntimeError between a forward pass and its backward pass.
        with contextlib.suppress(_RebuildCancelledError, RuntimeError):
            reducer._rebuild_buckets()
        self._is_probing = False


class Reducers:
    """The reducers of all DDP wrappers on logged groups, numbered in the order of construction."""

    def __init__(self) -> None:
        # Keeps the Python objects alive: a reducer holds only their C++ base.
        self._groups: weakref.WeakKeyDictionary[Any, tuple[int, LoggedBucketGroup]] = (
            weakref.WeakKeyDictionary()
        )
        self._count = 0

    def install(self) -> None:
        """Patch DDP, before the script constructs a wrapper."""
        for name in ("_ddp_init_helper", "_update_process_group"):
            torch_patches.assign(
                DistributedDataParallel, name, self._then_track(getattr(DistributedDataParallel, name))
            )
        _accept_pending_works()

    def _then_track(self, original: Any) -> Any:
        @functools.wraps(original)
        def method(wrapper: Any, *arguments: Any, **options: Any) -> None:
            original(wrapper, *arguments, **options)
            if isinstance(wrapper.process_group, LoggedGroup):
                group = LoggedBucketGroup(wrapper.process_group)
                wrapper.reducer._update_process_group(group)
                self._groups[wrapper] = (self._count, group)
                self._count += 1

        return method

    def state(self) -> dict[str, Any]:
        """Return each reducer's layout and proposal. Call at a commit point."""
        layouts = {}
        for wrapper, (number, group) in list(self._groups.items()):
            if group.layout is None and group.proposal is None:
                group.probe(wrapper.reducer)
            layouts[str(number)] = [group.layout, group.proposal]
        return {"layouts": layouts, "count": self._count}

    def load_state(self, state: dict[str, Any]) -> None:
        """Make the next forward pass rebuild the buckets as `state` requires.

        Rebuilding now could move gradients whose contents have yet to arrive.
        """
        self._count = state["count"]
        for wrapper, (number, group) in list(self._groups.items()):
            wanted = state["layouts"].get(str(number))
            if wanted is None or (wanted[0] is not None and wanted[0] == group.layout):
                continue
            if wanted[0] is not None and not group.has_reduced:
                group.layout = wanted[0]
                _rebuild_before_first_backward(wrapper.reducer)
                continue
            if any(wanted) or group.layout is not None:
                wrapper.reducer._reset_state()
            if any(wanted):
                wrapper.reducer._push_all_rebuilt_params()
            group.layout, group.proposal = wanted


def _rebuild_before_first_backward(reducer: Any) -> None:
    """Rebuild now: the reducer has no gradients to move, and its backward pass may precede the next forward pass."""
    reducer._push_all_rebuilt_params()
    try:
        reducer._rebuild_buckets()
    except RuntimeError:
        # It is waiting for that backward pass, as a GAN's generator is at the other's update.
        reducer._reset_state()
        reducer._push_all_rebuilt_params()
        reducer._rebuild_buckets()
        reducer.prepare_for_backward([])


def _accept_pending_works() -> None:
    """Patch the two places where DDP's C++ code needs more of a work or a future than Python can provide."""
    set_handle = dist.Reducer._set_forward_pass_work_handle
    register_builtin = DistributedDataParallel._register_builtin_comm_hook

    def set_forward_pass_work_handle(reducer: Any, work: Any, static_world_size: bool) -> None:
        if isinstance(work, PendingWork | DirectWork | DoneWork):
            work = torch._C._distributed_c10d._create_work_from_future(work.get_future())
        set_handle(reducer, work, static_world_size)

    def register_builtin_comm_hook(wrapper: Any, kind: Any) -> None:
        if isinstance(wrapper.process_group, LoggedGroup) and kind == dist.BuiltinCommHookType.FP16_COMPRESS:
            wrapper.register_comm_hook(wrapper.process_group, default_hooks.fp16_compress_hook)
            wrapper.logger._set_comm_hook_name(str(kind))
        else:
            register_builtin(wrapper, kind)

    torch_patches.assign(dist.Reducer, "_set_forward_pass_work_handle", set_forward_pass_work_handle)
    torch_patches.assign(DistributedDataParallel, "_register_builtin_comm_hook", register_builtin_comm_hook)
