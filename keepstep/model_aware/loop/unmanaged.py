"""Training without a commit barrier: a framework's own loop, or `run.steps()` under DDP's `join()`.

The job stays in its setup phase, where a failure restarts every rank. This module reports that the job is
unprotected, and counts its updates so that a restart can say how many were lost.
"""

from __future__ import annotations

import functools
import sys
import traceback
import weakref
from typing import TYPE_CHECKING, Any

from torch.distributed.algorithms.join import Join
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook

from keepstep.core.failure_reports import LOOP
from keepstep.model_aware.parallel import resets
from keepstep.patching.pytorch import torch_patches
from keepstep.worker.groups.status import ScriptPlace
from keepstep.worker.process.cuda_graphs import is_capturing
from keepstep.worker.session.reports import ReportWriter

if TYPE_CHECKING:
    from keepstep.model_aware.session import ModelAwareSession

# A few updates may be a warm-up before run.steps(). After this many, the replay log stops growing.
MAX_WARMUP_UPDATES = 1000

OUTSIDE_LOOP = "optimizer.step() was called outside run.steps(); only updates in that loop are protected"
UNDER_JOIN = (
    "run.steps() is inside join(), where ranks may make different numbers of updates; "
    "for protection, give every rank the same number of batches and remove join()"
)
CAPTURED_UPDATE = (
    "optimizer.step() is captured in a CUDA graph, whose replays run.steps() can neither count nor protect; "
    "keep it outside the graph"
)
LONG_WARMUP = f"more than {MAX_WARMUP_UPDATES} updates were made before run.steps(); move them into the loop"

_open_joins: weakref.WeakSet[Join] = weakref.WeakSet()


def track_joins() -> None:
    """Track which `Join` contexts are open. Call once, before the script can enter one."""
    original_enter, original_exit = Join.__enter__, Join.__exit__

    @functools.wraps(original_enter)
    def enter_join(join: Join) -> Any:
        if join._enable:
            _open_joins.add(join)
        return original_enter(join)

    @functools.wraps(original_exit)
    def exit_join(join: Join, *exception: Any) -> Any:
        _open_joins.discard(join)
        return original_exit(join, *exception)

    torch_patches.assign(Join, "__enter__", enter_join)
    torch_patches.assign(Join, "__exit__", exit_join)


class UnmanagedUpdates:
    """Counts the optimizer updates that a rank makes outside the protected loop."""

    def __init__(self, session: ModelAwareSession, reports: ReportWriter) -> None:
        self._session = session
        self._reports = reports
        self._by_optimizer: weakref.WeakKeyDictionary[Optimizer, int] = weakref.WeakKeyDictionary()
        self.count = 0
        self._has_captured_update = False
        self._hook = register_optimizer_step_post_hook(self._after_update)

    def unsupported_reason(self) -> str | None:
        """Return why a loop that starts now cannot be protected, or None."""
        if self._session.warming_up:
            return None
        if _open_joins and self._session.world_size > 1:
            return UNDER_JOIN
        if self._has_captured_update:
            return CAPTURED_UPDATE
        return LONG_WARMUP if self.count > MAX_WARMUP_UPDATES else resets.unsupported_reason()

    def start_unprotected_loop(self, reason: str) -> None:
        """Stay in the setup phase for the rest of the job."""
        self._session.groups.replay_log = None
        self._session.groups.set_state(place=ScriptPlace.SETUP)
        self._session.checks.passed(LOOP)  # a warm-up's reason no longer applies
        self._session.checks.failed(LOOP, reason, self.count)

    def start_protected_loop(self) -> None:
        """Stop counting: the updates so far were part of the setup."""
        self._hook.remove()
        if self.count:
            self.count = self._session.segment.step = 0
            self._session.checks.passed(LOOP)

    def _after_update(self, optimizer: Optimizer, *_: Any) -> None:
        session = self._session
        if not session.live or session.groups.forked or _initializes_state():
            return
        session.checks.failed(LOOP, OUTSIDE_LOOP, self.count)
        if is_capturing():
            self._has_captured_update = True
            return
        if self._reports.waiting and session.rank is not None:
            self._reports.flush(session.rank, self.count, session.generation_number)
        # Several optimizers that step in each iteration make one update.
        updates = self._by_optimizer[optimizer] = self._by_optimizer.get(optimizer, 0) + 1
        self.count = session.segment.step = max(self.count, updates)
        if self.count > MAX_WARMUP_UPDATES:
            session.groups.replay_log = None


def _initializes_state() -> bool:
    """Whether this is the empty update with which torch.distributed.checkpoint creates optimizer state."""
    return any(
        frame.f_code.co_name == "_init_optim_state" for frame, _ in traceback.walk_stack(sys._getframe())
    )
