"""`StepRetry`: a rank's part of `--on-nan retry` and of a rehearsal. `core/job/retries/repeat.py` has the protocol."""

from __future__ import annotations

import contextlib
import dataclasses
import math
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from typing import NoReturn

from torch import Tensor
from torch.optim import Optimizer

from keepstep import clock
from keepstep.core.actions import CancelRehearsal, SignalRehearsal
from keepstep.core.checkpoints.barrier import nan_found, rehearsal_due
from keepstep.core.events import StepRejected
from keepstep.core.types import Generation
from keepstep.core.worker.phase import WorkerPhase
from keepstep.core.worker.takeover import KeepState
from keepstep.exit_codes import EXIT_NAN
from keepstep.transparent import backward_loss, step_values
from keepstep.transparent.mirroring.rank_mirror import TransparentMirror
from keepstep.transparent.records import CommitRecord
from keepstep.transparent.tensors.optim import traits
from keepstep.transparent.tensors.storages import pages
from keepstep.wire.memory.shared_memory import Phase
from keepstep.worker.process import overhead
from keepstep.worker.process.errors.error_classifier import shorten_error
from keepstep.worker.session.session import Session
from keepstep.worker.session.timeouts import timeout_s
from keepstep.worker.session.watchers.nan_watch import NanCheck, readable_values


def check_gradients(optimizer: Optimizer, step: int) -> NanCheck:
    """Start the search of the gradients that the coming update would apply. It does not wait for a GPU."""
    # After an overflow, a loss scaler does not call `step()`, or sets this attribute so that a fused update does nothing.
    overflow = getattr(optimizer, "found_inf", None)
    # An update turns an infinite gradient into NaN weights, which no later retry could undo.
    check = NanCheck(
        step,
        _gradients(optimizer),
        with_infinity=True,
        unless=overflow if isinstance(overflow, Tensor) else None,
    )
    check.poll(wait=False)
    return check


def _gradients(optimizer: Optimizer) -> Iterator[Tensor | None]:
    for gradient in traits.gradients_of(traits.grouped_parameters(optimizer)):
        yield readable_values(gradient._values() if gradient.is_sparse else gradient)


