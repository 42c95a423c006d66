"""Make the parameter broadcast of `ZeroRedundancyOptimizer` safe, although it follows the commit barrier.

An interrupted broadcast only leaves stale copies of the other ranks' partitions, so every recovery ends by
repeating it. If the rest of the block uses a stale copy, as a weight average does, the update is torn.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterable
from typing import Any

from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from keepstep.core.worker.machine import WorkerPhase
from keepstep.errors import StepInterrupted
from keepstep.model_aware.session import ModelAwareSession
from keepstep.worker.groups.status import ScriptPlace
from keepstep.worker.tensors import zero


class ZeroBroadcasts:
    """Runs the broadcasts of the registered optimizers.

    Args:
        confirm: Called after a broadcast, to wait for it on the device if the rest of the block may use it.

    Attributes:
        due: The ranks must repeat the broadcasts before any other collective.
    """

    def __init__(self, session: ModelAwareSession, confirm: Callable[[], None]) -> None:
        self._session = session
        self._confirm = confirm
        self._optimizers = session.protected.partitioned
        self._broadcasts = [one._sync_params for one in self._optimizers]
        self._watch: _UseWatch | None = None
        self.due = False
        for optimizer, broadcast in zip(self._optimizers, self._broadcasts, strict=True):
            optimizer._sync_params = functools.partial(self._after_update, broadcast)

    def recovered(self) -> None:
        """Call after every recovery, since no rank knows whose broadcast was interrupted."""
        self.due = bool(self._optimizers)

    def repeat(self) -> None:
        """Refresh the copies, between two steps. Raises StepInterrupted."""
        for broadcast in self._broadcasts:
            self._run(broadcast)
        self.due = False

    def end_block(self) -> bool:
        """Return whether the block used a stale copy."""
        watch, self._watch = self._watch, None
        if watch is None:
            return False
        watch.__exit__(None, None, None)
        return watch.used

    def _after_update(self, broadcast: Callable[[], None]) -> None:
        session = self._session
        if session.groups.place is not ScriptPlace.AFTER_BARRIER:
            broadcast()
            return
        rolling = session.machine.phase is WorkerPhase.ROLLING_FORWARD  # the other ranks are past this update
        if not rolling:
            with contextlib.suppress(StepInterrupted):
                self._run(broadcast)
                self._confirm()
        if (rolling or session.groups.aborted) and self._watch is None:
            self._watch = _UseWatch(zero.copied_parameters(self._optimizers))
            self._watch.__enter__()

    def _run(self, broadcast: Callable[[], None]) -> None:
        groups = self._session.groups
        place, faked = groups.place, groups.aborted_collectives
        groups.set_state(place=ScriptPlace.ASIDE)
        try:
            broadcast()
        finally:
            groups.set_state(place=place)
            groups.aborted_collectives = faked  # these do not tear the update


class _UseWatch(TorchDispatchMode):
    """Notes whether any operator other than a view receives the memory of `tensors`."""

    def __init__(self, tensors: Iterable[Tensor]) -> None:
        super().__init__()
        self._addresses = set(map(_address, tensors)) - {0}
        self.used = False

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if not self.used and not getattr(func, "is_view", False):
            inputs = (one for one in tree_leaves((args, kwargs)) if isinstance(one, Tensor))
            self.used = any(_address(one) in self._addresses for one in inputs)
        return func(*args, **(kwargs or {}))


def _address(tensor: Tensor) -> int:
    try:
        return tensor.untyped_storage().data_ptr()
    except (RuntimeError, NotImplementedError):  # a sparse tensor or a wrapper
        return 0
