"""Connecting a generation takes a constant number of store requests per rank."""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from array import array
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from keepstep.core.timeouts import Workload
from keepstep.core.types import Generation
from keepstep.model_aware.collectives.process_group import ElasticGroup
from keepstep.model_aware.collectives.registry import GroupRegistry
from keepstep.model_aware.recovery import recovery
from keepstep.worker.groups.gloo import GlooFabric, fold, unfold
from keepstep.worker.groups.status import ScriptPlace
from keepstep.worker.groups.store import AgentStore, StoreAborted
from tests.support.waiting import wait_until
from tests.unit.worker.store_server import StoreServer

# One request for the members and one for gloo, each with the rank's own part.
REQUESTS_PER_RANK = 2


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[StoreServer]:
    served = StoreServer(tmp_path)
    yield served
    served.close()


class Ranks:
    """All ranks of a generation, each with its own node name and thread."""

    def __init__(self, agent: StoreServer, size: int, number: int = 0) -> None:
        workers = tuple(range(100, 100 + size))
        self.generation = Generation(number=number, ranks=workers)
        self.groups: list[ElasticGroup] = []
        self.sessions: list[Any] = []
        for rank, worker in enumerate(workers):
            registry = GroupRegistry(size)
            fabric = GlooFabric("127.0.0.1")
            registry.follow(fabric)
            self.groups.append(ElasticGroup(registry, "default", list(range(size)), rank, size))
            registry.members.append(self.groups[-1])
            self.sessions.append(
                SimpleNamespace(
                    worker=worker,
                    store=agent.client(f"g{number}/"),
                    fabric=fabric,
                    local_barrier=None,
                    identity=SimpleNamespace(node=f"node-{rank}", segment_path=""),
                    segment=SimpleNamespace(generation=number, workload=Workload()),
                    link=SimpleNamespace(welcome=SimpleNamespace(timeouts={})),
                )
            )

    def each(self, run_rank: Any) -> None:
        threads = [threading.Thread(target=run_rank, args=(rank,)) for rank in range(len(self.groups))]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    def connect(self, rank: int) -> None:
        recovery.rendezvous(self.sessions[rank], self.generation)
        recovery.connect_group(self.sessions[rank], self.groups[rank])
        self.groups[rank].registry.set_state(place=ScriptPlace.STEP)

    def close(self) -> None:
        for session in self.sessions:
            session.store.close()
            session.fabric.abort()


@pytest.mark.slow
def test_store_requests_per_rank_are_constant(agent: StoreServer) -> None:
    for number, size in enumerate((2, 5, 12)):
        before, ranks = agent.requests, Ranks(agent, size, number)
        ranks.each(ranks.connect)
        assert agent.requests - before == REQUESTS_PER_RANK * size + 1  # rank 0 publishes the addresses
        others = {endpoint for session in ranks.sessions[:-1] for endpoint in session.fabric.endpoints}
        assert ranks.sessions[-1].fabric._peers == others
        sums = [torch.full((1,), float(rank)) for rank in range(size)]
        ranks.each(lambda rank, ranks=ranks, sums=sums: ranks.groups[rank].allreduce([sums[rank]]).wait())
        assert {float(total) for total in sums} == {size * (size - 1) / 2}
        ranks.close()


def test_address_compression_round_trips_and_drops_consecutive_numbers() -> None:
    head = b"an address of some kind"
    run, gap = array("q", range(70, 70 + 2000)), array("q", [*range(70, 70 + 1999), 3000])
    assert len(fold(head + run.tobytes(), 2000)) < 64
    for value, size in ((head + run.tobytes(), 2000), (head + gap.tobytes(), 2000), (head, 2000), (b"", 1)):
        assert unfold(fold(value, size), size) == value


def test_gather_timeout_names_the_missing_member(agent: StoreServer) -> None:
    store = agent.client()
    for part in (0, 1, 3):
        store.set(f"member/{part}", b"here")
    with pytest.raises(TimeoutError, match="member/2: timed out"):
        store.gather("member/", 4, 0.1)
    store.set("member/2", b"late")
    assert store.gather("member/", 4) == (b"here", b"here", b"late", b"here")
    store.close()


