"""NCCL groups connect gloo only for a CPU collective. One thread calls for all ranks, so no call may block."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import torch

from keepstep.worker.groups import gloo
from keepstep.worker.groups.cuda_group import NcclGroup
from keepstep.worker.groups.nccl import NcclFabric
from keepstep.worker.groups.rejections import is_rejection
from tests.unit.worker.store_server import StoreServer

LIMIT = timedelta(seconds=30)
WORLD = [0, 1, 2]


class Ranks:
    def __init__(self, agent: StoreServer) -> None:
        self.agent = agent
        self.stores = [agent.client() for _ in WORLD]
        self.fabrics = [NcclFabric("127.0.0.1", torch.device("cuda")) for _ in WORLD]
        for fabric in self.fabrics:
            fabric.add_peers([endpoint for peer in self.fabrics for endpoint in peer.endpoints])
        self.world = self.new_group("world", WORLD)

    def new_group(self, name: str, members: list[int], connect_timeout_s: float = 30) -> list[Any]:
        def add(rank: int) -> NcclGroup:
            return self.fabrics[rank].add_group(
                self.stores[rank], name, members, members.index(rank), connect_timeout_s, None
            )

        with ThreadPoolExecutor(len(members)) as pool:
            return list(pool.map(add, members))


@pytest.fixture
def ranks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Ranks]:
    monkeypatch.setattr(NcclGroup, "attach_backend", lambda group: None)
    ranks = Ranks(StoreServer(tmp_path))
    yield ranks
    for store, fabric in zip(ranks.stores, ranks.fabrics, strict=True):
        store.close()
        fabric.abort()
    ranks.agent.close()


def wait_all(works: list[Any]) -> None:
    for work in works:
        work.wait(LIMIT)


def sockets() -> set[int]:
    return {inode for _, inode in gloo._descriptors()}


def test_groups_and_their_barriers_take_no_sockets_or_store_requests(ranks: Ranks) -> None:
    before = sockets()
    requests = ranks.agent.requests
    for index in range(22):
        wait_all([member.barrier() for member in ranks.new_group(str(index), WORLD[index % 3 :])])
    assert sockets() <= before
    assert ranks.agent.requests == requests


def test_barrier_waits_for_the_last_member(ranks: Ranks) -> None:
    group = ranks.new_group("a", WORLD)
    other = ranks.new_group("b", WORLD)
    works = [group[0].barrier(), group[1].barrier(), other[2].barrier()]
    for work in works:
        with pytest.raises(RuntimeError, match="not completed"):
            work.wait(timedelta(seconds=0.02))
    wait_all([*works, group[2].barrier(), other[0].barrier(), other[1].barrier()])


@pytest.mark.slow
def test_messages_with_one_tag_stay_in_their_groups(ranks: Ranks) -> None:
    pair = ranks.new_group("a", [2, 1])
    trio = ranks.new_group("b", WORLD)
    sends = [
        pair[0].send([torch.tensor([1.0])], 1, 0),
        trio[2].send([torch.tensor([2.0])], 1, 0),
        ranks.world[2].send([torch.tensor([3.0])], 1, 0),
    ]
    received = torch.zeros(3, 1)
    wait_all([ranks.world[1].recv([received[2]], 2, 0), trio[1].recv([received[1]], 2, 0)])
    from_any = pair[1].recv_anysource([received[0]], 0)
    wait_all([from_any, *sends])
    assert received.flatten().tolist() == [1, 2, 3]
    assert from_any._source_rank() == 0


@pytest.mark.slow
def test_groups_connect_in_any_order_and_leave_no_keys(ranks: Ranks) -> None:
    groups = [ranks.new_group(name, WORLD) for name in "abc"]
    works = []
    totals = []
    with torch.inference_mode():
        for rank in WORLD:
            for group in groups[rank:] + groups[:rank]:
                for value in (1.0, 2.0):
                    totals.append(torch.tensor([value]))
                    works += [group[rank].barrier(), group[rank].allreduce([totals[-1]])]
    wait_all(works)
    assert torch.cat(totals).tolist() == [3, 6] * 9
    assert works[1].get_future().wait()[0].item() == 3
    assert ranks.stores[0].num_keys() == 0


@pytest.mark.slow
@pytest.mark.parametrize("is_freed", [False, True])
def test_abort_ends_the_wait_for_a_member(ranks: Ranks, is_freed: bool) -> None:
    member = ranks.new_group("a", WORLD)[0]
    works = [member.allreduce([torch.ones(1)]), member.barrier()]
    if is_freed:  # as model-aware mode does for a waiter in C++
        works[0].get_future().set_result([])
    ranks.fabrics[0].abort()
    for work in works:
        with pytest.raises(RuntimeError, match="aborted"):
            work.wait(LIMIT)
    with pytest.raises(RuntimeError, match="aborted"):
        works[1].get_future().wait()


@pytest.mark.slow
def test_member_that_dies_after_its_arrival_fails_the_collective(ranks: Ranks) -> None:
    member = ranks.new_group("a", [0, 1], connect_timeout_s=0.1)[0]
    work = member.allreduce([torch.ones(1)])
    ranks.stores[1].meet({"a/first-use/gloo": 2}, 30)
    with pytest.raises(RuntimeError, match="timed out") as raised:
        work.wait(LIMIT)
    assert not is_rejection(raised.value, member, on_gpu=False)


@pytest.mark.slow
def test_invalid_first_call_is_no_failure_of_the_group(ranks: Ranks) -> None:
    [member] = ranks.new_group("a", [1])
    with pytest.raises(RuntimeError) as raised:
        member.allgather([[torch.ones(2)]], [torch.ones(1)]).get_future().wait()
    assert is_rejection(raised.value, member, on_gpu=False)
    member.allreduce([torch.ones(1)]).wait(LIMIT)
