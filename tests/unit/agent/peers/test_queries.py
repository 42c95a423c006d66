"""Which agents a lookup asks, in a job with two ranks on each of twelve nodes and a spare node."""

import asyncio
import json
import socket
from dataclasses import replace
from unittest.mock import patch

import pytest

from keepstep.agent.peers import lookup, queries
from keepstep.wire.messages import NEWEST
from tests.support.waiting import wait_until_async
from tests.unit.agent.peers.cluster import A, record, run

NAMES = list("abcdefghijkl")
RANKS = tuple(range(2 * len(NAMES)))


class Job:
    """Each node is backed up on the next one, and mirrored on the third next. `asked` has one node per connection."""

    def __init__(self, nodes):
        self.nodes = nodes
        self.asked = []
        for node in nodes.values():
            node.peers.world_size = len(RANKS)

    def start(self, **fields):
        self._announce(0, RANKS, NAMES, fresh=True, **fields)

    def replace_first_node(self, **fields):
        """The spare node takes ranks 0 and 1, and gets other backup and mirror nodes."""
        fields = {"keepers": {"spare": "h"}, "mirrors": {0: "i", 1: "i"}, "peers": {"a": ""}} | fields
        self._announce(1, (100, 101, *RANKS[2:]), ["spare", *NAMES[1:]], lost="a", **fields)

    def _announce(self, number, workers, hosts, **fields):
        mirrors = {rank: hosts[(rank // 2 + 3) % len(hosts)] for rank in RANKS}
        defaults = {"hosts": dict(zip(RANKS[::2], hosts, strict=True)), "mirrors": mirrors}
        self.nodes.announce(number, *workers, **defaults | fields)

    def hold_mirrors(self, names):
        for name in names:
            self.nodes[name].peers.mirrors.store.holds = lambda rank: True

    async def fetch(self, node, what, rank, **fields):
        return await self.nodes[node].fetch(100 + rank, what, rank, NEWEST, **fields)

    async def mirror_nodes(self, node, rank, **fields):
        return json.loads((await self.fetch(node, "mirror", rank, **fields)).data)


@pytest.fixture
def run_job(tmp_path, monkeypatch):
    monkeypatch.setattr(queries, "GATHER_S", 600.0)
    monkeypatch.setattr(queries, "EXTRA_S_PER_NODE", 1.0)
    connect = queries.connect

    async def observe(nodes, scenario):
        job = Job(nodes)
        names = {node.peers.address: name for name, node in nodes.items()}

        def counted(address, **options):
            job.asked.append(names.get(address))
            return connect(address, **options)

        with patch.object(queries, "connect", counted):
            await scenario(job)

    return lambda scenario: run(tmp_path, lambda nodes: observe(nodes, scenario), *NAMES, "spare")


def test_replacements_share_one_connection_to_each_backup_node(run_job):
    async def scenario(job):
        job.start()
        for rank in (0, 1):
            job.nodes["b"].peers.backups.keep(rank, record(5, A, b"%d" % rank, rank=rank))
        job.replace_first_node()
        found = await asyncio.gather(*(job.fetch("spare", "record", rank) for rank in (0, 1)))
        assert [answer.data for answer in found] == [b"0", b"1"]
        assert job.asked == ["b", "h"]

    run_job(scenario)


@pytest.mark.parametrize(("what", "expected"), [("record", "ab"), ("journal", "ab"), ("mirror", "ad")])
def test_state_that_does_not_exist_is_only_sought_on_announced_nodes(run_job, what, expected):
    async def scenario(job):
        job.start()
        assert (await job.fetch("k", what, 0)).data in (None, b"[]")
        assert job.asked == list(expected)

    run_job(scenario)


@pytest.mark.parametrize("has_joined_late", [False, True])
def test_record_on_an_unannounced_node_is_found_by_one_search(run_job, has_joined_late):
    async def scenario(job):
        job.start(lost="spare" if has_joined_late else "")
        job.nodes["k"].peers.backups.keep(1, record(5, A, b"state"))
        job.replace_first_node()
        assert (await job.fetch("spare", "record", 1)).data == b"state"
        assert sorted(job.asked) == NAMES[1:]
        job.asked.clear()
        assert "stored steps are [5]" in (await job.nodes["spare"].fetch(101, "record", 1, "other")).detail
        assert set(job.asked) <= set("bhk")

    run_job(scenario)


@pytest.mark.parametrize("what", ["record", "journal", "mirror"])
def test_agent_that_does_not_answer_is_named_in_every_lookup(run_job, what, caplog):
    async def scenario(job):
        job.start()
        job.replace_first_node()
        await job.nodes["k"].peers.close()
        for _ in range(2):
            assert "(no reply from k)" in (await job.fetch("spare", what, 1)).detail
        assert "(no reply from k)" in caplog.text

    run_job(scenario)


def test_deadline_grows_with_the_number_of_nodes(run_job, monkeypatch):
    monkeypatch.setattr(lookup, "DEADLINE_S", 0.0)

    async def scenario(job):
        job.start()
        job.nodes["b"].peers.backups.keep(1, record(5, A, b"state"))
        assert (await job.fetch("k", "record", 1)).data == b"state"

    run_job(scenario)


def test_lookup_stops_waiting_for_a_node_that_is_declared_lost(run_job, monkeypatch):
    monkeypatch.setattr(lookup, "DEADLINE_S", 600.0)

    async def scenario(job):
        with socket.create_server(("127.0.0.1", 0)) as silent:
            job.start(peers={"a": f"127.0.0.1:{silent.getsockname()[1]}"})
            fetching = asyncio.create_task(job.fetch("k", "journal", 0))
            await wait_until_async(lambda: job.asked, 30)
            membership = job.nodes["k"].membership
            membership.accept(replace(membership.newest, peers={"b": job.nodes["b"].peers.address}))
            assert "(no reply from a)" in (await fetching).detail

    run_job(scenario)


def test_node_fetches_the_log_of_rank_0_once(run_job):
    async def scenario(job):
        job.start(keepers={})
        logs = job.nodes["a"].peers.replay_logs
        logs.keep(0, b"log")
        with patch.object(logs, "answer", wraps=logs.answer) as answer:
            for _ in range(2):
                found = await asyncio.gather(*(job.fetch("k", "journal", 0) for _ in range(8)))
                assert {reply.data for reply in found} == {b"log"}
        assert (job.asked, answer.call_count) == (["a"], 1)

    run_job(scenario)


def test_spare_node_backs_up_only_the_logs_of_the_ranks_that_it_takes(run_job):
    async def scenario(job):
        job.start(keepers={})
        for rank in reversed(RANKS):
            job.nodes["spare"].peers.replay_logs.adopt(rank, b"log", whole=False)
        job.replace_first_node()
        backups = job.nodes["h"].peers.replay_logs
        await wait_until_async(lambda: backups.get(0), 30)
        assert [rank for rank in RANKS if backups.get(rank)] == [0, 1]

    run_job(scenario)


@pytest.mark.parametrize("has_joined_late", [False, True])
def test_mirror_is_found_on_its_former_node(run_job, has_joined_late):
    async def scenario(job):
        job.start(lost="spare" if has_joined_late else "")
        job.hold_mirrors("di")
        job.replace_first_node(former_mirrors={1: "d"} if has_joined_late else {})
        assert await job.mirror_nodes("spare", 1) == job.asked == ["d", "i"]

    run_job(scenario)


def test_replicas_spread_their_lookups_of_a_stash_evenly(run_job):
    async def scenario(job):
        job.start(mirrors={})
        job.hold_mirrors(NAMES)
        for name in NAMES:
            assert name in await job.mirror_nodes(name, 0, replicas=RANKS)
        assert {job.asked.count(name) for name in NAMES} == {7}

    run_job(scenario)


def test_only_stash_of_a_shard_is_found_from_every_node(run_job):
    async def scenario(job):
        job.start(mirrors={})
        job.hold_mirrors("k")
        for name in NAMES:
            assert await job.mirror_nodes(name, 0, replicas=RANKS) == ["k"]

    run_job(scenario)
