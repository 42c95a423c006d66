"""Recover from a failure: reconnect, vote, and carry out this worker's part of the recovery plan.

This runs on the training thread, at a safe point. If a stage fails or a newer generation is announced, it
restarts with the latest generation. The state machine makes the decisions, and
`keepstep.model_aware.recovery.state_sync` transfers the state.
"""

from __future__ import annotations

import enum
import json
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import torch.distributed as dist

from keepstep.core.events import RecoveryAssumed, RecoveryInexact, RecoveryPlanned, Resumed, StateReceived
from keepstep.core.types import Course, Generation, Vote
from keepstep.core.worker.events import (
    ApplyUpdate,
    CastVote,
    CollectiveFailed,
    Connect,
    Connected,
    LoadCheckpoint,
    RebuildState,
    ReceiveState,
    RedoStep,
    SafePointReached,
    ServeState,
    VotesCounted,
)
from keepstep.errors import KeepstepError, ProtectionError, UsageError
from keepstep.model_aware.collectives import ddp
from keepstep.model_aware.parallel import resets
from keepstep.model_aware.recovery.eager_setup import EagerSetup
from keepstep.model_aware.recovery.migration_source import MigrationSource
from keepstep.model_aware.replicas.checker import ReplicaChecker
from keepstep.wire import codec
from keepstep.wire.shared_memory import Phase
from keepstep.worker.groups.barriers import LocalBarrier
from keepstep.worker.groups.gloo import GlooFabric
from keepstep.worker.groups.nccl import NcclFabric
from keepstep.worker.groups.store import AgentStore
from keepstep.worker.session import timeouts
from keepstep.worker.session.faults import Faults
from keepstep.worker.session.nccl_monitor import monitored_fabric
from keepstep.worker.session.progress import Progress
from keepstep.worker.session.reports import Reports
from keepstep.worker.session.session import Session
from keepstep.worker.tensors.wrappers import with_wrappers


class Outcome(enum.Enum):
    """How the training thread continues after a recovery."""

    REDO = "redo"
    ROLL = "roll"
    RECEIVED = "received"


@dataclass(frozen=True, slots=True)
class TransferResult:
    """The result of a state transfer, or of a rebuild that `replayed` updates from the node `mirror`."""

    bytes: int
    seconds: float
    sources: tuple[int, ...]
    bit_exact: bool
    mirror: str = ""
    replayed: int = 0


class Rebuilding(Protocol):
    """The steps of a recovery that concern mirrors."""

    def before_rendezvous(self, store: AgentStore) -> None: ...

    def before_vote(self) -> None: ...

    def after_vote(self) -> None: ...

    def rebuild(self, action: RebuildState) -> TransferResult: ...


def open_fabric(session: Session, generation: Generation) -> None:
    """Create the store and the fabric of `generation`, replacing those of the previous one."""
    older = session.store
    store = AgentStore(f"g{generation.number}/")
    with session.lock:
        if older is not None:
            older.close()
            session.retired_stores.append(older)  # torch's C++ side may still hold it
        session.store = store  # from here on, a newer generation aborts the connection attempt
        if not session.is_current(generation):
            store.abort()
    store.connect(session.directory.dial_store(generation))
    fabric = make_fabric(session)
    with session.lock:
        if session.local_barrier is not None:
            session.local_barrier.close()
            session.local_barrier = None
        session.fabric = fabric
        session.groups.follow(fabric)
        session.segment.generation = generation.number
        session.copying.clear()
        if not session.is_current(generation):
            session.abort("a newer generation was announced")


def make_fabric(session: Session) -> GlooFabric:
    """Create the transport for inner groups: gloo, plus NCCL if the script uses a GPU."""
    host = session.link.welcome.advertise
    if session.device_type == "cuda":
        return monitored_fabric(session, host)
    return GlooFabric(host)


def rendezvous(session: Session, generation: Generation) -> None:
    """Wait for all members and exchange their addresses. Store errors propagate."""
    store, fabric, identity = session.store, session.fabric, session.identity
    assert store is not None
    assert fabric is not None
    own = {"endpoints": fabric.endpoints, "node": identity.node, "page": identity.segment_path}
    members = generation.members
    timeouts.publish(session, store)
    store.set(f"member/{members.index(session.worker)}", json.dumps(own))
    segments = {}
    for member, data in zip(members, timeouts.gather_members(session, store, len(members)), strict=True):
        other = json.loads(data)
        if member != session.worker:
            fabric.add_peers([(str(host), int(port)) for host, port in other["endpoints"]])
        if other["node"] == identity.node:
            segments[member] = str(other["page"])
    has_rank = session.worker in generation.ranks
    if has_rank and segments.keys() >= set(generation.ranks):
        others = [segments[worker] for worker in generation.ranks if worker != session.worker]
        barrier = LocalBarrier(generation.number, identity.segment_path, others)
        with session.lock:
            session.local_barrier = barrier


def connect_group(session: Session, group: Any) -> None:
    """Give one elastic group an inner group of the session's generation."""
    assert session.store is not None
    assert session.fabric is not None
    with session.store.connecting(f"group/{group.short_key}", group.size()) as store:
        inner = session.fabric.connect(
            store,
            group.getRank(),
            group.size(),
            timeouts.timeout_s(session, "connect"),
            group.backend_options,
        )
    group.connected(inner, session.segment.generation)
    if session.local_barrier is None:  # on a single node, the agent sees every rank's exit
        session.fabric.watch()


