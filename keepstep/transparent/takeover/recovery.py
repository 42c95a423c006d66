"""The recovery thread: reconnects, votes and starts the replay while the training thread runs or waits.

A survivor is never interrupted. Its collectives stay pending until the replacement has caught up, or it restarts.
`core/worker/takeover.py` has the rules. This module gathers their facts and executes their actions.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from typing import NoReturn, Protocol

import torch

from keepstep.core.types import Course, Generation, Vote
from keepstep.core.worker import takeover
from keepstep.core.worker.events import (
    CastVote,
    Connect,
    Connected,
    LoadCheckpoint,
    PeerCommitted,
    RebuildState,
    ReceiveState,
    ServeState,
    WorkerAction,
)
from keepstep.core.worker.phase import WorkerPhase
from keepstep.core.worker.replay_plan import ReplayPlan
from keepstep.exit_codes import EXIT_PEER_LOST
from keepstep.transparent import step_values
from keepstep.transparent.collectives.reconnector import Reconnector
from keepstep.transparent.collectives.store import default_store
from keepstep.transparent.journal.peers import journal_to_share
from keepstep.transparent.mirroring.rank_mirror import TransparentMirror
from keepstep.transparent.mirroring.sources import stored_digests
from keepstep.transparent.problems import REPLICA_CHECK
from keepstep.transparent.takeover.early_abort import EarlyAbort
from keepstep.transparent.takeover.migration import TransparentMigrationSource
from keepstep.transparent.takeover.survivors import SurvivorExchange
from keepstep.transparent.tensors import TensorState
from keepstep.wire.memory.shared_memory import Phase
from keepstep.worker.process.cuda_graphs import select_gpu
from keepstep.worker.session.faults import Faults
from keepstep.worker.session.progress import LoopProgress
from keepstep.worker.session.recovery import device_transfer
from keepstep.worker.session.recovery.recovery_steps import (
    attempt,
    exchange_votes,
    open_fabric,
    rendezvous,
    reporting_own_errors,
)
from keepstep.worker.session.session import Released, Session
from keepstep.worker.session.timeouts import timeout_s


class Receiver(Protocol):
    """A replacement that has yet to get its state."""

    def before_vote(self, *, is_held: bool) -> None:
        """Look for its rank's mirror, or for a stash unless the shard `is_held` by a live rank."""

    def journal_of(self, step: int) -> Sequence[bytes]:
        """Return the lost worker's journal of the segment that follows `step` committed steps, if it is at hand."""

    def receive(self, generation: Generation, action: ReceiveState | RebuildState) -> bool:
        """Get the state. Returns False if a newer generation intervened."""