@pytest.mark.slow
def test_blocked_requests_do_not_delay_others_on_their_connection(agent: StoreServer) -> None:
    store = agent.client()
    values = [bytes([index % 2]) * 2000 for index in range(8)]  # equal ones share their encoding
    with ThreadPoolExecutor(8) as pool:
        replies = [pool.submit(store.get_within, str(index), 20) for index in range(8)]
        wait_until(lambda: agent.requests == 8, 10)
        for index in reversed(range(2, 8)):
            store.set(str(index), values[index])
            assert replies[index].result() == values[index]
        store.close()
        assert all(isinstance(reply.exception(), StoreAborted) for reply in replies[:2])


def test_interrupted_meeting_leaves_the_connection_usable(agent: StoreServer) -> None:
    store = agent.client()
    with pytest.raises(ZeroDivisionError):
        store.meet({"a": 2, "b": 2}, 20, lambda: 1 / 0)
    store.meet({"b": 2, "a": 2}, 20)
    with pytest.raises(TimeoutError, match="meet c: timed out"):
        store.meet({"c": 2}, 0.01)
    store.close()


def test_lost_connection_is_replaced_until_the_store_is_aborted(agent: StoreServer) -> None:
    store = AgentStore("g0/")
    sockets: list[socket.socket] = []
    store.connect(lambda register: sockets.append(agent.dial(register)) or sockets[-1])
    assert store.add("a", 1) == 1 and len(sockets) == 1
    sockets[0].shutdown(socket.SHUT_RDWR)
    assert [store.add("a", 1), store.add("a", 1)] == [2, 3]
    assert sockets[0].fileno() == -1
    store.close()
    with pytest.raises(StoreAborted):
        store.num_keys()
    assert (len(sockets), store.reconnects) == (2, 1)


def test_store_of_a_group_works_after_the_agents_restart(agent: StoreServer) -> None:
    with contextlib.closing(agent.client()) as store:
        prefixed = store.of_group("group", 2)
        prefixed.set("old", "1")
        agent.stop()
        agent.start()
        prefixed.set("new", "1")
        assert store.num_keys() == 1


@pytest.mark.slow
def test_meeting_outlasts_the_agents_restart(agent: StoreServer) -> None:
    with ThreadPoolExecutor() as pool, contextlib.closing(agent.client()) as early:
        meeting = pool.submit(early.meet, {"a": 2}, 60, discard=True)
        wait_until(lambda: agent.requests, 20)
        agent.stop()
        wait_until(lambda: early.reconnects or meeting.done(), 20)
        agent.start()
        with contextlib.closing(agent.client()) as late:
            late.meet({"a": 2}, 20, discard=True)
        meeting.result(20)


@pytest.mark.slow
def test_wait_for_an_agent_ends_at_a_timeout_a_check_or_an_abort(agent: StoreServer) -> None:
    with contextlib.closing(agent.client()) as store:
        store.num_keys()
        agent.stop()
        with pytest.raises(StoreAborted, match="cannot be reached"):
            store.meet({"a": 2}, 0.01)
        with pytest.raises(ZeroDivisionError):
            store.meet({"a": 2}, 600, lambda: 1 / 0)
        with pytest.raises(StoreAborted, match="was aborted"):
            store.meet({"a": 2}, 600, store.abort)


def test_recovery_does_not_continue_without_its_keys(agent: StoreServer) -> None:
    with contextlib.closing(AgentStore("g0/")) as store:
        store.connect(agent.dial, may_reconnect=lambda: False)
        store.set("held", "1")
        agent.stop()
        agent.start()
        with pytest.raises(StoreAborted):
            store.check(["held"])
        with pytest.raises(StoreAborted):
            store.meet({"a": 2}, 600)


def test_silent_agent_is_not_dialed_for_every_request() -> None:
    def dial(register: object) -> socket.socket:
        time.sleep(0.3)
        raise TimeoutError

    store = AgentStore("g0/")
    for call in (lambda: store.connect(dial), store.num_keys):
        with pytest.raises(StoreAborted, match="cannot be reached"):
            call()
    assert store.reconnects == 0
