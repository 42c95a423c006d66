"""torchrun's rank variables, and a scheduler's node numbers, in a worker that was started without a rank.

A script must never keep a provisional value, so reads of these variables through `os.environ` are intercepted:

- Before `keepstep.init()`, a read blocks until the worker is given a rank.
- While a hot spare warms up as some other rank, a read makes it exit, and later spares wait in `init()`.

This module is loaded before the script and must not import torch.
"""

from __future__ import annotations

import contextlib
import json
import mmap
import os
import sys
import threading
from collections.abc import Callable, Iterator
from types import FrameType
from typing import TYPE_CHECKING, NoReturn

from keepstep.core.devices import NO_GPU, gpu_name, visible_devices
from keepstep.core.launch import NODE_STRIDES_VARIABLE, VIRTUAL_RANK_VARIABLE
from keepstep.exit_codes import EXIT_RANK_READ
from keepstep.inputs.placement_variables import node_numbers
from keepstep.system.code_origin import CodeOrigin, origin_of
from keepstep.worker.process import local_rank
from keepstep.worker.process.output import print_own

if TYPE_CHECKING:
    from keepstep.worker.session.session import Session

_TORCHRUN_VARIABLES = frozenset({"RANK", "GROUP_RANK", "ROLE_RANK", "LOCAL_RANK"})
_MAPPING_MODULES = ("os", "collections.abc", "_collections_abc", __name__)


def rank_variables() -> frozenset[str]:
    """Return the names of the variables that depend on the rank, in a process that was started without one."""
    return _TORCHRUN_VARIABLES.union(_node_strides())


def _node_strides() -> dict[str, int]:
    return dict(json.loads(os.environ.get(NODE_STRIDES_VARIABLE, "{}")))


