"""`NanRetry`: a rank's part of `--on-nan retry`. `core/job/retries/nan.py` has the protocol and the decisions."""

from __future__ import annotations

import contextlib
import math
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from typing import NoReturn

from torch import Tensor
from torch.optim import Optimizer

from keepstep import clock
from keepstep.core.events import StepRejected
from keepstep.core.types import Generation
from keepstep.core.worker.takeover import KeepState
from keepstep.exit_codes import EXIT_NAN
from keepstep.transparent import backward_loss
from keepstep.transparent.mirroring.rank_mirror import TransparentMirror
from keepstep.transparent.mirroring.sources import is_stored
from keepstep.transparent.mirroring.stash import stash_rank
from keepstep.transparent.records import CommitRecord
from keepstep.transparent.tensors import TensorState
from keepstep.transparent.tensors.optim import traits
from keepstep.transparent.tensors.storages import pages
from keepstep.wire.memory.shared_memory import Phase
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
    for parameter in traits.grouped_parameters(optimizer):
        # Megatron uses the second attribute for a gradient whose dtype differs from its parameter's.
        for gradient in (parameter.grad, getattr(parameter, "decoupled_grad", None)):
            if gradient is not None:
                yield readable_values(gradient._values() if gradient.is_sparse else gradient)


class NanRetry:
    """Finds NaN at a commit point, and prepares the rank's restart. Use it on the training thread."""

    def __init__(self, session: Session, tensors: TensorState, mirror: TransparentMirror) -> None:
        self._session = session
        self._tensors = tensors
        self._mirror = mirror
        self._is_enabled = session.link.welcome.on_nan == "retry"
        self._check: NanCheck | None = None
        self._committed_pages: Sequence[bytes] = ()  # the first tensor pages of the last committed snapshot

    def committed(self, record: CommitRecord | None) -> None:
        """Call once the commit barrier is passed, or `record` is restored. It is None if the capture failed."""
        if self._is_enabled:
            self._committed_pages = () if record is None else record.state.tensors[:2]

    def start(self, optimizer: Optimizer) -> None:
        """Check this commit point. Call before its wait for the GPU if possible, which then covers the check."""
        if self._is_enabled:
            self._check = check_gradients(optimizer, self._session.segment.step)

    def has_nan(self) -> bool:
        """Return the result of the last `start`."""
        return self._check is not None and self._check.poll(wait=True) and self._check.found_nan

    def reject_step(self, generation: Generation, is_settled: Callable[[], bool]) -> None:
        """Wait to be killed, after a barrier that has signaled NaN. Returns if a failure was recovered instead.

        Every rank has finished its collectives, so nothing can block the stash's reads of the GPU.
        """
        session = self._session
        session.segment.enter(Phase.WAITING)
        follow_mirror = session.on_announce  # a stash stops the mirror, because it expects an exit
        self._report(generation.number, is_agreed=True, is_stored=self._keep_state(generation))

        def is_recovered() -> bool:
            return session.released or (session.machine.generation is not generation and is_settled())

        limit_s = timeout_s(session, "setup")
        with session.lock:
            if not clock.wait_for(session.lock, is_recovered, limit_s) and session.is_current(generation):
                session.groups.abort(f"a step with NaN gradients was not repeated within {limit_s:g} s")
            session.lock.wait_for(is_recovered)  # a recovery has deadlines of its own
            session.on_announce = follow_mirror

    def check_unprotected(self, optimizer: Optimizer) -> None:
        """End the job instead of applying NaN in a step without a barrier, which cannot be repeated."""
        self.start(optimizer)
        if self.has_nan():
            self._end_job()

    def _end_job(self) -> NoReturn:
        session = self._session
        session.segment.enter(Phase.WAITING)
        self._report(session.generation_number, is_agreed=False, is_stored=False)
        time.sleep(timeout_s(session, "setup"))  # an exit would look like a crash, which may restart the job
        session.terminate(f"step {session.segment.step} has NaN gradients", status=EXIT_NAN)

    def _keep_state(self, generation: Generation) -> bool:
        """Return whether a successor would find the committed tensors, after a stash if that is needed."""
        session = self._session
        is_mirrored = self._mirror.assigned
        stored_as = session.rank if is_mirrored else stash_rank(self._tensors)
        if stored_as is None or not self._committed_pages or session.groups.observing:
            return False
        # New workers find a replica's stash by the replica sets, and no survivor will be left to name them.
        if not (is_mirrored or pages.decode(self._committed_pages).facts["replicas"]):
            return False
        self._mirror.before_restart(generation.number, KeepState(replica_stays=False))
        return is_stored(session, stored_as, is_mirrored=is_mirrored)

    def _report(self, generation: int, *, is_agreed: bool, is_stored: bool) -> None:
        session = self._session
        with contextlib.suppress(OSError, ValueError):
            sys.stdout.flush()  # the answer is SIGKILL
        loss = backward_loss.recorder.read()
        session.link.send(
            StepRejected(
                worker=session.worker,
                generation=generation,
                step=session.segment.step,
                published=session.segment.published,
                has_nan=self.has_nan(),
                is_loss_finite=None if loss is None else math.isfinite(loss),
                is_stored=is_stored,
                is_agreed=is_agreed,
            )
        )
