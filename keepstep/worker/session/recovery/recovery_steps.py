"""The steps of a recovery that both modes take: reconnect, vote, and report to the controller."""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, NoReturn

import torch
import torch.distributed as dist

from keepstep.core.causes import RecoveryFault
from keepstep.core.events import (
    RecoveryAssumed,
    RecoveryInexact,
    RecoveryPlanned,
    RestoreFailed,
    Resumed,
    StateReceived,
)
from keepstep.core.failure_reports import RESTORE_CRASHED
from keepstep.core.repeated_step import StepComparison
from keepstep.core.types import Course, Generation, Vote
from keepstep.core.worker.events import (
    CollectiveFailed,
    VotesCounted,
)
from keepstep.core.worker.phase import WorkerPhase
from keepstep.core.worker.recovery_plan import VoteTally, count_votes
from keepstep.errors import KeepstepError, ProtectionError, UsageError
from keepstep.exit_codes import EXIT_WARMUP_FAILED
from keepstep.wire import codec
from keepstep.worker.groups.barriers import LocalBarrier
from keepstep.worker.groups.cuda_group import CommunicatorSetupError
from keepstep.worker.groups.exchange import CombinedExchange
from keepstep.worker.groups.gloo import GlooFabric
from keepstep.worker.groups.nccl import NcclFabric
from keepstep.worker.groups.store import AgentStore
from keepstep.worker.process import output
from keepstep.worker.process.errors.error_origin import is_internal
from keepstep.worker.session import timeouts
from keepstep.worker.session.reports import ReportWriter
from keepstep.worker.session.session import Session
from keepstep.worker.session.store_errors import StoreErrorGuard
from keepstep.worker.session.watchers.nccl_monitor import monitored_fabric

if TYPE_CHECKING:
    from keepstep.worker.session.session import Session


@dataclass(frozen=True, slots=True)
class TransferResult:
    """The result of a state transfer, or of a rebuild that `replayed` updates from the node `mirror`."""

    bytes: int
    seconds: float
    sources: tuple[int, ...]
    bit_exact: bool
    mirror: str = ""
    replayed: int = 0


def open_fabric(session: Session, generation: Generation) -> None:
    """Create the store and the fabric of `generation`, replacing those of the previous one."""
    output.write_in_background(session.worker)  # from here on, other ranks wait for this one
    older = session.store
    store = AgentStore(f"g{generation.number}/")
    with session.lock:
        if older is not None:
            older.close()
            session.retired_stores.append(older)  # torch's C++ side may still hold it
        session.store = store  # from here on, a newer generation aborts the connection attempt
        if not session.is_current(generation):
            store.abort()
    # A recovery decides by which keys exist, so it must fail if a restarted agent has lost them.
    training = (WorkerPhase.RUN, WorkerPhase.IN_BARRIER, WorkerPhase.UPDATE)
    store.connect(
        session.directory.dial_store(generation), may_reconnect=lambda: session.machine.phase in training
    )
    fabric = make_fabric(session)
    if isinstance(fabric, NcclFabric):
        fabric.setup_timeout_s = functools.partial(timeouts.nccl_setup_timeout_s, session, generation.fresh)
        fabric.on_setup = functools.partial(timeouts.measure_nccl_setup, session)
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


def _among_members(session: Session, generation: Generation, prefix: str, timeout: str) -> CombinedExchange:
    assert session.store is not None
    members = generation.members
    return CombinedExchange(
        store=session.store,
        prefix=prefix,
        index=members.index(session.worker),
        count=len(members),
        timeout_s=timeouts.timeout_s(session, timeout),
    )


