"""`TensorState`: the interface of this package to the commit point, the heap and a recovery."""

from __future__ import annotations

import functools
import sys
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Concatenate, ParamSpec

import torch
from torch.optim import Optimizer

from keepstep.patching.pytorch import torch_patches
from keepstep.transparent.problems import end_protection_after
from keepstep.transparent.tensors.capture import Capturer
from keepstep.transparent.tensors.heap_storages import HeapStorages
from keepstep.transparent.tensors.optim import optimizers
from keepstep.transparent.tensors.peers import Peers
from keepstep.transparent.tensors.serving import interception
from keepstep.transparent.tensors.serving.gradients import register_watched_classes
from keepstep.transparent.tensors.serving.served_state import ServedState
from keepstep.transparent.tensors.state_capture import StateCapture
from keepstep.transparent.tensors.state_mirroring import StateMirroring
from keepstep.transparent.tensors.state_part import StateContext
from keepstep.transparent.tensors.state_restore import StateRestore
from keepstep.transparent.tensors.state_serving import StateServing
from keepstep.transparent.tensors.storages.layout import StorageLayout

if TYPE_CHECKING:
    from keepstep.worker.session.faults import Faults
    from keepstep.worker.session.session import Session

P = ParamSpec("P")

_states: weakref.WeakSet[TensorState] = weakref.WeakSet()


@functools.cache
def install() -> None:
    """Start tracking optimizers, wrappers, in-place writes and freed memory. Call before the script builds anything."""
    optimizers.track_optimizers()
    register_watched_classes()
    interception.install()
    for module in (torch.cuda, torch.accelerator):
        torch_patches.assign_everywhere(module.empty_cache, _freeing_first(module.empty_cache))


def _freeing_first(original: Callable[[], None]) -> Callable[[], None]:
    is_finalizing = sys.is_finalizing  # a script's `__del__` may call it after this module's globals are gone

    @functools.wraps(original)
    def empty_cache() -> None:
        for state in () if is_finalizing() else _states:
            state.free_device_memory()
        original()

    return empty_cache


def _never_raises(
    method: Callable[Concatenate[TensorState, P], None],
) -> Callable[Concatenate[TensorState, P], None]:
    """Turn an error into the end of protection. The script is in a call of its own, and must not see it."""

    @functools.wraps(method)
    def guarded(self: TensorState, /, *args: P.args, **kwargs: P.kwargs) -> None:
        try:
            method(self, *args, **kwargs)
        except Exception as error:
            end_protection_after(error, self._session)
            self.stop()

    return guarded


class TensorState:
    """The tensors of one worker, with one part for each job. Its own methods concern several parts.

    Attributes:
        capture: Finds commit points, and adds the tensors to their snapshots.
        serving: Keeps the result of the last update, and offers it to a replacement.
        mirroring: Tells the rank's mirror what to hold.
        restore: Gives a replacement its tensors.
        storages: Describes storages for the heap.
        peers: The replica sets.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._commit_points = commit_points = optimizers.CommitPoints()
        commit_points.on_freed = self.free_device_memory
        self._served = served = ServedState()
        served.before_write = self._before_write
        self.peers = peers = Peers(session)
        capturer = Capturer(served, commit_points, peers)
        context = StateContext(session, served, commit_points, peers, capturer)
        self.mirroring = StateMirroring(context)
        self.serving = StateServing(context)
        self.restore = StateRestore(context, self.serving)
        self.storages = HeapStorages(served, capturer, self.restore)
        self.capture = StateCapture(context, self.restore, self.storages)
        _states.add(self)

    def inject(self, faults: Faults) -> None:
        """Let `faults` fire during transfers."""
        self.serving.source.on_chunk = faults.as_source
        self.restore.on_chunk = functools.partial(faults.at, "transfer_target")

    @property
    def layout(self) -> StorageLayout | None:
        """The optimizers' storages after the last update."""
        return self._served.retention.layout

    @_never_raises
    def before_update(self, optimizer: Optimizer) -> None:
        """Call after the commit barrier. Withdraws any offer."""
        self.restore.cancel_verification()
        self.serving.before_update()
        self.storages.release()

    @_never_raises
    def after_update(self, optimizer: Optimizer) -> None:
        """Call right after the update, before `BlockEnded`."""
        self.serving.after_update(optimizer)

    @_never_raises
    def _before_write(self, key: int) -> None:
        self.serving.before_write(key)

    @_never_raises
    def free_device_memory(self) -> None:
        """Call when the script may have discarded or offloaded tensors."""
        self.serving.free_device_memory()

    def stop(self) -> None:
        """Let go of all tensors, because protection is off for good."""
        self.serving.stop()
        self.storages.release()
        self.restore.current = None