class RecoveryThread:
    """Executes the state machine's actions.

    Attributes:
        receiver: Set in a replacement until it has its state.
        journal_of: Like that of `Receiver`, for a worker that has its state.
        verification_due: A recovery has happened since the training thread last cleared this.
        unverified_courses: What the members have done in those recoveries.
    """

    def __init__(
        self,
        session: Session,
        reconnector: Reconnector,
        tensors: TensorState,
        faults: Faults,
        progress: LoopProgress,
        migration: TransparentMigrationSource,
        mirror: TransparentMirror,
    ) -> None:
        self._mirror = mirror
        self.migration = migration
        self._session = session
        self._reconnector = reconnector
        self._tensors = tensors
        self._faults = faults
        self._progress = progress
        self._settled: Generation | None = session.machine.generation
        self._has_voted = False
        self._connect_s = 0.0
        self._device: int | None = None
        self._thread = threading.Thread(target=self._run, name="keepstep-recovery", daemon=True)
        self.early_abort = EarlyAbort(session, reconnector, tensors, mirror)
        self.receiver: Receiver | None = None
        self.journal_of: Callable[[int], Sequence[bytes]] = lambda step: ()
        self.on_voted: Callable[[int], None] = lambda generation: None
        self.verification_due = False
        self.unverified_courses: set[Course] = set()

    def start(self) -> None:
        """Start the thread, on the caller's GPU. Call at a commit point, when the script has selected it."""
        if self._thread.ident is None:
            self._device = torch.cuda.current_device() if torch.cuda.is_initialized() else None
            self._thread.start()

    @property
    def settled(self) -> bool:
        """Whether the worker may train and commit in its generation. Read it under the session's lock."""
        machine = self._session.machine
        return machine.phase is WorkerPhase.RUN and self._settled is machine.generation

    def _run(self) -> None:
        session = self._session
        try:
            if self._device is not None:
                select_gpu(self._device)
            while True:
                self._execute(session.next_action())
        except Released:
            if self.early_abort.holds_script:
                session.terminate("the other ranks have exited during a collective", status=EXIT_PEER_LOST)
        except Exception:  # without this thread, the job would wait forever
            session.log_exception()
            session.terminate("Keepstep failed during a recovery", status=EXIT_PEER_LOST)

    def _execute(self, action: WorkerAction) -> None:
        session = self._session
        generation = session.machine.generation
        assert generation is not None
        match action:
            case Connect():
                attempt(session, self._connect, action.generation)
            case CastVote(vote=vote):
                attempt(session, self._vote, generation, vote)
            case ServeState():
                # Only a donor that has stopped at a commit point has no collective in flight.
                is_idle = not self.migration.stale
                attempt(
                    session, lambda _: self._tensors.serving.offer(action, nccl_is_idle=is_idle), generation
                )
            case LoadCheckpoint(recovery_plan=recovery_plan):
                session.log(f"rollback: {recovery_plan.reason}")
                session.await_restart()
            case _:
                pass  # `_vote` has acted on this worker's course

    def _connect(self, generation: Generation) -> None:
        session = self._session
        started_s = time.monotonic()
        session.segment.enter(Phase.WAITING)
        self.migration.before_connect(generation)
        self._reconnector.disconnect()
        step_values.recorder.seal()  # no survivor aborts NCCL before this one has consented or voted
        self.early_abort.begin()
        self._tensors.serving.withdraw()
        self._reconnector.save_results()
        open_fabric(session, generation)
        assert session.store is not None
        self.early_abort.answer_peers(generation, session.store)
        self._restart_during_warm_up(generation)
        self._tensors.peers.publish(session.store)
        held_key = f"held/{self._tensors.peers.shard()}"
        machine = session.machine
        if machine.has_state and not machine.needs_mirror and session.worker in generation.ranks:
            session.store.set(held_key, "1")
        rendezvous(session, generation)
        self._tensors.peers.adopt(session.store)
        if session.worker in generation.ranks:  # a donor only serves its state
            self._reconnector.connect(generation)
        if self.receiver is not None:
            self.receiver.before_vote(is_held=session.store.check([held_key]))
        elif session.machine.needs_mirror:
            self._mirror.before_vote()
        self._connect_s = time.monotonic() - started_s
        with session.lock:
            if session.is_current(generation):
                session.machine.shard = session.machine.held_shard = self._tensors.peers.shard()
                session.groups.set_state(aborted=False)
                session.dispatch(Connected(generation=generation.number))

    def _vote(self, generation: Generation, vote: Vote) -> None:
        session = self._session
        self._faults.at("vote")
        self.migration.before_vote(generation)
        self._has_voted = True
        if not exchange_votes(session, generation, vote, connect_s=self._connect_s, in_step=False):
            return
        self.on_voted(generation.number)
        with session.lock:
            recovery_plan = session.machine.recovery_plan
            sources = session.machine.sources
            if (
                recovery_plan is None
                or recovery_plan.target is None
                or session.worker not in generation.ranks
            ):
                return
            # The training thread is waiting at the commit barrier, and applies the update.
            session.lock.wait_for(lambda: session.machine.phase is not WorkerPhase.ROLLING_FORWARD)
            if not session.is_current(generation):
                return
        own = takeover.RankAfterVote(
            worker=session.worker,
            generation=generation,
            recovery_plan=recovery_plan,
            sources=sources,
            is_replacement=self.receiver is not None,
            is_stale=self.migration.stale,
        )
        action = takeover.after_vote(own)
        if isinstance(action, takeover.Restart):
            self._restart(generation, action)
        pages = (self.receiver or self).journal_of(recovery_plan.target)
        journal = journal_to_share(pages, generation.ranks.index(session.worker), len(generation.ranks))
        plan = self._reconnector.agree(
            generation, recovery_plan.target, keeps=action.keeps_log, journal=journal
        )
        match takeover.after_agreement(own, plan):
            case takeover.Restart() as restart:
                self._restart(generation, restart)
            case takeover.Replay() as replay:
                self._replay(own, replay, plan)

    def _replay(self, own: takeover.RankAfterVote, action: takeover.Replay, plan: ReplayPlan) -> None:
        session = self._session
        self._reconnector.abort_old_communicators()
        self.early_abort.end()
        with session.lock:
            requested, session.serving = session.serving, None
        if serving := takeover.state_to_serve(own, requested, self._tensors.mirroring.held_for_peers):
            self._tensors.serving.offer(serving, nccl_is_idle=True)
        if action.get_state is not None:
            assert self.receiver is not None
            with reporting_own_errors(session):
                if not self.receiver.receive(own.generation, action.get_state):
                    return
            self.receiver = None
            device_transfer.decline(session)
        default_store().connect()
        self._reconnector.start_replay(plan)
        with session.lock:
            if session.segment.phase is Phase.WAITING:
                session.segment.enter(Phase.STEP)
            self._settled = own.generation
            # The training thread checks the copied tensors at its next commit point, and then reports the resumption.
            self.verification_due = True
            self.unverified_courses.update(own.recovery_plan.courses.values())
            self._progress.resumption_due = True
            session.lock.notify_all()

    def _restart_during_warm_up(self, generation: Generation) -> None:
        """Bring the survivors to one step, and exit if the vote would restart this rank."""
        session = self._session
        # No rank has resumed together with a worker that has never voted, so none waits for its report.
        if session.worker not in generation.ranks or (self._settled is None and not self._has_voted):
            return
        with session.lock:
            if not session.is_current(generation):
                return
            replaced = takeover.replaced_ranks(
                generation, self._settled or generation, needs_mirror=session.machine.needs_mirror
            )
        assert session.store is not None
        rank = generation.ranks.index(session.worker)
        limit_s = timeout_s(session, "members")
        exchange = SurvivorExchange.join(session.store, rank, len(generation.ranks), replaced, limit_s)
        if exchange is None:
            return
        for rounds_left in reversed(range(takeover.REPORT_ROUNDS)):
            own = self._report(replaced, exchange.lost_rank)
            reports = exchange.next_round(own)
            if reports is None:
                return
            action = self._decide(rank, own, reports)
            if isinstance(action, takeover.KeepState):
                self._restart_if_stored(generation, action)
            if not (isinstance(action, takeover.ReportAgain) and rounds_left):
                return
            if action.rolls:
                self._roll(generation)

    def _report(self, replaced: set[int], lost_rank: int | None) -> takeover.SurvivorReport:
        session = self._session
        with session.lock:
            lineage = session.machine.lineage
            gradients = session.machine.attempt
        next_lineage = None if gradients is None else lineage.extend(gradients).digest
        found = set() if lost_rank is None or gradients is None else self._mirrored_digests(lost_rank)
        return takeover.SurvivorReport(
            lineage=lineage.digest,
            next_lineage=next_lineage,
            wants_restart=takeover.wants_early_restart(
                must_restart=self._reconnector.must_restart(replaced),
                snapshot_has_sets=lambda: self._tensors.peers.are_in_snapshot,
            ),
            saw_lost_rank_behind=lineage.digest in found and next_lineage not in found,
        )

    def _decide(
        self, rank: int, own: takeover.SurvivorReport, reports: list[takeover.SurvivorReport]
    ) -> takeover.ReportAgain | takeover.KeepState | None:
        return takeover.before_vote(
            own,
            reports,
            job_has_mirrors=self._session.directory.has_mirrors,
            mirror_has_gradients=lambda: own.next_lineage in self._mirrored_digests(rank),
        )

    def _mirrored_digests(self, rank: int) -> set[str]:
        session = self._session
        owner = session.directory.mirror_owner(rank)
        return (
            stored_digests(session, owner, is_mirrored=True)
            if session.directory.mirror_node(owner)
            else set()
        )

    def _roll(self, generation: Generation) -> None:
        """Have the training thread, which is waiting at the commit barrier, apply its update."""
        session = self._session
        session.log(
            "another rank has passed the commit barrier, so this one applies its update before the vote"
        )
        with session.lock:
            session.dispatch(PeerCommitted(generation=generation.number))
            session.lock.wait_for(lambda: session.machine.phase is not WorkerPhase.ROLLING_FORWARD)

    def _restart_if_stored(self, generation: Generation, keep_state: takeover.KeepState) -> None:
        is_complete = self._keep_state(generation, keep_state)
        if restart := takeover.after_early_stash(is_stored=self._mirror.is_state_kept() and is_complete):
            self._restart(generation, restart)
        self._mirror.cancel_restart()  # the vote may let this rank roll and train on

    def _keep_state(self, generation: Generation, action: takeover.KeepState) -> bool:
        """Stash what no agent holds. Returns False if the update that the mirror has logged stays incomplete."""
        if self._mirror.before_restart(generation.number, action):
            self._session.checks.passed(REPLICA_CHECK)
            return True  # that update was lost with the mirror
        return self._mirror.complete_logged_update(generation.number)

    def _restart(self, generation: Generation, action: takeover.Restart) -> NoReturn:
        if action.keep_state is not None:
            self._keep_state(generation, action.keep_state)
        self._session.terminate(
            f"this rank restarts from its snapshot: {action.reason}", status=action.exit_status
        )
