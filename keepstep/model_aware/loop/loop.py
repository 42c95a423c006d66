"""The training loop of one rank, behind `for step in run.steps(...)`.

Each iteration first recovers from any failure. At a step boundary it then offers state to waiting workers and
writes the state record. Finally it fetches a batch, and the script runs its asides and its block.
"""

from __future__ import annotations

import contextlib
import time
from collections import deque
from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer

from keepstep.core.repeated_step import StepValues, with_other_batches
from keepstep.core.worker.events import BlockEnded, ServeState, UpdateTorn
from keepstep.errors import ProtectionError, StepInterrupted, UsageError
from keepstep.model_aware.checkpointing.checkpointer import Checkpointer
from keepstep.model_aware.checkpointing.interruption import ScriptInterrupter
from keepstep.model_aware.collectives.interrupt import run_always_call_hooks
from keepstep.model_aware.loaders.base import DataCursor
from keepstep.model_aware.loaders.batches import TrackedBatch, clone
from keepstep.model_aware.loop import cuda_timing
from keepstep.model_aware.loop.commit_barrier import CommitBarrier
from keepstep.model_aware.loop.digests import DigestWriter
from keepstep.model_aware.loop.state_report import describe_state
from keepstep.model_aware.loop.torn_updates import UpdateGuard
from keepstep.model_aware.mirroring.rank_mirror import ModelAwareMirror
from keepstep.model_aware.mirroring.rebuilding import ModelAwareRebuilder
from keepstep.model_aware.recovery.migration_source import ModelAwareMigrationSource
from keepstep.model_aware.recovery.migration_target import ModelAwareMigrationTarget
from keepstep.model_aware.recovery.recovery import Recovery, RecoveryOutcome
from keepstep.model_aware.recovery.state_sync import StateExchange
from keepstep.model_aware.recovery.warmup import Warmup
from keepstep.model_aware.script_files import LoopFiles
from keepstep.model_aware.session import ModelAwareSession
from keepstep.model_aware.state.accelerate_state import protect_accelerators
from keepstep.model_aware.state.recorder import StateRecorder
from keepstep.model_aware.step import Step
from keepstep.model_aware.validation.weight_mutation import WeightMutationChecker
from keepstep.wire.memory.shared_memory import Phase
from keepstep.worker.groups.status import ScriptPlace
from keepstep.worker.process import overhead
from keepstep.worker.process.errors import error_classifier
from keepstep.worker.process.timers.table import script_timers
from keepstep.worker.session.faults import Faults
from keepstep.worker.session.progress import LoopProgress
from keepstep.worker.session.recovery.recovery_steps import report_resumed
from keepstep.worker.session.recovery.step_trial import StepTrialClient
from keepstep.worker.session.reports import ReportWriter
from keepstep.worker.session.session import Released
from keepstep.worker.session.state_report import FINGERPRINT_STEP, is_due
from keepstep.worker.session.timeouts import timeout_s
from keepstep.worker.session.watchers.nan_watch import NanWatch
from keepstep.worker.tensors import rng, rnn_dropout
from keepstep.worker.tensors.generators import is_generator, set_state_of, state_of
from keepstep.worker.tensors.tensor_bytes import extend_read_ahead, read_ahead

ALL_FINAL_BARRIERS = 1 << 30  # another rank has passed all final barriers
_BLOCK_ENDED = BlockEnded()

TORN = "a failure interrupted the collectives of an update"
LATE_CHANGE = (
    "this rank's own state changes between optimizer.step() and the next step. If the rank fails in that interval, "
    "the job may have to roll back. Where possible, make the change before optimizer.step()."
)


