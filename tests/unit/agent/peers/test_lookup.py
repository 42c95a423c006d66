"""Finding state records and replay logs on other nodes."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path
from unittest.mock import patch

import pytest

from keepstep.agent.peers import lookup
from keepstep.wire.backup_frames import pack_record
from keepstep.wire.messages import NEWEST, PeerFetch, PeerFetched, PeerReplayLog
from tests.support.waiting import wait_until_async
from tests.unit.agent.peers.cluster import A, B, Caller, Cluster, record, run


def test_lost_nodes_record_is_fetched_from_its_backup_node(tmp_path: Path) -> None:
    async def scenario(nodes: Cluster) -> None:
        nodes.announce(0, 0, 1)
        worker = await Caller.connect(nodes["c"].peers.address)  # of node b, rank 1
        await worker.ask(pack_record(record(4, A, b"gate of 4"), b""))
        await worker.ask(pack_record(record(5, B, b"gate of 5"), b"gate of 4"))
        await nodes["b"].peers.close()
        nodes.announce(1, 0, 2, lost="b")
        found = await nodes["a"].fetch(2, "record", 1, B)
        assert (found.data, found.detail) == (b"gate of 5", "gate of step 5, saved by worker 1 on c")
        missing = await nodes["a"].fetch(2, "record", 1, "c" * 32)
        assert missing.data is None and "stored steps are [4, 5] (no reply from b)" in missing.detail

    run(tmp_path, scenario)


def test_step_values_are_found_on_any_node_but_only_for_their_lineage(tmp_path: Path) -> None:
    async def scenario(nodes: Cluster) -> None:
        nodes.announce(0, 0, 1)
        nodes["b"].segment(1).write_step_values(A, b"values")
        nodes.announce(1, 0, 2)
        for node in "ab":
            assert (await nodes[node].fetch(2, "values", 1, A)).data == b"values"
            assert (await nodes[node].fetch(2, "values", 1, B)).data is None
        await nodes["b"].peers.close()
        assert (await nodes["a"].fetch(2, "values", 1, A)).data is None
        nodes.announce(2, 3, 4, fresh=True)
        assert (await nodes["b"].fetch(4, "values", 1, A)).data is None

    run(tmp_path, scenario)


def test_lookup_prefers_a_start_record_and_then_the_most_recent_worker(tmp_path: Path) -> None:
    async def scenario(nodes: Cluster) -> None:
        nodes.announce(0, 0, 1)
        nodes.announce(1, 0, 2)
        nodes["a"].segment(1).write_record("gate", 4, A, b"segment gate, older worker")
        worker = await Caller.connect(nodes["b"].peers.address, worker=2)
        await worker.ask(pack_record(record(4, A, b"kept gate", generation=1), b""))
        nodes.announce(2, 0, 3)
        assert (await nodes["c"].fetch(3, "record", 1, A)).data == b"kept gate"
        nodes["a"].segments[1].write_record("start", 4, A, b"segment start, older worker")
        assert (await nodes["c"].fetch(3, "record", 1, A)).data == b"segment start, older worker"
        assert (await nodes["a"].fetch(3, "record", 1, A)).data == b"segment start, older worker"

    run(tmp_path, scenario)


def test_newest_record_comes_from_the_ranks_own_node_or_else_its_backup(tmp_path: Path) -> None:
    async def scenario(nodes: Cluster) -> None:
        nodes.announce(0, 0, 1)
        assert (
            "no state record of rank 1 is stored" in (await nodes["c"].fetch(2, "record", 1, NEWEST)).detail
        )
        worker = await Caller.connect(nodes["c"].peers.address)
        await worker.ask(pack_record(record(3, "c" * 32, b"backup of 3"), b""))
        await worker.ask(pack_record(record(4, A, b"backup of 4"), b"backup of 3"))
        nodes["b"].segment(1).write_record("start", 4, A, b"segment of 4")
        nodes["b"].segments[1].write_record("gate", 5, B, b"segment of 5")
        for node in "abc":
            assert (await nodes[node].fetch(2, "record", 1, NEWEST)).data == b"segment of 5"
        await nodes["b"].peers.close()
        nodes.announce(1, 0, 2, lost="b")
        assert (await nodes["a"].fetch(2, "record", 1, NEWEST)).data == b"backup of 4"

    run(tmp_path, scenario)


@pytest.mark.slow
def test_lookup_stops_at_the_predecessors_final_record(tmp_path: Path) -> None:
    async def scenario(nodes: Cluster) -> None:
        with socket.socket() as unresponsive:  # accepts but never replies, like a stalled node
            unresponsive.bind(("127.0.0.9", 0))
            unresponsive.listen()
            stalled = {"d": f"127.0.0.9:{unresponsive.getsockname()[1]}"}
            nodes.announce(0, 0, 1)
            nodes["b"].segment(1).write_record("gate", 4, A, b"segment")
            nodes.announce(1, 0, 2, peers=stalled)
            with patch.object(lookup, "DEADLINE_S", 600.0):
                async with asyncio.timeout(30):
                    assert (await nodes["a"].fetch(2, "record", 1, A)).data == b"segment"
            missing = await nodes["a"].fetch(2, "record", 1, B)
            assert missing.data is None and "no reply from d" in missing.detail

    run(tmp_path, scenario)


def test_replay_log_is_copied_to_each_new_backup_node(tmp_path: Path) -> None:

    async def scenario(nodes: Cluster) -> None:
        nodes.announce(0, 0, 1, keepers={"a": "b", "b": "a"})
        nodes["a"].peers.replay_logs.keep(0, b"log")
        await wait_until_async(lambda: nodes["b"].peers.replay_logs.get(0) == b"log", what="the replay log")
        assert nodes["c"].peers.replay_logs.get(0) is None
        nodes.announce(1, 0, 2, keepers={"a": "c"})
        await wait_until_async(lambda: nodes["c"].peers.replay_logs.get(0) == b"log", what="the replay log")
        await nodes["a"].peers.close()
        nodes.announce(2, 3, 2, lost="a", keepers={"b": "c", "c": "b"})
        assert (await nodes["c"].fetch(3, "journal", 0)).data == b"log"
        assert (await nodes["b"].fetch(3, "journal", 0)).data == b"log"
        assert "on any node" in (await nodes["b"].fetch(3, "journal", 1)).detail
        nodes.announce(3, 4, 5, lost="a", fresh=True)
        assert (await nodes["b"].fetch(4, "journal", 0)).data is None

    run(tmp_path, scenario)


def test_replay_log_reaches_the_second_backup_node_while_the_first_is_silent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("keepstep.agent.peers.replay_logs.BACKUP_TIMEOUT_S", 600.0)

    async def scenario(nodes: Cluster) -> None:
        with socket.create_server(("127.0.0.9", 0)) as silent:
            peers = {"b": f"127.0.0.9:{silent.getsockname()[1]}"}
            nodes.announce(0, 0, 1, keepers={"a": "b"}, second_keepers={"a": "c"}, peers=peers)
            for data in (b"setup", b"setup and steps"):
                nodes["a"].peers.replay_logs.keep(0, data)
                await wait_until_async(lambda data=data: nodes["c"].peers.replay_logs.get(0) == data, 30)

    run(tmp_path, scenario)


def test_backup_node_that_takes_over_a_rank_backs_up_its_replay_log(tmp_path: Path) -> None:
    async def scenario(nodes: Cluster) -> None:
        nodes["b"].peers.replay_logs.take(PeerReplayLog(rank=0, fresh_since=0, data=b"log", whole=True))
        nodes.announce(1, 2, 1, lost="a", keepers={"b": "c", "c": "b"})
        assert (await nodes["b"].fetch(2, "journal", 0)).data == b"log"
        await wait_until_async(lambda: nodes["c"].peers.replay_logs.get(0, whole=True) == b"log", 30)

    run(tmp_path, scenario)


def test_node_that_joined_after_a_full_restart_serves_its_records(tmp_path: Path) -> None:
    async def scenario(nodes: Cluster) -> None:
        nodes.announce(3, 4, 5, lost="c", fresh=True)
        nodes.announce(4, 4, 6, fresh_since=3)
        nodes["c"].peers.backups.keep(6, record(9, A, b"state", generation=4))
        nodes.announce(5, 4, 7, fresh_since=3)
        assert (await nodes["a"].fetch(7, "record", 1, A)).data == b"state"

    run(tmp_path, scenario)


@pytest.mark.parametrize(
    ("worker", "final", "share"),
    [(1, True, 0), (1, False, lookup.GRACE_SHARE), (0, True, lookup.GRACE_SHARE)],
)
def test_only_the_predecessors_final_record_ends_the_search(worker: int, final: bool, share: float) -> None:
    request = PeerFetch(what="record", rank=1, lineage=A, fresh_since=0)
    search = lookup._RecordSearch(request, best=None, steps=set(), predecessor=1)
    search.take("b", PeerFetched(data=None))
    assert search.patience_s(3.0) == lookup.DEADLINE_S + 3.0
    search.take("c", PeerFetched(data=b"record", kind="gate", worker=worker, final=final))
    assert search.patience_s(3.0) == share * (lookup.DEADLINE_S + 3.0)
