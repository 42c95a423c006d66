"""One member combines each exchange of a recovery, so the others' traffic does not grow with the job."""

from __future__ import annotations

import contextlib
import hashlib
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from keepstep.core.types import Generation, Lineage, Vote
from keepstep.core.worker.recovery_plan import compute_plan
from keepstep.core.worker.replay_plan import ChannelPlan
from keepstep.core.worker.takeover import SurvivorReport
from keepstep.errors import ProtectionError
from keepstep.transparent.collectives import channels
from keepstep.transparent.collectives.connections.agreement import Agreement, agree
from keepstep.transparent.takeover.survivors import SurvivorExchange
from keepstep.worker.groups.exchange import CombinedExchange
from keepstep.worker.groups.store import AgentStore, StoreAborted
from keepstep.worker.session.recovery.recovery_steps import exchange_votes
from tests.support.waiting import wait_until
from tests.unit.worker.store_server import StoreServer

LIMIT_S = 60.0
LINK = SimpleNamespace(welcome=SimpleNamespace(timeouts={"vote": LIMIT_S}))


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[StoreServer]:
    with contextlib.closing(StoreServer(tmp_path)) as server:
        yield server


def on_all_ranks(agent: StoreServer, size: int, run: Callable[[AgentStore, int, int], object]) -> list:
    def run_rank(rank: int) -> object:
        with contextlib.closing(agent.client(f"g{size}/")) as store:
            return run(store, rank, size)

    with ThreadPoolExecutor(size) as pool:
        return list(pool.map(run_rank, range(size)))