class Loop:
    """Yields steps to the script, and retries them after a failure. A session has one loop."""

    def __init__(
        self,
        session: ModelAwareSession,
        reports: ReportWriter,
        *,
        progress: LoopProgress,
        faults: Faults,
        migration_source: ModelAwareMigrationSource,
        cursor: DataCursor | None,
        until: int | None,
        become_rank: Callable[[], bool],
        on_promoted: Callable[[], None],
    ) -> None:
        self.session = session
        self.reports = reports
        self.progress = progress
        self._faults = faults
        self._migration_source = migration_source
        protect_accelerators(session.protected)
        limit = session.link.welcome.record_bytes
        self.recorder = StateRecorder(session.segment, session.protected, limit, session.checks)
        self.recorder.on_record = session.backup.send
        self.exchange = StateExchange(session, self.recorder, faults, self.set_position)
        self._weight_checker = WeightMutationChecker(session)
        self.mirror = ModelAwareMirror(session, self.recorder, self.exchange.replicas)
        self._files = LoopFiles(session)
        self.checkpointer = Checkpointer(
            session,
            self.recorder,
            self.exchange.replicas,
            self.mirror,
            set_position=self.set_position,
            step_start=self._rewind_for_good,
            cursor=cursor,
        )
        ScriptInterrupter(session, self._weight_checker.are_unchanged).install()
        self._trial = StepTrialClient(session)
        self._guard = UpdateGuard(session, self.mirror)
        self.recovery = Recovery(
            session,
            self.exchange.receive,
            self._serve_as_donor,
            self.exchange.replicas,
            progress=progress,
            faults=faults,
            migration_source=migration_source,
            rebuilding=ModelAwareRebuilder(session, self.mirror, self.recorder, faults, self.set_position),
        )
        self.recovery.on_plan = self._undo_files
        migration_target = ModelAwareMigrationTarget(
            session, self.recorder, self.exchange.replicas, faults, self.set_position
        )
        self.warmup = Warmup(
            self,
            migration_target,
            reports=reports,
            cursor=cursor,
            become_rank=become_rank,
        )
        self.barrier = CommitBarrier(
            session,
            self,
            progress=progress,
            faults=faults,
            migration_source=migration_source,
            recorder=self.recorder,
            exchange=self.exchange,
            warmup=self.warmup,
            mirror=self.mirror,
        )
        if session.device_type == "cuda":
            cuda_timing.install(session, self.barrier)
        self.digests = DigestWriter(session, reports)
        self._nan_watch = NanWatch(session, lambda: session.protected.parameters().values())
        self.in_block = False
        self._cursor = cursor
        registered = (*session.protected.others.values(), *session.protected.per_rank.values())
        self._registered_generators = list(filter(is_generator, registered)) if cursor is not None else []
        self._until = until
        self._on_promoted = on_promoted
        self._just_promoted = False
        self._served: list[TrackedBatch] = []  # since the last commit
        self._replay: deque[TrackedBatch] = deque()
        self._trailing: list[TrackedBatch] = []  # served after the last update, until the loop has ended
        self._start_cursor: dict[str, Any] | None = None
        self._stopped_cursor: dict[str, Any] | None = None  # while the loader's workers are stopped
        self._values_at_interrupt: dict[str, Any] | None = None
        self._clones_batches = False
        self._micro = 0
        self._batches = 0
        self._committed_ns = 0
        self._warned_late = False
        self._described = False
        if self._cursor is not None:
            for text in self._cursor.warnings(session.world_size):
                session.log(text)

    @property
    def barrier_passed(self) -> bool:
        return self.barrier.passed

    @property
    def _steps_done(self) -> int:
        """The number of committed steps, excluding the barriers after the last step."""
        return self.session.machine.step_count - self.progress.final_barriers

    # ---- iteration ------------------------------------------------------------------------------

    def resume(self) -> None:
        """Load the checkpoint that the job starts from, if any. Call once, before the first step."""
        session = self.session
        has_resumed = self.checkpointer.resume(self._files.undo_since)
        self._use_real_files()
        if not has_resumed:
            return
        self._guard.zero.recovered()  # a rank saves only its own partition
        assert session.store is not None
        # Another rank's setup may still need these files. After a failure they stay, and the loop deals with it.
        with contextlib.suppress(RuntimeError, OSError, ProtectionError):
            session.store.meet({"resumed": session.world_size}, timeout_s(session, "setup"), discard=True)
            self._files.remove_again(self.checkpointer.removed_files)
            session.store.meet({"removed": session.world_size}, timeout_s(session, "setup"), discard=True)

    def next_step(self) -> Step:
        """Return the next step. Raises StopIteration when training is over."""
        session = self.session
        if self.in_block:
            raise UsageError("the next step was requested inside `with step:`. Leave the block first.")
        session.retries_exceptions = True
        if session.warming_up:
            warmup_step = self.warmup.next_step()
            if warmup_step is not None:
                return warmup_step
            self._micro = 0
            self._just_promoted = True
        while True:
            session.segment.enter(Phase.BETWEEN)
            self._recover_and_rewind()
            if session.inexact.other_batches:
                self._hold_back_step()
                continue  # a rank may have failed meanwhile
            if self._guard.zero.due and not self._repeat_broadcasts():
                continue
            if self._just_promoted:  # the rank's state is restored, and no step has run yet
                self._just_promoted = False
                self._use_real_files()
                script_timers.restore(self.recorder.timers)
                self._on_promoted()
            if self.progress.final_barriers:  # this worker took over a rank that had finished
                self.progress.final_step = self._steps_done
                self.digests.at_end(self.progress.final_step)
                raise StopIteration
            try:
                step = self._next_batch_step()
            except StepInterrupted:  # in a collective of the loader
                self.progress.rewind_due = True
                continue
            if step is not None:
                return step
            if self.pass_final_barrier():
                raise StopIteration

    def _use_real_files(self) -> None:
        # The rows of the batches that the loader has prefetched would stay in the sandbox.
        self._stop_loader()
        self._files.start()
        self._restart_loader()

    def _undo_files(self, step: int) -> None:
        """Take part in returning the files to `step`, from which all ranks go on after a recovery."""
        is_training = self.session.segment.loop_exit_step is None and not self.progress.final_barriers
        self._files.undo_step(
            step,
            repeats=is_training
            and (step < self._files.step or (step == self._files.step and bool(self._served))),
            restarts_loader=is_training and not self.session.warming_up and self._stop_loader(),
        )

    def _stop_loader(self) -> bool:
        """Stop the loader's workers if they write files, and return whether they do."""
        if self._cursor is not None and self._stopped_cursor is None and self._files.has_loader_changes:
            self._stopped_cursor = self._cursor.state()
            self._cursor.close()
        return self._stopped_cursor is not None

    def _restart_loader(self) -> None:
        if self._stopped_cursor is not None:
            generators = rng.capture()
            self._restore_cursor(self._stopped_cursor)
            rng.restore(generators)

    def _recover_and_rewind(self) -> None:
        """Recover if something failed since the last block, and rewind to the step's start."""
        session = self.session
        if self._values_at_interrupt is not None:
            session.protected.load_values(self._values_at_interrupt)
            self._values_at_interrupt = None
        while session.needs_recovery:
            if self.recover() is RecoveryOutcome.REDO:
                self.progress.rewind_due = True
            session.segment.enter(Phase.BETWEEN)  # no longer waiting; other ranks may wait for its batch
        self._files.before_retry()
        if self.progress.rewind_due:
            self.progress.rewind_due = False
            self._restore_step_start()
            self.barrier.scalers.forget_step()
            self._micro = 0
            replayable = self._cursor is None or (self._cursor.replayable and self._stopped_cursor is None)
            if not all(replayable and served.is_intact() for served in self._served):
                self._fetch_again()
            self._replay = deque(self._served)
        self._restart_loader()
        if self._replay:
            self._offer()

    def _hold_back_step(self) -> None:
        """Have the controller find out whether a stream that has not repeated its batches is random.

        This must precede the step's record, which would replace the lost rank's checksum with this worker's.
        """
        generation = self.session.machine.generation
        if generation is None or generation.fresh:  # a resume has warned about it
            self.session.inexact.other_batches.clear()
        else:
            self._trial.await_acceptance(with_other_batches(None), StepValues())

    def _repeat_broadcasts(self) -> bool:
        """Refresh the parameters that other ranks own. Returns False if a failure interrupted that."""
        self._offer()
        self.exchange.await_copies()
        self._weight_checker.forget()
        with contextlib.suppress(StepInterrupted):
            self._guard.zero.repeat()
        return not self._guard.zero.due

    def _restore_step_start(self) -> None:
        self._weight_checker.before_retry()
        self.recorder.rollback(self.session.machine.step_count)

    def _next_batch_step(self) -> Step | None:
        """Return the next batch as a step, or None at the end of the loop."""
        if self._replay:
            served = self._replay.popleft()
            rng.restore(served.rng)
            for generator, state in served.generator_states:
                set_state_of(generator, state)
            return self._make_step(served.batch, retry=True)
        if not self._served:
            self._boundary()
        if self._until is not None and self.session.machine.step_count >= self._until:
            return None
        if self._cursor is None:
            fetched = self.recorder.start_rng if not self._served else rng.capture(stays_on_device=True)
            self._served.append(TrackedBatch(None, fetched))
            return self._make_step(None)
        try:
            batch = self._call_loader(self._cursor.next_batch)
        except StopIteration:
            return None
        generators = (*self._registered_generators, *self._cursor.generators)
        fetched = rng.capture(stays_on_device=True)
        self._served.append(TrackedBatch(batch, fetched, [(one, state_of(one)) for one in generators]))
        return self._make_step(batch)

    def _fetch_again(self) -> None:
        """Rewind the loader to the start of the step, because the cached batches may have been modified."""
        assert self._start_cursor is not None
        self._restore_cursor(self._start_cursor)
        rng.restore(self.recorder.start_rng)
        self._served.clear()

    def _restore_cursor(self, position: dict[str, Any], *, verify: bool = True) -> None:
        """Move the cursor. Registered generators are restored already, so undo what the loader does to them."""
        assert self._cursor is not None
        states = [(one, state_of(one)) for one in self._registered_generators]
        self._stopped_cursor = None
        self._cursor.restore(position, verify=verify)
        for generator, state in states:
            set_state_of(generator, state)

    def _call_loader(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call a method of the cursor. Raises StepInterrupted if a failure interrupts its collectives."""
        assert self._cursor is not None
        if not self._cursor.communicates:
            return method(*args, **kwargs)
        groups = self.session.groups
        groups.set_state(place=ScriptPlace.ASIDE)
        try:
            return method(*args, **kwargs)
        finally:
            groups.set_state(place=ScriptPlace.OUTSIDE)

    def _make_step(self, batch: Any, *, retry: bool = False) -> Step:
        if self._cursor is not None:
            batch = self._call_loader(self._cursor.deliver, batch, retry=retry)
        number, micro = self.session.machine.step_count, self._micro
        self._micro += 1
        served = clone(batch) if self._clones_batches else batch
        return Step(self, number=number, micro=micro, index=self._batches + micro, batch=served)

    def _position(self) -> dict[str, Any] | None:
        """Return the data position after the batches fetched so far.

        Returns None if there is no loader and every step had one batch.
        """
        if self._cursor is not None:
            return self._stopped_cursor or self._cursor.state()
        if self._batches == self._steps_done and len(self._served) <= 1:
            return None
        return {"served": self._batches + len(self._served)}

    @overhead.SNAPSHOT
    def _boundary(self) -> None:
        """Start a new step: offer the state to waiting workers and write the state record."""
        session, machine = self.session, self.session.machine
        self._files.advance()
        cursor = self._start_cursor = self._position()
        if session.serving is not None:
            self._offer()
        if self._migration_source.active:
            self._migration_source.offer_state()
        if self._faults.ordered:
            self._faults.at("between")
        with read_ahead(self.recorder.read_tensors().values() if session.device_type == "cuda" else ()):
            extend_read_ahead(self._nan_watch.start(machine.step_count))
            self.exchange.replicas.at_boundary()
            self.recorder.write_start(
                machine.step_count, machine.lineage.digest, cursor, self.progress.final_barriers
            )
            self._nan_watch.collect()
        if not self._described and is_due(
            machine.step_count - session.checkpoints.start_step, self.progress.resumption_due
        ):
            self._described = True
            self.checkpointer.add_state_layout()
            describe_state(session, self.recorder)
            if session.directory.mirrors_pending:
                self.mirror.assignment.await_decision()
        self.mirror.begin_step()
        self._guard.check_mirrored()
        if self.recorder.late_changes and not self._warned_late and machine.step_count > FINGERPRINT_STEP:
            self._warned_late = True
            session.log(LATE_CHANGE)
        self.recorder.save_snapshot(machine.step_count)
        self._weight_checker.step_begins()
        if session.checkpoints.due:
            self.checkpointer.save(cursor)
            self._files.after_save()

    def _serve_as_donor(self, action: ServeState) -> None:
        """Offer the state as of the start of the current step. Used by a donor, which runs no more steps."""
        self._rewind_for_good()
        self.exchange.offer(action)

    def _rewind_for_good(self) -> tuple[dict[str, Any] | None, int]:
        """Restore the start of a step that will not be retried. Returns its cursor and final barrier count."""
        if not self._served:
            return self._position(), self.progress.final_barriers
        self._restore_step_start()
        rng.restore(self.recorder.start_rng)
        return self._start_cursor, self.progress.final_barriers

    def _offer(self) -> None:
        session = self.session
        if session.serving is not None:
            action, session.serving = session.serving, None
            self.exchange.offer(action)

    def set_position(
        self, step: int, cursor: dict[str, Any] | None, final_barriers: int, *, own: bool
    ) -> None:
        """Move the loop to `step`, with the data cursor and final barrier count of its state record."""
        self.progress.final_barriers = final_barriers
        self._weight_checker.forget()
        self.mirror.forget()
        self._trailing.clear()
        self._served.clear()
        self._replay.clear()
        self.progress.rewind_due = False
        self._micro = 0
        if self._cursor is not None and cursor is not None:
            self._restore_cursor(cursor, verify=own)
        self._batches = step - final_barriers if cursor is None else cursor["served"]
        self.barrier.scalers.forget_step()

    # ---- the block ------------------------------------------------------------------------------

    def enter_block(self) -> None:
        """Enter `with step:`."""
        if self.in_block:
            raise UsageError("`with step:` blocks cannot be nested: each block is one step.")
        self.in_block = True
        self.barrier.passed = False
        session = self.session
        if not session.warming_up:
            session.segment.enter(Phase.STEP)
            session.groups.set_state(place=ScriptPlace.STEP)
            if self._faults.ordered:
                self._faults.begin_block()

    def leave_block(self, error: BaseException | None) -> bool:
        """Leave `with step:`. Return True to suppress `error` and retry the step."""
        self.in_block = False
        session = self.session
        if self._faults.ordered:
            self._faults.end_block()
        if session.warming_up:
            if error is None and self.barrier.passed:
                self.warmup.committed()
            return isinstance(error, StepInterrupted)
        if self.barrier.passed and self._discard_torn_update(error):
            return error is not None
        if error is not None:
            return self._handle_block_error(error)
        if not self._clones_batches and self._served and self._served[-1].is_changed():
            self._clones_batches = True
            session.log("the script modifies its batches in place; it gets copies from now on")
        if self.barrier.passed:
            self._commit()
        elif session.groups.aborted:
            self.progress.rewind_due = True
        else:
            session.groups.waits.end(time.monotonic_ns())  # a micro-batch's backward may have waited, too
        session.groups.set_state(place=ScriptPlace.OUTSIDE)
        return False

    def begin_update(self) -> None:
        """Called once the commit barrier is passed."""
        # A replacement would start at the next step, and so would hide an error instead of meeting it again.
        self.session.retries_exceptions = False
        self._guard.begin_update()

    def _discard_torn_update(self, error: BaseException | None) -> bool:
        """Give up this rank's state and return True if a failure has interrupted the update's collectives."""
        session = self.session
        if not self._guard.end_update() or not isinstance(error, Exception | StepInterrupted | None):
            return False
        session.groups.set_state(place=ScriptPlace.OUTSIDE)
        session.groups.abort(TORN, report=False)
        session.dispatch(UpdateTorn(reason=TORN))
        session.dispatch(_BLOCK_ENDED)
        self.recorder.forget()
        return True

    def _handle_block_error(self, error: BaseException) -> bool:
        session = self.session
        groups = session.groups
        groups.set_state(place=ScriptPlace.OUTSIDE)
        self.reports.drop()
        if isinstance(error, StepInterrupted):
            return True  # the barrier has recovered and set `rewind_due`
        if isinstance(error, UsageError) or self.barrier.passed:
            return False
        if not isinstance(error, Exception | SystemExit):
            return False
        failure = groups.find_failure() or error_classifier.lost_peer(error)
        if failure is not None:
            groups.abort(failure)
        if groups.aborted:
            self.progress.rewind_due = True
            return True
        return False

    @overhead.SNAPSHOT
    def before_barrier(self, final_barriers: int, optimizer: Optimizer | None) -> None:
        """Back up the state record and write the report. Called once all of this rank's collectives have
        succeeded.
        """
        session = self.session
        if self._faults.ordered:
            self._faults.check_device()
        self._files.before_barrier()
        after = session.next_lineage
        if self.in_block and not self.barrier.hook.changed_weights:
            self.recorder.check_before_barrier()
            self._weight_checker.before_barrier()
        if (reason := rnn_dropout.why_unrestorable()) and reason not in session.protected.inexact.reasons():
            session.log(f"warning: {reason}")
            session.protected.inexact.mark(reason)
        cursor = self._position()
        self.exchange.replicas.at_barrier()
        self.recorder.write_barrier(after.step, after.digest, cursor, final_barriers)
        if self.reports.waiting:
            assert session.rank is not None
            self.reports.flush(session.rank, after.step - 1, session.generation_number)
        self.mirror.before_barrier(optimizer, final=final_barriers > 0)
        session.backup.wait_for_backup()
        if self._faults.ordered:
            self._faults.at("gate")

    def recover(self) -> RecoveryOutcome:
        """Recover into a new generation. Call only at a safe point of the training thread."""
        self.reports.drop()
        self.recorder.write_committed(self.session.machine.step_count, self.session.machine.lineage.digest)
        self.recovery.in_step = bool(self._served)
        self.mirror.end_step()
        outcome = self.recovery.run()
        self.mirror.assignment.follow()
        self._guard.zero.recovered()
        return outcome

    def interrupt(self, outcome: RecoveryOutcome) -> None:
        """Unwind the block with StepInterrupted, after a recovery that did not commit the step."""
        self.progress.rewind_due = outcome is RecoveryOutcome.REDO
        # The code after the block still runs, and no rewind would undo what it does to the received values.
        if self.in_block and outcome is RecoveryOutcome.RECEIVED:
            self._values_at_interrupt = self.session.protected.values(state=False)
        raise StepInterrupted(f"step {self.session.machine.step_count} will be retried ({outcome.value})")

    @overhead.SNAPSHOT
    def _commit(self) -> None:
        """Count the step as complete, at the end of a block that passed the commit barrier."""
        session = self.session
        session.segment.enter(Phase.BLOCK_END)
        self.recorder.write_block_end()
        if self._faults.ordered:
            self._faults.at("block_end")
        session.dispatch(_BLOCK_ENDED)
        session.groups.failed = ""
        session.segment.step = session.machine.step_count
        self._batches += len(self._served)
        self._served.clear()
        self._replay.clear()
        self._micro = 0
        now_ns = time.monotonic_ns()
        spent_ns = now_ns - self._committed_ns
        computed_ns = session.groups.waits.take(spent_ns)
        if self._faults.ordered:
            self._faults.note_block_time()
        if self._committed_ns:
            session.segment.count_step(spent_ns, computed_ns)
        overhead.end_step(session.segment, spent_ns, session.generation_number)
        self._committed_ns = now_ns
        if self.progress.resumption_due and not session.needs_recovery:
            self.progress.resumption_due = False
            report_resumed(session, self.reports)
        self._weight_checker.committed()
        self.digests.after_commit()

    # ---- asides ---------------------------------------------------------------------------------

    def enter_aside(self, place: ScriptPlace) -> None:
        """Enter `with step.aside():`."""
        if self.in_block:
            raise UsageError("step.aside() inside `with step:`: move it before the block.")
        if self.session.warming_up:
            return
        if self.exchange.offers:  # an evaluation may swap other weights in
            self.session.segment.enter(Phase.WAITING)
            self.exchange.await_copies()
        self.session.segment.enter(Phase.ASIDE)
        self.session.groups.set_state(place=place)
        self._faults.at("aside")

    def leave_aside(self, error: BaseException | None) -> bool:
        """Leave `with step.aside():`. Return whether to suppress `error`."""
        if self.session.warming_up:
            return False
        groups = self.session.groups
        groups.set_state(place=ScriptPlace.OUTSIDE)
        if isinstance(error, StepInterrupted):
            run_always_call_hooks(error)
        if error is None or isinstance(error, StepInterrupted):
            return True
        if isinstance(error, Exception) and (groups.aborted or groups.find_failure() is not None):
            groups.abort(f"aside: {error}")
            return True
        return False

    # ---- the end --------------------------------------------------------------------------------

    def pass_final_barrier(self) -> bool:
        """Pass a barrier after the last step, without an update, so that no rank exits early.

        Returns False if it was interrupted, in which case a step may have to be retried first.
        """
        session = self.session
        self._files.before_retry()
        self.checkpointer.wait()  # the process may exit after this barrier
        session.groups.set_state(place=ScriptPlace.CLOSING)
        retried, self._trailing = self._trailing, self._trailing or list(self._served)
        self._served.clear()
        self._replay.clear()
        self.barrier.passed = False
        self._offer()
        if self._guard.zero.due:
            self._repeat_broadcasts()  # the barrier below recovers from a failure
        self.mirror.begin_step()
        steps = self._steps_done
        first = self.progress.final_barriers == 0
        session.segment.loop_exit_step = steps
        try:
            if first:
                self._redeliver(retried)
            self.barrier.reach(final_barriers=self.progress.final_barriers + 1)
            self.progress.final_barriers += 1
            session.dispatch(_BLOCK_ENDED)
            session.segment.step = session.machine.step_count
            session.groups.set_state(place=ScriptPlace.CLOSING)
            self._serve_remaining_targets()
            self.mirror.end_step()
            self.mirror.flush()  # the process may exit now
        except StepInterrupted:
            session.segment.loop_exit_step = None
            session.groups.set_state(place=ScriptPlace.OUTSIDE)
            self.progress.rewind_due = False
            return False
        except Released:
            self.progress.final_barriers = ALL_FINAL_BARRIERS
        self._files.advance()
        if first:
            self._files.end_loop()
            self.progress.final_step = steps
            self.digests.at_end(steps)
            self._nan_watch.at_end(steps)
        session.segment.enter(Phase.DONE)
        return True

    def _redeliver(self, trailing: list[TrackedBatch]) -> None:
        """Join the loader's collectives for the batches that a replacement fetches before it leaves the loop."""
        if self._cursor is None or not self._cursor.communicates:
            return
        with contextlib.suppress(StepInterrupted):  # the barrier below recovers
            for served in trailing:
                self._call_loader(self._cursor.deliver, served.batch, retry=True)
        self.session.groups.set_state(place=ScriptPlace.CLOSING)

    def _serve_remaining_targets(self) -> None:
        """Keep a finished rank available as a source until its targets have copied the state."""
        session = self.session
        while session.needs_recovery or session.serving is not None or self._guard.zero.due:
            if session.needs_recovery:
                self.recover()
            elif session.serving is not None:
                self._offer()
                self.exchange.await_copies()
            else:
                self._repeat_broadcasts()