class StepRetry:
    """Decides not to commit a step, and prepares the rank's restart. Use it on the training thread."""

    def __init__(self, session: Session, mirror: TransparentMirror, is_settled: Callable[[], bool]) -> None:
        self._is_settled = is_settled
        self._session = session
        self._mirror = mirror
        self._retries_nan = session.link.welcome.on_nan == "retry"
        self._check: NanCheck | None = None
        self._committed_pages: Sequence[bytes] = ()  # the first tensor pages of the last committed snapshot
        self._request: SignalRehearsal | None = None
        self._canceled_step = -1
        session.subscribe(SignalRehearsal, self._on_request)
        session.subscribe(CancelRehearsal, self._on_cancel)

    def _on_request(self, request: SignalRehearsal) -> None:
        self._request = request

    def _on_cancel(self, message: CancelRehearsal) -> None:
        with self._session.lock:
            self._canceled_step = max(self._canceled_step, message.step)
            self._session.lock.notify_all()

    def committed(self, record: CommitRecord | None) -> None:
        """Call once the commit barrier is passed, or `record` is restored. It is None if the capture failed."""
        self._committed_pages = () if record is None else record.state.tensors[:2]

    def start(self, optimizer: Optimizer) -> None:
        """Check this commit point. Call before its wait for the GPU if possible, which then covers the check."""
        if self._retries_nan:
            with overhead.SNAPSHOT:
                self._check = check_gradients(optimizer, self._session.segment.step)

    def has_nan(self) -> bool:
        """Return the result of the last `start`."""
        return self._check is not None and self._check.poll(wait=True) and self._check.found_nan

    def barrier_signal(self, generation: int) -> int | None:
        """Return the contribution with which this rank keeps all from committing the step, or None."""
        if self.has_nan():
            return nan_found(generation)
        request = self._request
        if request is None or request.generation != generation:
            return None
        is_due = self._canceled_step < request.step <= self._session.segment.step
        return rehearsal_due(generation) if is_due else None

    def reject_step(self, generation: Generation) -> None:
        """Wait to be killed, after a barrier that has signaled NaN. Returns if a failure was recovered instead."""
        self._await_restart(
            generation, lambda: self._report(generation.number, is_stored=self._keep_state(generation))
        )

    def rehearse(self, generation: Generation, optimizer: Optimizer, unrepeatable_reason: str | None) -> bool:
        """Like `reject_step`, for a rehearsal. Returns True if it is canceled, and all ranks run the barrier again."""

        def prepare() -> StepRejected:
            began_s = time.monotonic()
            reason = unrepeatable_reason or (None if self._committed_pages else "it has no snapshot")
            is_stored = False
            if reason is None:
                step_values.recorder.leave_gradients(optimizer)
                try:
                    is_stored = self._keep_state(generation)
                except Exception as error:  # such as a lack of memory; the script must not see it
                    reason = shorten_error(f"its tensors cannot be stashed ({error!r})")
            return dataclasses.replace(
                self._report(generation.number, is_stored=is_stored),
                is_rehearsal=True,
                unrepeatable_reason=reason,
                stash_s=time.monotonic() - began_s,
            )

        return self._await_restart(generation, prepare)

    def _await_restart(self, generation: Generation, prepare: Callable[[], StepRejected]) -> bool:
        """Send the result of `prepare`, and wait. Returns True after a cancellation, and False after a recovery.

        Every rank has finished its collectives, so nothing can block a stash's reads of the GPU.
        """
        session = self._session
        machine = session.machine
        session.segment.enter(Phase.WAITING)
        report = prepare()
        self._send(report)

        def is_canceled() -> bool:
            is_healthy = session.is_current(generation) and not session.groups.aborted
            return is_healthy and report.is_rehearsal and self._canceled_step >= report.step

        def is_over() -> bool:
            # If a recovery plan applies the update, the recovery waits for this thread.
            may_continue = self._is_settled() or machine.phase is WorkerPhase.ROLLING_FORWARD
            return (
                session.released or is_canceled() or (machine.generation is not generation and may_continue)
            )

        limit_s = timeout_s(session, "setup")
        with session.lock:
            if not clock.wait_for(session.lock, is_over, limit_s) and session.is_current(generation):
                session.groups.abort(f"step {report.step} was not repeated within {limit_s:g} s")
            session.lock.wait_for(is_over)  # a recovery has deadlines of its own
            was_canceled = is_canceled()
            self._mirror.cancel_restart(in_same_generation=was_canceled)
            if was_canceled:
                session.segment.enter(Phase.GATE)
            return was_canceled

    def check_unprotected(self, optimizer: Optimizer) -> None:
        """End the job instead of applying NaN in a step without a barrier, which cannot be repeated."""
        self.start(optimizer)
        if self.has_nan():
            self._end_job()

    def _end_job(self) -> NoReturn:
        session = self._session
        session.segment.enter(Phase.WAITING)
        self._send(self._report(session.generation_number, is_agreed=False, is_stored=False))
        time.sleep(timeout_s(session, "setup"))  # an exit would look like a crash, which may restart the job
        session.terminate(f"step {session.segment.step} has NaN gradients", status=EXIT_NAN)

    def _keep_state(self, generation: Generation) -> bool:
        """Return whether a successor would find the committed tensors, after a stash if that is needed."""
        if not self._committed_pages or self._session.groups.observing:
            return False
        # New workers find a replica's stash by the replica sets, and no survivor will be left to name them.
        if not (self._mirror.assigned or pages.decode(self._committed_pages).facts["replicas"]):
            return False
        self._mirror.before_restart(generation.number, KeepState(replica_stays=False))
        return self._mirror.is_state_kept()

    def _send(self, report: StepRejected) -> None:
        with contextlib.suppress(OSError, ValueError):
            sys.stdout.flush()  # the answer is SIGKILL
        self._session.link.send(report)

    def _report(self, generation: int, *, is_stored: bool, is_agreed: bool = True) -> StepRejected:
        session = self._session
        loss = backward_loss.recorder.read()
        return StepRejected(
            worker=session.worker,
            generation=generation,
            step=session.segment.step,
            published=session.segment.published,
            has_nan=self.has_nan(),
            is_loss_finite=None if loss is None else math.isfinite(loss),
            is_stored=is_stored,
            is_agreed=is_agreed,
        )
