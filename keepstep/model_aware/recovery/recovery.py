"""Recover from a failure: reconnect, vote, and carry out this worker's part of the recovery plan.

This runs on the training thread, at a safe point. If a stage fails or a newer generation is announced, it
restarts with the latest generation. The state machine makes the decisions, and
`keepstep.model_aware.recovery.state_sync` transfers the state.
"""

from __future__ import annotations

import enum
import time
from collections.abc import Callable
from typing import Protocol

from keepstep.core.causes import RecoveryFault
from keepstep.core.types import Generation, Vote
from keepstep.core.worker.events import (
    ApplyUpdate,
    CastVote,
    Connect,
    Connected,
    LoadCheckpoint,
    RebuildState,
    ReceiveState,
    RedoStep,
    SafePointReached,
    ServeState,
)
from keepstep.model_aware.collectives import ddp
from keepstep.model_aware.parallel import resets
from keepstep.model_aware.recovery.eager_setup import EagerSetup
from keepstep.model_aware.recovery.migration_source import ModelAwareMigrationSource
from keepstep.model_aware.replicas.checker import ReplicaChecker
from keepstep.model_aware.session import ModelAwareSession
from keepstep.model_aware.state.variables import why_unrestorable
from keepstep.wire.memory.shared_memory import Phase
from keepstep.worker.groups.store import AgentStore
from keepstep.worker.session.faults import Faults
from keepstep.worker.session.progress import LoopProgress
from keepstep.worker.session.recovery.recovery_steps import (
    TransferResult,
    attempt,
    connect_group,
    exchange_votes,
    fail_if_wrong,
    open_fabric,
    rendezvous,
    report_reasons,
    report_received,
    reporting_own_errors,
)
from keepstep.worker.tensors.wrappers import with_wrappers


class RecoveryOutcome(enum.Enum):
    """How the training thread continues after a recovery."""

    REDO = "redo"
    ROLL = "roll"
    RECEIVED = "received"


class Rebuilding(Protocol):
    """The steps of a recovery that concern mirrors."""

    def before_rendezvous(self, store: AgentStore) -> None: ...

    def before_vote(self) -> None: ...

    def after_vote(self) -> None: ...

    def rebuild(self, action: RebuildState) -> TransferResult: ...


class Recovery:
    """Executes the state machine's queued actions until training can continue."""

    def __init__(
        self,
        session: ModelAwareSession,
        receive: Callable[[ReceiveState], TransferResult],
        serve: Callable[[ServeState], None],
        replicas: ReplicaChecker | None = None,
        *,
        progress: LoopProgress,
        faults: Faults,
        migration_source: ModelAwareMigrationSource,
        rebuilding: Rebuilding,
    ) -> None:
        self._rebuilding = rebuilding
        self._progress = progress
        self._faults = faults
        self._migration_source = migration_source
        self._replicas = replicas
        self._session = session
        self._receive = receive
        self._serve = serve
        self._connect_s = 0.0
        self._eager_setup = EagerSetup(session)
        self.in_step = False  # whether the recovery interrupted a step that must be retried
        #: On each rank, gets the step from which all go on. It may use the generation's store.
        self.on_plan: Callable[[int], None] = lambda step: None

    def run(self) -> RecoveryOutcome:
        """Recover, and return how to continue. Raises Released if all ranks have finished."""
        session = self._session
        session.segment.enter(Phase.WAITING)
        while True:
            # Repeated in each iteration: a generation may be announced between the end of a copy and its
            # report.
            session.dispatch(SafePointReached())
            action = session.next_action()
            match action:
                case Connect(generation=generation):
                    attempt(session, self._connect, generation)
                case CastVote(vote=vote):
                    attempt(session, self._vote, self._generation(), vote)
                case ServeState():
                    attempt(
                        session, lambda generation, action: self._serve(action), self._generation(), action
                    )
                case ReceiveState() | RebuildState():
                    if attempt(session, self._copy, self._generation(), action):
                        return RecoveryOutcome.RECEIVED
                case RedoStep():
                    return RecoveryOutcome.REDO
                case ApplyUpdate():
                    return RecoveryOutcome.ROLL
                case LoadCheckpoint(recovery_plan=recovery_plan):
                    # The controller restarts every rank, from a checkpoint if there is one.
                    session.log(f"rollback: {recovery_plan.reason}")
                    session.await_restart()

    def _generation(self) -> Generation:
        generation = self._session.machine.generation
        assert generation is not None
        return generation

    def _connect(self, generation: Generation) -> None:
        session = self._session
        started_s = time.monotonic()
        is_source = generation.planned and session.worker in generation.donors
        if is_source:
            self._migration_source.offer_checksums()
        elif self._migration_source.active:
            self._migration_source.end()
        session.groups.set_state(aborted=True)
        if session.fabric is not None:
            session.fabric.abort()
            session.fabric.wait_aborted()
        session.groups.drain()
        self._eager_setup.remember()
        session.groups.detach()
        if session.fabric is not None:
            session.fabric.release()
        modules = with_wrappers(session.protected.modules.values())
        resets.reset(modules)
        ddp.install_bucket_groups(modules)
        open_fabric(session, generation)
        assert session.store is not None
        ddp.publish_layouts(session.store)
        self._eager_setup.publish(session.store)
        if self._replicas is not None:
            self._replicas.before_rendezvous(session.store)
        self._rebuilding.before_rendezvous(session.store)
        rendezvous(session, generation)
        if self._replicas is not None:
            self._replicas.after_rendezvous(session.store)
        ddp.adopt_layouts(session.store)
        if session.worker in generation.ranks:  # a donor only serves its state
            for group in session.groups:
                connect_group(session, group)
            self._eager_setup.create_communicators(session.store)
        self._rebuilding.before_vote()
        self._connect_s = time.monotonic() - started_s
        with session.lock:
            if session.is_current(generation):
                session.groups.set_state(aborted=False)
                session.dispatch(Connected(generation=generation.number))

    def _vote(self, generation: Generation, vote: Vote) -> None:
        session = self._session
        self._faults.at("vote")
        if exchange_votes(session, generation, vote, connect_s=self._connect_s, in_step=self.in_step):
            self._progress.resumption_due = True
            self._rebuilding.after_vote()
            self._check_retry()
            plan = session.machine.recovery_plan
            if plan is not None and plan.target is not None and session.worker in generation.ranks:
                self.on_plan(plan.target)
            report_reasons(session)

    def _check_retry(self) -> None:
        """Fail a retry by the same workers if it cannot rewind all the state on which the training depends."""
        session = self._session
        plan = session.machine.recovery_plan
        is_retry = self.in_step and plan is not None and plan.keeps_all
        if not is_retry or (reason := why_unrestorable(session.inexact.reasons())) is None:
            return
        assert session.store is not None
        if session.store.add("unrestorable", 1) == 1:  # the other ranks stay alive to save the last step
            session.inexact.mark_wrong(reason, RecoveryFault.HIDDEN_STATE)
            fail_if_wrong(session, has_trained=False)

    def _copy(self, generation: Generation, action: ReceiveState | RebuildState) -> None:
        session = self._session
        with reporting_own_errors(session):
            copied = (
                self._receive(action)
                if isinstance(action, ReceiveState)
                else self._rebuilding.rebuild(action)
            )
        report_received(session, generation, copied)
        report_reasons(session)