def report_inexact(session: Session, reason: str) -> None:
    """Withhold the bit-exact label from the open incident, if there is a reason."""
    generation = session.machine.generation
    if reason and generation is not None and not generation.fresh:
        session.link.send(
            RecoveryInexact(worker=session.worker, generation=generation.number, reason=reason[:2000])
        )


def report_assumed(session: Session, constant: Sequence[str], unverified: str = "") -> None:
    """Tell the open incident which state a restore has taken on trust."""
    generation = session.machine.generation
    if generation is not None and not generation.fresh:
        session.link.send(
            RecoveryAssumed(
                worker=session.worker,
                generation=generation.number,
                constant=tuple(constant),
                unverified=unverified[:2000],
            )
        )


def report_resumed(session: Session, reports: Reports) -> None:
    """Report the first committed step of a generation to the controller and in the reports file."""
    assert session.rank is not None
    line = {
        "resumed": True,
        "step": session.machine.step_count - 1,
        "generation": session.generation_number,
    }
    reports.write(session.rank, line)
    report_inexact(session, session.protected.take_inexact())
    session.link.send(
        Resumed(worker=session.worker, generation=session.generation_number, step=session.machine.step_count)
    )


def report_received(session: Session, generation: Generation, copied: TransferResult) -> None:
    """Report a completed state transfer to the controller."""
    session.link.send(
        StateReceived(
            worker=session.worker,
            generation=generation.number,
            transfer_s=copied.seconds,
            bytes=copied.bytes,
            sources=copied.sources,
            bit_exact=copied.bit_exact,
            mirror=copied.mirror,
            replayed=copied.replayed,
        )
    )


def attempt(session: Session, work: Callable[..., None], generation: Generation, *arguments: Any) -> bool:
    """Run `work(generation, ...)` and return whether it succeeded.

    A failure is reported, unless a newer generation explains it.
    """
    try:
        work(generation, *arguments)
    except UsageError:
        raise  # a script error: retrying would not help
    except (RuntimeError, OSError, KeepstepError, dist.DistStoreError) as error:
        if isinstance(session.fabric, NcclFabric):
            session.fabric.check_device()  # no new generation would repair this worker's own GPU
        lines = str(error).splitlines()
        reason = f"{type(error).__name__}: {lines[0] if lines else ''}"
        with session.lock:
            if session.is_current(generation):
                session.log(f"recovery failed: {reason}")
                session.dispatch(CollectiveFailed(reason=reason))
        return False
    return True


def exchange_votes(
    session: Session, generation: Generation, vote: Vote, *, connect_s: float, in_step: bool
) -> bool:
    """Vote, compute the recovery plan and report it. Returns False if a newer generation has been announced."""
    store = session.store
    assert store is not None
    started_s = time.monotonic()
    members = generation.members
    store.set(f"vote/{members.index(session.worker)}", codec.encode(vote))
    votes, limit_s = [], timeouts.timeout_s(session, "vote")
    for member, data in zip(members, store.gather("vote/", len(members), limit_s), strict=True):
        other = codec.decode(data)
        if not isinstance(other, Vote) or other.worker != member:
            raise ProtectionError(f"invalid vote from member {member}: {type(other).__name__}")
        votes.append(other)
    session.dispatch(VotesCounted(generation=generation.number, votes=tuple(votes)))
    recovery_plan = session.machine.recovery_plan
    if recovery_plan is None or not session.is_current(generation):
        return False
    recomputed = 0 if generation.planned and not in_step else None
    if recovery_plan.courses[session.worker] is Course.REBUILD and recovery_plan.target is not None:
        # A live rank may go back a step. A replacement repeats at least the step that its rank was in.
        recomputed = max(1, session.machine.step_count - recovery_plan.target + in_step)
    session.link.send(
        RecoveryPlanned(
            worker=session.worker,
            generation=generation.number,
            target=recovery_plan.target,
            course=recovery_plan.courses[session.worker].value,
            reason=recovery_plan.reason,
            connect_s=connect_s,
            vote_s=time.monotonic() - started_s,
            recomputed=recomputed,
        )
    )
    return True


class Recovery:
    """Executes the state machine's queued actions until training can continue."""

    def __init__(
        self,
        session: Session,
        receive: Callable[[ReceiveState], TransferResult],
        serve: Callable[[ServeState], None],
        replicas: ReplicaChecker | None = None,
        *,
        progress: Progress,
        faults: Faults,
        migration_source: MigrationSource,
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

    def run(self) -> Outcome:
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
                        return Outcome.RECEIVED
                case RedoStep():
                    return Outcome.REDO
                case ApplyUpdate():
                    return Outcome.ROLL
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
        session.groups.set_state(poisoned=True)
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
                session.groups.set_state(poisoned=False)
                session.dispatch(Connected(generation=generation.number))

    def _vote(self, generation: Generation, vote: Vote) -> None:
        session = self._session
        self._faults.at("vote")
        if exchange_votes(session, generation, vote, connect_s=self._connect_s, in_step=self.in_step):
            self._progress.resumption_due = True
            self._rebuilding.after_vote()
            report_inexact(session, "; ".join(session.protected.inexact_reasons()))

    def _copy(self, generation: Generation, action: ReceiveState | RebuildState) -> None:
        session = self._session
        copied = (
            self._receive(action) if isinstance(action, ReceiveState) else self._rebuilding.rebuild(action)
        )
        report_received(session, generation, copied)
        report_inexact(session, "; ".join(session.protected.inexact_reasons()))
        if not copied.bit_exact:
            session.log("this rank's per-rank state was not found; training continues, but not bit-exactly")