def rendezvous(session: Session, generation: Generation) -> None:
    """Wait for all members and exchange their addresses. Store errors propagate."""
    fabric = session.fabric
    identity = session.identity
    assert fabric is not None
    own = {"endpoints": fabric.endpoints, "node": identity.node, "page": identity.segment_path}
    exchange = _among_members(session, generation, "member/", "members")
    merge = functools.partial(_combine_addresses, len(generation.ranks))
    addresses = json.loads(exchange.combine(json.dumps(own).encode(), merge))
    endpoints = {(host, port) for host, ports in addresses["ports"].items() for port in ports}
    fabric.add_peers(list(endpoints.difference(fabric.endpoints)))
    if addresses["segments"] and session.worker in generation.ranks:
        others = [path for rank, path in enumerate(addresses["segments"]) if rank != exchange.index]
        barrier = LocalBarrier(generation.number, identity.segment_path, others, identity.open_segment)
        with session.lock:
            session.local_barrier = barrier


def _combine_addresses(world_size: int, reports: Sequence[bytes]) -> bytes:
    """List the members' ports by host, and the ranks' segments if all ranks are on one node."""
    members = [json.loads(report) for report in reports]
    ports: dict[str, list[int]] = {}
    for member in members:
        for host, port in member["endpoints"]:
            ports.setdefault(host, []).append(port)
    ranks = members[:world_size]
    is_one_node = len({rank["node"] for rank in ranks}) == 1
    segments = [rank["page"] for rank in ranks] if is_one_node else []
    return json.dumps({"ports": ports, "segments": segments}).encode()


def connect_group(session: Session, group: Any) -> None:
    """Give one elastic group an inner group of the session's generation."""
    assert session.store is not None
    assert session.fabric is not None
    name = f"group/{group.short_key}"
    limit_s = timeouts.connect_timeout_s(session, group.registry.world_size)
    inner: Any
    if isinstance(session.fabric, NcclFabric):
        inner = session.fabric.add_group(
            session.store, name, group.ranks, group.getRank(), limit_s, group.nccl_request
        )
    else:
        with session.store.connecting(name, group.size()) as store:
            inner = session.fabric.connect(store, group.getRank(), group.size(), limit_s)
    group.connected(inner, session.segment.generation)
    if session.local_barrier is None:  # on a single node, the agent sees every rank's exit
        session.fabric.watch()


def report_inexact(session: Session, reason: str | None) -> None:
    """Withhold the bit-exact label from the open incident, if there is a reason."""
    generation = session.machine.generation
    if reason and generation is not None and not generation.fresh:
        session.link.send(
            RecoveryInexact(worker=session.worker, generation=generation.number, reason=reason[:2000])
        )


def report_reasons(session: Session) -> None:
    """Tell the open incident all that is known so far against its bit-exact label."""
    report_inexact(session, "; ".join(session.inexact.reasons()))


def exit_unrestored(
    session: Session,
    rank: int,
    reason: str,
    fault: RecoveryFault,
    *,
    retry: bool = False,
    has_trained: bool = False,
) -> NoReturn:
    """Tell the controller that this worker cannot restore `rank`, and exit. The options are those of `RestoreFailed`."""
    session.link.deliver(
        RestoreFailed(
            worker=session.worker,
            rank=rank,
            reason=reason[:2000],
            fault=fault,
            retry=retry,
            has_trained=has_trained,
        )
    )
    session.terminate(f"cannot restore rank {rank}: {reason}", status=EXIT_WARMUP_FAILED)


def fail_if_wrong(session: Session, *, has_trained: bool) -> None:
    """Report a recovery that is known to be wrong, and exit. Call before its state is stored, mirrored or committed.

    Args:
        has_trained: The worker has run a step with that state, so other ranks may have used its results.
    """
    generation = session.machine.generation
    wrong = session.inexact.wrong
    if wrong is None or generation is None:
        return
    if generation.fresh:  # a resume has warned about it, and no later recovery is to blame
        session.inexact.take_reason()
        return
    assert session.rank is not None
    exit_unrestored(session, session.rank, wrong.reason, wrong.fault, has_trained=has_trained)