class _PendingRank:
    """The rank variables of this process, from its start until they are final."""

    def __init__(
        self,
        wait_for_rank: Callable[[], int],
        *,
        keep_local_rank: bool,
        on_other_device: Callable[[int, int, int], bool] | None = None,
        gpu_target: Callable[[int], local_rank.GpuTarget | None] = lambda rank: None,
        on_missing_gpu: Callable[[int, str], None] = lambda rank, reason: None,
    ) -> None:
        self.names = rank_variables()
        self.node_strides = _node_strides()
        self.session: Session | None = None
        self.provisional: int | None = None
        self.final: int | None = None
        self.keep_local_rank = keep_local_rank
        self.warning = ""
        self.assigned_gpu: str | None = None  # by the controller, as named in CUDA_VISIBLE_DEVICES
        # The devices that the driver will see, once they have been reordered.
        self.arranged: tuple[str, ...] = ()
        self._device_index: int | None = None  # the index that must select the slot's GPU from then on
        self._launcher_devices = local_rank.cuda_devices()
        self._gpu_target = gpu_target
        self._on_missing_gpu = on_missing_gpu
        self.read_by_child = mmap.mmap(-1, 1)  # shared with forked processes, such as DataLoader workers
        self._wait_for_rank = wait_for_rank
        self._on_other_device = on_other_device
        self._slot = int(os.environ.get("LOCAL_RANK", "0"))
        self._pid = os.getpid()
        self._lock = threading.RLock()

    def before_read(self, name: str) -> None:
        """Block until the script may read the variable."""
        may_differ = self._on_other_device is None or local_rank_is_virtual()
        if name == "LOCAL_RANK" and may_differ and self._local_rank_is_fixed():
            return
        if os.getpid() != self._pid:
            self.read_by_child[0] = 1
            return
        with self._lock:
            if self.final is not None:
                return
            if self.session is None:
                self.finalize(self._wait_for_rank())
            elif self.provisional is not None:
                if _assigned_rank(self.session) != self.provisional:
                    _exit_as_spare(self.session, name)
                self.finalize(self.provisional)

    def export(self, rank: int) -> None:
        _export(rank)
        for name, value in node_numbers(self.node_strides, rank // ranks_per_node()).items():
            os._Environ.__setitem__(os.environ, name, value)

    def finalize(self, rank: int) -> None:
        """Set all variables to their final values."""
        if self.final is not None:
            return
        self.export(rank)
        wanted = rank % ranks_per_node()
        if (target := self._gpu_target(rank)) is not None:
            os.environ["LOCAL_RANK"] = str(wanted)
            if not self._take_gpu(target):
                self.warning = (
                    f"slot {self._slot} cannot give rank {rank} its GPU as cuda:{target.device_index}, because "
                    "its node shows too few GPUs or CUDA was initialized too early"
                )
                self._on_missing_gpu(rank, self.warning)
        elif wanted != self._slot and not local_rank_is_virtual():
            accepts = self._on_other_device
            if self._move_device_to(wanted) or (accepts is not None and accepts(rank, self._slot, wanted)):
                os.environ["LOCAL_RANK"] = str(wanted)
            else:
                self.warning = (
                    f"rank {rank} now has LOCAL_RANK={self._slot} instead of {wanted}, because this worker's "
                    f"devices cannot be reordered. Code under `if LOCAL_RANK == {wanted}` does not run here: "
                    "select the process that writes checkpoints or logs by run.rank."
                )
        self.final = rank
        if self._device_index is None and self is _pending:
            os.environ.__class__ = os._Environ  # nothing is left to intercept

    def _local_rank_is_fixed(self) -> bool:
        self.keep_local_rank = self.keep_local_rank or local_rank.device_order_is_fixed()
        return self.keep_local_rank

    def _move_device_to(self, index: int) -> bool:
        if self._local_rank_is_fixed():
            return False
        devices = local_rank.cuda_devices()
        if not devices:
            return True
        order = local_rank.reordered(devices, self._slot, index)
        if order is not None:
            os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(order)
            self.arranged = tuple(order)
            self._device_index = index
        return order is not None

    def _take_gpu(self, target: local_rank.GpuTarget) -> bool:
        """Make the index that the rank's script selects mean the slot's GPU. Returns whether that is possible."""
        name = gpu_name(target.gpu, self._launcher_devices)
        devices = local_rank.cuda_devices()
        order = local_rank.with_gpu_at(devices, name, target.device_index)
        # A GPU that the launcher does not see is from a list of the script, which may yet be set and be longer.
        if name == NO_GPU or (order is None and name in self._launcher_devices):
            return False
        if order is not None and tuple(order) != devices:
            if local_rank.device_order_is_fixed():
                return False
            os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(order)
        self.arranged = tuple(order or devices)
        self.assigned_gpu = name
        self._device_index = target.device_index
        return True

    def with_own_gpu(self, setting: str) -> str:
        """Return the script's value for CUDA_VISIBLE_DEVICES, with this slot's GPU in place of the lost worker's."""
        index = self._device_index
        if index is None:
            return setting
        devices = visible_devices(setting) or ()
        # Once the driver has started, the value is only meant for child processes.
        is_for_children = os.getpid() != self._pid or local_rank.device_order_is_fixed()
        if self.assigned_gpu is not None:
            order = None if is_for_children else local_rank.with_gpu_at(devices, self.assigned_gpu, index)
        elif setting == str(index):  # a copy of LOCAL_RANK
            return self.arranged[index]
        elif is_for_children or devices == self.arranged[: len(devices)]:
            order = None
        else:
            order = local_rank.reordered(devices, self._slot, index)
        if order is None:
            return setting
        self.arranged = tuple(order)
        return ",".join(order)


_pending: _PendingRank | None = None


class _GuardedEnviron(os._Environ):
    """Replaces the class of `os.environ`, so that `os.getenv` and existing references are covered too.

    A read that waits for the rank restores the original class, so it cannot use `super()` afterwards.
    """

    def __getitem__(self, name: str) -> str:
        if _pending is not None and name in _pending.names and _pending.final is None:
            if _package(_caller()) != "keepstep":
                _pending.before_read(name)
            elif name == "LOCAL_RANK":  # Keepstep is selecting its device
                _pending.keep_local_rank = True
        return str(os._Environ.__getitem__(self, name))

    def __setitem__(self, name: str, value: str) -> None:
        if name == "CUDA_VISIBLE_DEVICES" and _pending is not None and isinstance(value, str):
            value = _pending.with_own_gpu(value)
        _before_change(name)
        os._Environ.__setitem__(self, name, value)

    def __delitem__(self, name: str) -> None:
        _before_change(name)
        os._Environ.__delitem__(self, name)

    def __contains__(self, name: object) -> bool:
        if _pending is not None and name in _pending.names and _pending.final is None:
            return True
        return super().__contains__(name)

    def __iter__(self) -> Iterator[str]:
        if _pending is not None and _pending.final is None:
            # Libraries copy the environment for subprocesses all the time, even on import.
            if _is_library(_caller()):
                return (name for name in super().__iter__() if name not in _pending.names)
            _pending.before_read("RANK")
        return os._Environ.__iter__(self)

    def __len__(self) -> int:
        # `os.posix_spawn` and `os.execve` index the lists of keys and values up to this length.
        return sum(1 for _ in self)


def _before_change(name: str) -> None:
    """Scripts change Slurm's variables to steer a library. The rank's values must not overwrite that later."""
    if _pending is not None and name in _pending.node_strides and _pending.final is None:
        _pending.before_read(name)


def _caller() -> FrameType:
    frame = sys._getframe(1)
    while frame.f_back is not None and frame.f_globals.get("__name__") in _MAPPING_MODULES:
        frame = frame.f_back
    return frame


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _is_library(frame: FrameType) -> bool:
    package = _package(frame)
    is_script = origin_of(frame.f_code.co_filename) is CodeOrigin.SCRIPT
    return package != "__main__" and (
        not is_script or package in sys.stdlib_module_names or package == "torch"
    )


def _assigned_rank(session: Session) -> int | None:
    generation = session.announced or session.plan
    if generation is not None:
        return generation.rank_of(session.worker)
    return None if session.prepare is None else session.prepare.rank


def _exit_as_spare(session: Session, name: str) -> NoReturn:
    session.terminate(
        f"the script reads {name}, and this spare's rank may still change", status=EXIT_RANK_READ
    )


def ranks_per_node() -> int:
    return int(os.environ.get("LOCAL_WORLD_SIZE", "1"))


def _export(rank: int) -> None:
    """Set the variables. GROUP_RANK is the node on which the rank started, wherever it runs now."""
    os.environ.update(RANK=str(rank), ROLE_RANK=str(rank), GROUP_RANK=str(rank // ranks_per_node()))


def local_rank_is_virtual() -> bool:
    """Whether each worker sees only its own GPU, as LOCAL_RANK=0."""
    return bool(os.environ.get(VIRTUAL_RANK_VARIABLE))


def guard_rank_variables(
    wait_for_rank: Callable[[], int],
    *,
    keep_local_rank: bool = False,
    on_other_device: Callable[[int, int, int], bool] | None = None,
    gpu_target: Callable[[int], local_rank.GpuTarget | None] = lambda rank: None,
    on_missing_gpu: Callable[[int, str], None] = lambda rank, reason: None,
) -> None:
    """Intercept reads of the rank variables.

    Args:
        wait_for_rank: Blocks until this worker has a rank. Only called before `keepstep.init()`.
        keep_local_rank: Never change LOCAL_RANK.
        on_other_device: Called with the rank, the slot and the rank's LOCAL_RANK if that index cannot be made to
            select the slot's device. Returns whether to use it all the same.
        gpu_target: Returns where a rank's GPU belongs, or None if LOCAL_RANK is taken to select it.
        on_missing_gpu: Called with the rank and the reason if the GPU cannot be put there.
    """
    global _pending
    keep_local_rank = keep_local_rank or local_rank_is_virtual()
    _pending = _PendingRank(
        wait_for_rank,
        keep_local_rank=keep_local_rank,
        on_other_device=on_other_device,
        gpu_target=gpu_target,
        on_missing_gpu=on_missing_gpu,
    )
    os.environ.__class__ = _GuardedEnviron


def assigned_gpu() -> str | None:
    """Return the GPU that the controller has assigned to this worker's slot, if it has."""
    return None if _pending is None else _pending.assigned_gpu


def arranged_devices() -> tuple[str, ...]:
    """Return the order that this worker's devices were given for its rank, or nothing if they have the launcher's."""
    return () if _pending is None else _pending.arranged


def await_final() -> None:
    """Block until the rank variables are final, if they are guarded."""
    if _pending is not None:
        _pending.before_read("RANK")


@contextlib.contextmanager
def recording_rank_reads() -> Iterator[set[str]]:
    """Collect the packages, other than torch, that look up a rank variable within the block."""
    packages: set[str] = set()
    names = rank_variables()

    class Recording(os._Environ):
        def __iter__(self) -> Iterator[str]:
            # A copy of the whole environment must not count as a lookup.
            return (name for name in super().__iter__() if name not in names)

        def __len__(self) -> int:
            return sum(1 for _ in self)

        def __getitem__(self, name: str) -> str:
            if name in names and (package := _package(_caller())) != "torch":
                packages.add(package)
            return str(super().__getitem__(name))

    original, os.environ.__class__ = os.environ.__class__, Recording
    try:
        yield packages
    finally:
        os.environ.__class__ = original


def enter_init(session: Session) -> None:
    """Attach the session, which provides the rank from here on. Called early in `keepstep.init()`."""
    global _pending
    if _pending is None and (fixed := os.environ.get("KEEPSTEP_FIXED_RANK")):  # started by a wrapper program
        _pending = _PendingRank(lambda: int(fixed), keep_local_rank=True)
        _pending.final = int(fixed)
    if _pending is not None:
        _pending.session = session


def set_rank_environment(rank: int, *, provisional: bool = False) -> None:
    """Export the variables of `rank`. Exits the worker if the script has already seen those of another rank."""
    pending = _pending
    if pending is None:
        _export(rank)
        return
    if pending.session is not None:
        child_has_stale_value = pending.read_by_child[0] and pending.provisional not in (None, rank)
        if pending.final not in (None, rank) or child_has_stale_value:
            _exit_as_spare(pending.session, "RANK")
    if provisional:
        pending.provisional = rank
        pending.export(rank)
        return
    pending.finalize(rank)
    if pending.warning:
        print_own(f"keepstep: warning: {pending.warning}")
        pending.warning = ""


def exit_if_child_read_rank(session: Session) -> None:
    """Exit if a child process has read a rank variable. Called before a hot spare reports that it is ready."""
    if _pending is not None and _pending.read_by_child[0]:
        _exit_as_spare(session, "a rank variable in a child process")
