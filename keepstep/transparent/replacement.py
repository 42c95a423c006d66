"""Turns a spare into a rank: it warms up, joins the generation, restores the snapshot and receives the tensors.

The training thread warms up and restores. The recovery thread votes, names the snapshot and receives the tensors from a
replica, or has them rebuilt from the rank's mirror.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import NoReturn

from torch.optim import Optimizer

from keepstep.core.events import RestoreFailed
from keepstep.core.types import Generation
from keepstep.core.worker.events import CopyCompleted, CopyStarted, RebuildState, ReceiveState
from keepstep.exit_codes import EXIT_WARMUP_FAILED
from keepstep.transparent import launch, loaders, sandbox
from keepstep.transparent.capture import CommitPoint, ScriptState
from keepstep.transparent.external import takeovers
from keepstep.transparent.journal import interception
from keepstep.transparent.journal.operations import SegmentJournal
from keepstep.transparent.journal.rows import undo_changes
from keepstep.transparent.migration import TransparentMigrationTarget
from keepstep.transparent.mirroring.rebuilder import TransparentRebuilder
from keepstep.transparent.problems import RestoreError, list_reasons
from keepstep.transparent.records import CommitRecord, RecordCodec
from keepstep.transparent.recovery import RecoveryThread
from keepstep.transparent.sandbox.history import History
from keepstep.transparent.sandbox.inputs.service import process_inputs
from keepstep.transparent.session import TransparentSession
from keepstep.transparent.tensors.rebuild import exceeds_replica
from keepstep.transparent.warmup import Restored, WarmUp
from keepstep.worker.groups.status import ScriptPlace
from keepstep.worker.session.fetch import fetch_newest_record, fetch_record, retry_lookup
from keepstep.worker.session.recovery_steps import report_inexact, report_received

MAX_LISTED = 3


class Replacement:
    """A worker that takes over `rank`. `on_restored` gets the record, once the worker holds all its state."""

    def __init__(
        self,
        session: TransparentSession,
        script: ScriptState,
        recovery: RecoveryThread,
        rebuilder: TransparentRebuilder,
        codec: RecordCodec,
        rank: int,
        on_restored: Callable[[CommitRecord, Optimizer], None],
    ) -> None:
        self._session = session
        self._script = script
        self._recovery = recovery
        self._rebuilder = rebuilder
        self._codec = codec
        self._rank = rank
        self._on_restored = on_restored
        self._migration = TransparentMigrationTarget(session, rank) if session.prepare is not None else None
        self._warm_up = WarmUp(script)
        self._newest = self._fetch(None)  # its step may never be committed
        # The record that the recovery plan names, by lineage.
        self._planned: tuple[str, CommitRecord] | None = None
        self._restored = False
        self._inexact_reason = ""
        recovery.receiver = self
        script.tensors.restore.learn_replicas(self._newest.state.tensors)
        sandbox.load_history(self._newest.route.files)
        script.collectives.load_results(self._newest.route.setup_results)

    def fail(self, reason: str, *, retry: bool = False) -> NoReturn:
        """Tell the controller that this rank cannot be restored, and exit."""
        session = self._session
        if other_inputs := list_reasons(process_inputs().check.differences(), MAX_LISTED):
            reason = f"{reason[:1500]}; {other_inputs}"
        session.link.deliver(
            RestoreFailed(worker=session.worker, rank=self._rank, reason=reason[:2000], retry=retry)
        )
        session.terminate(f"cannot restore rank {self._rank}: {reason}", status=EXIT_WARMUP_FAILED)

    # ---- the training thread --------------------------------------------------------------------

    def at_commit_point(self, point: CommitPoint) -> Restored | None:
        """Continue the warm-up, or end it. Returns None if the script must apply its update as usual."""
        try:
            self._warm_up.arrive(point)
            if not self._session.joined and not self._is_near(self._newest):
                return self._warm_up.continue_towards(point, self._newest)
            record = self._planned_record()
            if self._warm_up.obstacles(record.state):
                return self._warm_up.continue_towards(point, record)
            return self._take_over(point, record)
        except RestoreError as error:
            self._session.exit_if_storage_failed(error)
            self.fail(str(error))

    def _is_near(self, record: CommitRecord) -> bool:
        """Return whether going further might pass the record before `record`, which the plan may name instead."""
        if not self._warm_up.obstacles(record.state):
            return True
        waypoint = self._warm_up.next_waypoint(record)
        return waypoint is not None and waypoint.start.step == record.state.step - 1

    def _planned_record(self) -> CommitRecord:
        """Join the job if necessary, and wait for the recovery plan."""
        session = self._session
        if not session.joined:
            if self._migration is not None:
                self._migration.await_switch()
            self._recovery.start()
            session.groups.set_state(aborted=True)
            session.join()
        self._wait_for(lambda: self._planned is not None)
        assert self._planned is not None
        return self._planned[1]

    def _take_over(self, point: CommitPoint, record: CommitRecord) -> Restored:
        session = self._session
        if record.route.files != self._newest.route.files:  # a migration's source has gone on importing
            sandbox.load_history(record.route.files)
        other_inputs = list_reasons(
            sandbox.input_differences(self._rank, record.route.held_files), MAX_LISTED
        )
        session.exit_if_sandbox_is_damaged()
        notices = sandbox.leave()
        process_inputs().continue_recording(History.decode(record.route.files).started_ns)
        interception.install()
        launch.end_warm_up()
        for notice in notices:
            session.log(notice)
        # This precedes the restore, in which an external resource may look at what its database holds.
        reasons: list[str] = []
        undo_changes(SegmentJournal.decode(record.journal), reasons.append)
        restored = self._warm_up.restore(point, record.state)
        self._inexact_reason = "; ".join(filter(None, (other_inputs, *reasons, restored.inexact_reason)))
        self._script.collectives.go_live()
        with session.lock:
            session.groups.set_state(place=ScriptPlace.STEP)
            session.warming_up, self._restored = False, True
            session.lock.notify_all()
        if self._await_tensors():
            return dataclasses.replace(restored, update_due=True)
        self._resume(point.optimizer)
        return restored

    def after_update(self, optimizer: Optimizer) -> None:
        """End a commit point whose update was due after the restore."""
        self._rebuilder.after_update(optimizer)
        self._wait_for(lambda: self._recovery.receiver is None)
        self._resume(optimizer)

    def _await_tensors(self) -> bool:
        """Wait for a replica's tensors, or rebuild them from the mirror. Returns whether the update is due."""
        rebuilder = self._rebuilder
        while True:
            self._wait_for(lambda: self._recovery.receiver is None or rebuilder.requested is not None)
            if self._recovery.receiver is None:
                return False
            if rebuilder.before_update():
                return True

    def _resume(self, optimizer: Optimizer) -> None:
        assert self._planned is not None
        report_inexact(
            self._session, "; ".join(filter(None, (self._inexact_reason, loaders.after_restore())))
        )
        takeovers.record(self._session)
        self._on_restored(self._planned[1], optimizer)

    def _wait_for(self, condition: Callable[[], bool]) -> None:
        """Wait for the recovery thread, whose own waits have deadlines."""
        session = self._session
        with session.lock:
            session.lock.wait_for(lambda: condition() or session.released)
            if not condition():
                session.terminate("the job has finished", status=0)

    # ---- the recovery thread --------------------------------------------------------------------

    def before_vote(self, *, is_held: bool) -> None:
        """Look for the rank's mirror or stash."""
        self._rebuilder.before_vote(is_held=is_held)

    def receive(self, generation: Generation, action: ReceiveState | RebuildState) -> bool:
        """Have the plan's snapshot restored, and get its tensors. Returns False if a newer generation intervened."""
        session, lineage = self._session, action.recovery_plan.lineage
        assert lineage is not None
        if self._planned is None:
            planned = (lineage.digest, self._fetch(lineage.digest))
        elif (planned := self._planned)[0] != lineage.digest:
            self.fail("the other ranks have moved to another step", retry=True)
        with session.lock:
            self._planned = planned
            session.lock.notify_all()
            session.lock.wait_for(lambda: self._restored or not session.is_current(generation))
            if not session.is_current(generation):
                return False
            session.dispatch(CopyStarted())
        try:
            if (result := self._rebuilder.result) is None:
                # A migration's source has all of its rank's tensors.
                is_private = not generation.planned and exceeds_replica(planned[1].state.tensors)
                if isinstance(action, RebuildState) or (is_private and self._rebuilder.reaches(lineage)):
                    result = self._rebuilder.rebuild(lineage)
                else:
                    result = self._script.tensors.restore.receive(action)
        except RestoreError as error:
            self.fail(str(error))
        with session.lock:
            if not session.is_current(generation):
                return False
            session.dispatch(CopyCompleted())
            if not session.machine.has_state:  # the generation has failed meanwhile
                return False
            session.segment.step = session.machine.step_count
        report_received(session, generation, result)
        report_inexact(session, "; ".join(session.inexact.reasons()))
        return True

    def _fetch(self, lineage: str | None) -> CommitRecord:
        """Return the rank's record of `lineage`, or its newest."""
        session, rank = self._session, self._rank
        answer = retry_lookup(
            lambda: (
                fetch_newest_record(session, rank)
                if lineage is None
                else fetch_record(session, rank, lineage)
            )
        )
        if answer.data is None:
            self.fail(f"it has no snapshot: {answer.detail}")
        try:
            return self._codec.decode(answer.data)
        except RestoreError as error:
            self.fail(str(error))