def report_assumed(
    session: Session, constant: Sequence[str], unverified: str = "", *, changed_inputs: Sequence[str] = ()
) -> None:
    """Tell the open incident which state a restore has taken on trust."""
    generation = session.machine.generation
    if generation is not None and not generation.fresh:
        session.link.send(
            RecoveryAssumed(
                worker=session.worker,
                generation=generation.number,
                constant=tuple(constant),
                unverified=unverified[:2000],
                changed_inputs=tuple(changed_inputs),
            )
        )


def report_resumed(session: Session, reports: ReportWriter, comparison: StepComparison | None = None) -> None:
    """Report the first committed step of a generation to the controller and in the reports file."""
    assert session.rank is not None
    line = {
        "resumed": True,
        "step": session.machine.step_count - 1,
        "generation": session.generation_number,
    }
    reports.write(session.rank, line)
    report_inexact(session, session.inexact.take_reason())
    session.link.send(
        Resumed(
            worker=session.worker,
            generation=session.generation_number,
            step=session.machine.step_count,
            comparison=comparison,
        )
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


@contextlib.contextmanager
def reporting_own_errors(session: Session) -> Iterator[None]:
    """Around the restore of a rank's state, mark an unforeseen error as Keepstep's own for `attempt` to report.

    Connections, peers and a lack of memory raise errors of known classes, which another generation may cure.
    """
    try:
        yield
    except (KeepstepError, OSError, dist.DistError, CommunicatorSetupError, torch.OutOfMemoryError):
        raise
    except Exception as error:
        if not (isinstance(error, RuntimeError) or is_internal(error)):
            raise
        session.log_exception()
        raise ProtectionError(f"{RESTORE_CRASHED}: {type(error).__name__}: {error}") from error


def exchange_votes(
    session: Session, generation: Generation, vote: Vote, *, connect_s: float, in_step: bool
) -> bool:
    """Vote, learn the recovery plan and report it. Returns False if a newer generation has been announced."""
    started_s = time.monotonic()
    members = generation.members
    exchange = _among_members(session, generation, "vote/", "vote")
    encoded = exchange.combine(codec.encode(vote), functools.partial(_count_and_encode, members))
    session.dispatch(VotesCounted(generation=generation.number, tally=_decode_tally(members, encoded)))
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


def _count_and_encode(members: Sequence[int], encoded_votes: Sequence[bytes]) -> bytes:
    """Count the votes. The result names no worker and has the shards as differences, so that it compresses well."""
    votes = [codec.decode(data) for data in encoded_votes]
    for member, vote in zip(members, votes, strict=True):
        if not isinstance(vote, Vote) or vote.worker != member:
            raise ProtectionError(f"invalid vote from member {member}: {type(vote).__name__}")
    tally = count_votes(votes)
    shards = [tally.shards[member] for member in members]
    fields = {
        "plan": codec.as_json(replace(tally.plan, courses={})),
        "courses": [tally.plan.courses[member] for member in members],
        "shards": [shard - previous for previous, shard in itertools.pairwise([0, *shards])],
    }
    return json.dumps(fields).encode()


def _decode_tally(members: Sequence[int], encoded: bytes) -> VoteTally:
    fields = json.loads(encoded)
    courses = dict(zip(members, map(Course, fields["courses"]), strict=True))
    return VoteTally(
        plan=replace(codec.from_json(fields["plan"]), courses=courses),
        shards=dict(zip(members, itertools.accumulate(fields["shards"]), strict=True)),
    )


def all_sources_ready(session: Session, plan: Generation, step: int) -> bool:
    """Publish that this source can switch after `step`, and return whether all sources of the plan can."""
    store = session.store
    if len(plan.donors) == 1:
        return True
    if store is None:
        return False
    with StoreErrorGuard(session, "the sources of a migration cannot agree on a step").using(store):
        store.set(f"held/{plan.number}/{step}/{session.worker}", b"1")
        return store.check([f"held/{plan.number}/{step}/{donor}" for donor in plan.donors])
    return False
