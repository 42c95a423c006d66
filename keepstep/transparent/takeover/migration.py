"""Planned migration in transparent mode: a recovery that begins at a commit point, while the source is alive.

The target warms up like any replacement while training continues, and catches up with the data (`catch_up.py`).
Once it is ready, the source signals the planned generation in a commit barrier, and all ranks switch after that update.
The source stops there and serves its tensors. The target restores the snapshot of that commit point, so every segment
runs exactly once.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

from keepstep import clock
from keepstep.core.actions import Announce, Prepare, Release, ServeMigration
from keepstep.core.events import MigrationSourceReady, MigrationSourceStopped, MigrationTargetReady
from keepstep.core.types import Generation
from keepstep.core.worker.events import PlanDue
from keepstep.core.worker.takeover import after_assignment
from keepstep.transparent.external import takeovers
from keepstep.transparent.sandbox import early_warm_up
from keepstep.transparent.session import TransparentSession
from keepstep.transparent.takeover.catch_up import DataCatchUp
from keepstep.wire.memory.shared_memory import Phase
from keepstep.worker.process import priority
from keepstep.worker.session.recovery.recovery_steps import all_sources_ready


class TransparentMigrationSource:
    """A rank's part in its own migration.

    Attributes:
        stale: This worker has been a donor in the middle of a segment. It must not resume that segment,
            because the ranks may have recomputed results that only it had.
    """

    def __init__(self, session: TransparentSession) -> None:
        self._session = session
        self._target: int | None = None  # requested, and not answered yet
        self._restorable = False
        self._paused = False
        self.stale = False
        session.subscribe(ServeMigration, self._on_request)
        session.watchers.append(self._exit_if_released)

    # ---- the listener thread --------------------------------------------------------------------

    def _on_request(self, request: ServeMigration) -> None:
        with self._session.lock:
            self._target = request.target
            self._answer()

    def _answer(self) -> None:
        """Let the target start, once there is a snapshot for its warm-up."""
        session = self._session
        if self._target is not None and self._restorable:
            target, self._target = self._target, None
            session.link.send(MigrationSourceReady(worker=session.worker, target=target, address=""))

    def _exit_if_released(self, message: Any) -> None:
        """Exit before the training thread wakes up and runs the rest of a script that the target has run."""
        session = self._session
        generation = session.machine.generation
        if isinstance(message, Release) and generation is not None and session.worker in generation.donors:
            session.terminate("its rank has migrated, and the job has finished", status=0)

    # ---- the training thread --------------------------------------------------------------------

    def before_barrier(self, *, restorable: bool) -> None:
        """Signal a pending switch in the coming barrier, if every source has stored its snapshot."""
        session = self._session
        with session.lock:
            self._restorable = restorable
            self._answer()
            plan, step = session.machine.planned, session.machine.step_count
        is_source = plan is not None and session.worker in plan.donors
        if plan is not None and is_source and restorable and all_sources_ready(session, plan, step):
            session.dispatch(PlanDue(number=plan.number, step=step))

    def after_update(self, may_continue: Callable[[], bool]) -> None:
        """Wait until this worker is known to run the next segment. Hold the lock from `BlockEnded` on.

        A donor waits here until it is retired, or until it gets its rank back because the target was lost.
        """
        session = self._session
        self.stale = False
        if may_continue():
            return
        self._paused = True
        session.segment.enter(Phase.WAITING)
        session.lock.wait_for(lambda: may_continue() or session.released)
        session.segment.enter(Phase.STEP)
        self._paused = False

    # ---- the recovery thread --------------------------------------------------------------------

    def before_connect(self, generation: Generation) -> None:
        """Have a planned generation announced. A target that connected ahead could time out in a long segment."""
        session = self._session
        if generation.planned and session.worker in generation.donors:
            session.link.send(MigrationSourceStopped(worker=session.worker, generation=generation.number))

    def before_vote(self, generation: Generation) -> None:
        """Note whether the ranks may go on without results that this worker holds."""
        with self._session.lock:
            if self._session.worker in generation.donors:
                self.stale |= not self._paused
                takeovers.record(self._session)


class TransparentMigrationTarget:
    """Keeps a worker that warms up as `rank` out of the job until the switch, or until a recovery needs it."""

    def __init__(self, session: TransparentSession, rank: int) -> None:
        self._session = session
        self._rank = rank
        assert session.prepare is not None
        if not session.prepare.is_early:  # otherwise the ranks are not training
            priority.deprioritize()
        with session.lock:
            session.watchers.append(self._on_message)
            self._check_assignment(session.announced)

    def _on_message(self, message: Any) -> None:
        if self._session.joined:
            return
        if isinstance(message, Announce) and not message.ahead:
            self._check_assignment(message.generation)
        elif isinstance(message, Prepare):
            self._check_rank(message.rank)

    def _check_assignment(self, generation: Generation | None) -> None:
        """Stop yielding the CPU once the ranks wait for this worker."""
        if generation is not None and (rank := generation.rank_of(self._session.worker)) is not None:
            self._check_rank(rank)
            priority.restore_priority()
            early_warm_up.end()

    def _check_rank(self, rank: int) -> None:
        if restart := after_assignment(assigned_rank=rank, warmed_up_rank=self._rank):
            self._session.terminate(restart.reason, status=restart.exit_status)

    def await_switch(self, catch_up: DataCatchUp) -> None:
        """Report that the warm-up is done, catch up with the rank's data, and return when there is a generation to join.

        The controller ends this wait if the migration is canceled, and so does the orphan timeout.
        """
        session = self._session
        session.segment.enter(Phase.WAITING)
        reported: tuple[Prepare, bool] | None = None
        while True:
            with session.lock:
                if session.announced is not None:
                    self._check_assignment(session.announced)
                    return
                if session.released:
                    session.terminate("the job has finished", status=0)
                prepare = session.prepare
                assert prepare is not None
                # An early warm-up gets its rank as soon as it is ready, so it would gain nothing.
                due_s = math.inf if prepare.is_early else catch_up.due_s
                is_behind = catch_up.is_behind and not prepare.is_early
                # Each recovery restarts the migration, with an equal `Prepare`.
                if reported is None or reported[0] is not prepare or reported[1] != is_behind:
                    reported = (prepare, is_behind)
                    session.link.send(
                        MigrationTargetReady(
                            worker=session.worker,
                            rank=self._rank,
                            is_behind=is_behind,
                            failure=catch_up.failure,
                        )
                    )
                if (wait_s := due_s - clock.running_s()) > 0:
                    session.lock.wait(None if wait_s == math.inf else wait_s)
                    continue
            catch_up.advance()