def vote_of(rank: int, size: int) -> Vote:
    """Each shard has two replicas, and rank 1 is a replacement. Workers are not in the order of their ranks."""
    shard = hashlib.sha256(b"%d" % (rank % (size // 2))).hexdigest()
    if rank == 1:
        return Vote(worker=size - rank, rank=rank, shard=shard, held_shard=None, step=None, lineage=None)
    return Vote(worker=size - rank, rank=rank, shard=shard, held_shard=shard, step=0, lineage=Lineage())


def vote(store: AgentStore, rank: int, size: int) -> object:
    events = []
    machine = SimpleNamespace(recovery_plan=None)
    session = SimpleNamespace(
        store=store, worker=size - rank, link=LINK, machine=machine, dispatch=events.append
    )
    generation = Generation(number=size, ranks=tuple(range(size, 0, -1)))
    exchange_votes(session, generation, vote_of(rank, size), connect_s=0.0, in_step=False)
    return events[0]


def ring_channel(source: int, size: int) -> str:
    return channels.message_channel(f"0:{size}:1#0", source % size, (source + 1) % size, 0)


def agree_on_logs(store: AgentStore, rank: int, size: int, names: list[str] | None = None) -> Agreement:
    """Rank 1 is a replacement. The others have completed one entry on each channel, by default in a ring."""
    if names is None:
        names = [ring_channel(rank - 1, size), ring_channel(rank, size)]
    entry = SimpleNamespace(call=SimpleNamespace(signature=lambda: ["send", 4]))
    channel = SimpleNamespace(completed=1, retained_from=0, issued=1, entries=[entry])
    log = SimpleNamespace(
        lock=threading.Lock(), channels=dict.fromkeys(names, channel), problems={}, is_replayable=True
    )
    generation = Generation(number=size, ranks=tuple(range(size)))
    link = SimpleNamespace(session=SimpleNamespace(link=LINK), store=store, generation=generation, rank=rank)
    return agree(link, log, keeps=rank != 1, is_replacement=rank == 1, batched=())


@pytest.mark.parametrize("run", [vote, agree_on_logs])
def test_bytes_read_per_rank_do_not_grow_with_the_job(agent: StoreServer, run: Callable) -> None:
    bytes_per_rank = []
    for size in (8, 64):
        agent.value_bytes_sent = 0
        on_all_ranks(agent, size, run)
        bytes_per_rank.append(agent.value_bytes_sent / size)
    assert 0 < bytes_per_rank[1] < 1.2 * bytes_per_rank[0]


def test_every_member_learns_the_plan_with_one_request(agent: StoreServer) -> None:
    counted = on_all_ranks(agent, 8, vote)
    assert agent.requests == 8 + 1  # the first also publishes
    for event in counted:
        assert event.tally.plan == compute_plan([vote_of(rank, 8) for rank in range(8)])
        assert event.tally.sources_for(7) == (3,)
        assert [worker for worker in range(1, 9) if event.tally.targets_for(worker)] == [3, 7]


def test_vote_for_another_worker_is_rejected(agent: StoreServer) -> None:
    with contextlib.closing(agent.client()) as store:
        session = SimpleNamespace(store=store, worker=9, link=LINK)
        with pytest.raises(ProtectionError, match="invalid vote from member 9"):
            exchange_votes(
                session, Generation(number=0, ranks=(9,)), vote_of(0, 2), connect_s=0, in_step=False
            )


def test_replacement_learns_exactly_its_own_channels(agent: StoreServer) -> None:
    agreement = on_all_ranks(agent, 8, agree_on_logs)[1]
    assert agreement.plan.channels == {
        ring_channel(0, 8): ChannelPlan(0, 1, 0),
        ring_channel(1, 8): ChannelPlan(0, 1, 2),
    }
    assert [expected.signatures for expected in agreement.expected.values()] == [[["send", 4]]] * 2


def test_replacement_learns_the_name_of_an_unevenly_spaced_group(agent: StoreServer) -> None:
    name = f"{channels.ranks_text([rank for rank in range(32) if rank % 8])}#0/cpu"
    agreements = on_all_ranks(
        agent, 32, lambda store, rank, size: agree_on_logs(store, rank, size, [name] if rank % 8 else [])
    )
    assert agreements[0].plan.channels == {}
    assert agreements[1].plan.channels == {name: ChannelPlan(0, 1, 2)}


def report_of(rank: int) -> SurvivorReport:
    return SurvivorReport(lineage="a", next_lineage=None, wants_restart=rank == 5, saw_lost_rank_behind=False)


def test_survivors_read_only_the_distinct_reports(agent: StoreServer) -> None:
    def report(store: AgentStore, rank: int, size: int) -> object:
        exchange = SurvivorExchange.join(store, rank, size, {0}, LIMIT_S)
        return exchange and exchange.next_round(report_of(rank))

    assert on_all_ranks(agent, 16, report) == [None, *[[report_of(1), report_of(5)]] * 15]


def test_first_survivor_combines_although_it_disagrees(agent: StoreServer) -> None:
    with ThreadPoolExecutor() as pool, contextlib.closing(agent.client()) as store:
        second = SurvivorExchange.join(store, 1, 3, {2}, LIMIT_S)
        first = pool.submit(SurvivorExchange.join, store, 0, 3, set(), LIMIT_S)
        assert second.next_round(report_of(1)) is None
        assert first.result() is None


def combine(store: AgentStore, index: int, timeout_s: float = LIMIT_S) -> bytes:
    exchange = CombinedExchange(store=store, prefix="vote/", index=index, count=2, timeout_s=timeout_s)
    return exchange.combine(b"%d" % index, b"+".join)


def test_timeout_tells_a_missing_report_from_a_hung_combiner(agent: StoreServer) -> None:
    with contextlib.closing(agent.client()) as store:
        with pytest.raises(TimeoutError, match=r"timed out .* member 0 has not reported"):
            combine(store, 1, 0.01)
        store.set("vote/0", b"0")
        with pytest.raises(TimeoutError, match=r"timed out .* member 0 has not combined"):
            combine(store, 1, 0.01)


def test_late_result_stays_in_its_generation(agent: StoreServer) -> None:
    with ThreadPoolExecutor() as pool, contextlib.ExitStack() as stack:
        old, superseded, new = (
            stack.enter_context(contextlib.closing(agent.client(f"g{number}/"))) for number in (1, 1, 2)
        )
        waiting = pool.submit(combine, old, 1)
        wait_until(lambda: agent.requests, LIMIT_S)
        old.abort()
        assert isinstance(waiting.exception(), StoreAborted)
        assert combine(superseded, 0) == b"0+1"
        with pytest.raises(TimeoutError):
            combine(new, 1, 0.01)
