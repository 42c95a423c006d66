"""Ledger replication: decisions wait for a majority, and a superseded controller exits."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from keepstep.controller import failover as module
from keepstep.controller.failover import FailoverConfig, Replicator, SupersededError, join_with_or
from keepstep.controller.metrics import EventCounters
from keepstep.controller.persistence import LedgerWriter
from keepstep.core.actions import Persist
from keepstep.core.failover.election import FIRST_VOTER, Follower, Quorum
from keepstep.core.failover.messages import AppendEntries
from keepstep.core.types import Generation
from keepstep.ledger.incidents import IncidentIndex
from keepstep.ledger.store import Ledger
from keepstep.wire.codec import encode, from_json
from keepstep.wire.messages import AgentHello, Answer
from tests.support.waiting import wait_until_async


class Node:
    """A fake link to one node."""

    heartbeat_s = 0.25

    def __init__(self, job: Job, name: str) -> None:
        self.job, self.name = job, name

    @property
    def connected(self) -> bool:
        return self.name not in self.job.away

    @property
    def last_seen_s(self) -> float:
        return time.monotonic() - (60.0 if self.name in self.job.silent else 0.0)


class Job:
    """Nodes a, b and c with one rank each and the controller's PID, and a replicator with a real ledger."""

    def __init__(self, folder: Path) -> None:
        self.ledger = Ledger(folder / "ledger.sqlite")
        self.nodes = {name: Follower(name) for name in "abc"}
        self.away: set[str] = set()
        self.silent: set[str] = set()
        self.full: set[str] = set()
        self.unanswered: set[str] = set()  # their next request times out
        self.logs: list[str] = []
        self.replicator = Replicator(
            self.ledger,
            self.ask,
            FailoverConfig(quorum=Quorum(), kit={}, after_s=1.0),
            links={name: Node(self, name) for name in self.nodes},
            note=lambda body: self.write("note", body),
            log_line=lambda text, level: self.logs.append(text),
        )
        self.write("job", {})
        for number, name in enumerate(self.nodes, 1):
            hello = AgentHello(
                version=0,
                node=name,
                slots=1,
                pid=os.getpid(),
                advertise="",
                peer=f"10.0.0.{number}:1",
            )
            self.replicator.on_agent_joined(hello, {"server": ("10.0.0.9", 1)})
        generation = Generation(number=0, ranks=(0, 1, 2), fresh=True)
        self.replicator.announced(generation, {number: (name, 0) for number, name in enumerate(self.nodes)})

    def write(self, kind: str, body: Mapping[str, Any]) -> None:
        self.replicator.on_written([self.ledger.append(kind, body)])

    async def ask(
        self, nodes: Sequence[str], what: str, about: Mapping[str, Any], timeout_s: float | None
    ) -> list[Answer]:
        (name,) = nodes
        await asyncio.sleep(0)
        if name in self.away or name in self.unanswered:
            self.unanswered.discard(name)
            return [Answer(request=1, ok=False, detail="away")]
        order = from_json(about["order"])
        assert isinstance(order, AppendEntries) and len(about["entries"]) == len(order.hashes)
        kept = replace(self.nodes[name].keep(order), written=name not in self.full)
        return [Answer(request=1, ok=True, data=encode(kept))]

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the replicator, and enter the block once it has two followers."""
        running = asyncio.create_task(self.replicator.run())
        try:
            await wait_until_async(lambda: "will take over the job" in "".join(self.logs))
            yield
        finally:
            running.cancel()


@pytest.fixture
def job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Job:
    for name in ("POLL_S", "RETRY_S"):
        monkeypatch.setattr(module, name, 0.01)
    monkeypatch.setattr(module, "FOLLOWER_TIMEOUT_S", 0.1)
    return Job(tmp_path)


def run(work: Any) -> None:
    asyncio.run(asyncio.wait_for(work, 20))


def test_entry_commits_when_one_of_two_followers_has_it(job: Job) -> None:
    async def work() -> None:
        async with job.running():
            assert job.replicator.quorum.seats == (FIRST_VOTER, "a", "b")
            job.write("note", {"n": 1})
            await job.replicator.wait_for_commit()
            newest = job.ledger.head
            assert newest in [node.hashes[-1] for node in job.nodes.values() if node.hashes]

    run(work())


def test_large_entries_are_replicated_in_several_requests(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_BATCH_BYTES", 2500, raising=False)
    for size in (1000, 1000, 3000, 1000):
        job.write("note", {"text": "x" * size})
    batches = [asyncio.run(job.replicator._entries_after(after))[0] for after in (1, 3, 4)]
    assert [[entry.sequence for entry in batch] for batch in batches] == [[2, 3], [4], [5]]


def test_commit_blocks_until_a_follower_returns(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "LOG_AFTER_S", 0.05)

    async def work() -> None:
        async with job.running():
            job.away = {"a", "b", "c"}
            job.write("note", {"n": 1})
            committing = asyncio.create_task(job.replicator.wait_for_commit())
            done, _ = await asyncio.wait({committing}, timeout=0.3)
            assert not done and job.logs[-1] == "cannot commit decisions until a or b responds"
            job.away = {"a", "c"}
            job.replicator.on_agent_joined(
                AgentHello(version=0, node="b", slots=1, pid=-1, advertise="", peer="10.0.0.2:1"),
                {},
            )
            await committing

    run(work())


@pytest.mark.parametrize("away_s", [0, 0.05])
@pytest.mark.parametrize("keeps_ledger", [True, False])
def test_restarted_follower_votes_again_without_a_new_entry(job, monkeypatch, away_s, keeps_ledger):
    monkeypatch.setattr(module, "FOLLOWER_TIMEOUT_S", 60.0)

    async def work():
        async with job.running():
            await wait_until_async(lambda: job.replicator.quorum.held["a"] == job.ledger.tip[0])
            head, old = job.ledger.head, job.nodes["a"]
            if away_s:
                job.away = set(job.nodes)  # so that none can be replaced
                await asyncio.sleep(away_s)
                job.away = set()
            saved = (replace(old.promise, seats=()), old.hashes) if keeps_ledger else ()
            new = job.nodes["a"] = Follower("a", *saved)
            job.replicator.on_agent_joined(
                AgentHello(version=0, node="a", slots=1, pid=-1, advertise="", peer="10.0.0.1:1"),
                {},
            )
            await wait_until_async(lambda: new.is_voter)
            assert new.hashes[-1] == head == job.ledger.head

    run(work())


def test_first_follower_is_replaced_if_lost_before_the_second_joins(job: Job) -> None:
    async def work() -> None:
        running = asyncio.create_task(job.replicator.run())
        await wait_until_async(lambda: job.replicator.quorum.followers, poll_s=0)
        assert job.replicator.quorum.followers == ("a",)
        job.away = {"a"}
        job.write("note", {"n": 1})
        await job.replicator.wait_for_commit()
        await wait_until_async(lambda: job.replicator.quorum.followers == ("b", "c"))
        running.cancel()

    run(work())


def test_a_node_that_once_gave_no_reply_can_become_a_follower(
    job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "NO_REPLY_RETRY_S", 0.05)
    job.unanswered = {"a", "b"}

    async def work() -> None:
        async with job.running():
            assert len(job.replicator.quorum.followers) == 2

    run(work())


def test_nothing_is_replicated_to_a_node_with_missed_heartbeats(job: Job) -> None:
    async def work() -> None:
        async with job.running():
            job.silent = {"a"}
            before = len(job.nodes["a"].hashes)
            job.write("note", {"n": 1})
            await job.replicator.wait_for_commit()
            assert (len(job.nodes["a"].hashes), len(job.nodes["b"].hashes)) == (before, job.ledger.tip[0])

    run(work())


def test_lost_follower_is_replaced_and_losing_two_is_logged(job: Job) -> None:
    async def work() -> None:
        async with job.running():
            job.away = {"a"}
            await wait_until_async(lambda: job.replicator.quorum.followers == ("b", "c"))
            job.away = {"a", "c"}
            await wait_until_async(lambda: not job.replicator.quorum.followers)
            await job.replicator.wait_for_commit()
            await wait_until_async(lambda: "no other node can take over" in job.logs[-1])

    run(work())


@pytest.mark.slow
def test_follower_with_a_full_disk_is_replaced_and_losing_two_is_logged(
    job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "DISK_FULL_RETRY_S", 0.5)

    async def work() -> None:
        async with job.running():
            job.full = {"a"}
            job.write("note", {"n": 1})
            await job.replicator.wait_for_commit()
            await wait_until_async(lambda: job.replicator.quorum.followers == ("b", "c"))
            job.full = {"a", "b", "c"}
            job.write("note", {"n": 2})
            await wait_until_async(lambda: "no other node can take over" in job.logs[-1])
            job.full = set()
            await wait_until_async(lambda: "will take over the job" in job.logs[-1])

    run(work())


def test_followers_that_are_lost_at_once_are_not_announced(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "FOLLOWER_TIMEOUT_S", 60.0)
    job.replicator.quorum.set_voters((FIRST_VOTER, "a", "b"), 0)
    job.away = {"a", "b"}
    monkeypatch.setattr(module, "choose_followers", lambda *nodes: ["a", "b"])
    run(job.replicator._update_membership())
    assert job.logs == []
    job.away = set()
    run(job.replicator._update_membership())
    assert job.logs == ["if this controller fails, a or b will take over the job"]


def test_job_that_never_had_failover_says_why(job: Job) -> None:
    async def work() -> None:
        job.full, job.away = {"a"}, {"b"}
        running = asyncio.create_task(job.replicator.run())
        await wait_until_async(lambda: job.logs)
        running.cancel()

    run(work())
    assert job.logs[0].startswith("no controller failover, because")
    assert "a cannot write to its run directory; b is unreachable" in job.logs[0]


def test_follower_that_only_the_controller_reaches_is_replaced(job: Job) -> None:
    async def work() -> None:
        async with job.running():
            job.write("note", {"about": "node_lost", "node": "a"})
            await wait_until_async(lambda: job.replicator.quorum.followers == ("b", "c"))

    run(work())


def test_controller_is_superseded_by_a_higher_term(job: Job) -> None:
    async def work() -> None:
        async with job.running():
            for node in job.nodes.values():
                node.promise.term = 2
            job.write("note", {"n": 1})
            with pytest.raises(SupersededError):
                await job.replicator.wait_for_commit()
            assert job.replicator.has_stepped_down

    run(work())


def test_controller_without_a_majority_steps_down(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    async def work() -> None:
        async with job.running():
            monkeypatch.setattr("keepstep.controller.failover.COMMIT_TIMEOUT_S", 0)
            job.away = {"a", "b", "c"}
            job.write("note", {"n": 1})
            with pytest.raises(SupersededError, match="could not reach its followers"):
                await job.replicator.wait_for_commit()
            assert job.replicator.has_stepped_down

    run(work())


def test_ending_job_does_not_wait_for_commits(job: Job) -> None:
    async def work() -> None:
        async with job.running():
            job.away = {"a", "b", "c"}
            job.write("note", {"n": 1})
            job.replicator.release()
            await job.replicator.wait_for_commit()

    run(work())


def test_agent_on_the_controllers_machine_is_not_a_candidate(job: Job) -> None:
    hello = AgentHello(version=0, node="here", slots=1, pid=-1, advertise="", peer="[fe80::1]:7")
    job.replicator.on_agent_joined(hello, {"server": ("fe80::1", 1)})
    assert "here" not in job.replicator._nodes


def test_join_with_or_formats_names() -> None:
    assert [join_with_or("abc"), join_with_or("ab"), join_with_or("a")] == ["a, b or c", "a or b", "a"]


def test_controller_without_its_ledger_acts_only_while_a_majority_answers(
    job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with job.running():
            first, second = job.replicator.quorum.followers
        job.ledger.close()  # every write fails from now on
        writer = LedgerWriter(job.ledger, IncidentIndex(), EventCounters(), job.replicator, print, print)
        monkeypatch.setattr(module, "COMMIT_TIMEOUT_S", 0.05)
        job.away.add(first)
        await writer.write([Persist(kind="note", body={})])
        job.silent.add(second)
        with pytest.raises(module.SupersededError, match="could not reach its followers"):
            await writer.write([Persist(kind="note", body={})])

    asyncio.run(scenario())


def test_ledger_that_cannot_be_read_for_a_while_only_delays_failover(
    job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "NO_REPLY_RETRY_S", 0.3)
    job.replicator._recent.clear()
    hidden = job.ledger.path.rename(job.ledger.path.with_name("hidden"))

    async def repair() -> None:
        await wait_until_async(lambda: "was not sent the ledger" in "".join(job.logs))
        hidden.rename(job.ledger.path)

    async def scenario() -> None:
        repairing = asyncio.create_task(repair())
        async with job.running():
            await repairing
            assert len(job.replicator.quorum.followers) == 2

    asyncio.run(scenario())
