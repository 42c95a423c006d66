"""The follower's ledger replica and votes across agent restarts, full disks and partial writes."""

from __future__ import annotations

import asyncio
import json
import os
import threading
from pathlib import Path
from typing import Any

import pytest

from keepstep.agent.config import AgentConfig
from keepstep.agent.control import failover
from keepstep.agent.control.failover import ENTRIES_FILE, FAILOVER_STATE_FILE, RaftFollower
from keepstep.core.failover.messages import (
    AppendEntries,
    AppendEntriesReply,
    ControllerMoved,
    LeaderQuery,
    RequestVote,
    RequestVoteReply,
)
from keepstep.errors import WireError
from keepstep.system import private_files
from keepstep.wire.codec import as_json, decode
from tests.support.waiting import wait_until_async

SEATS = ("(controller)", "a", "b")


def append_request(
    *hashes: str, after: int = 0, before: str = "", term: int = 1, seats: tuple[str, ...] = SEATS
) -> dict[str, Any]:
    """Return the arguments of a "keep_ledger" RPC that ends with the controller's latest entry."""
    request = AppendEntries(
        ledger="l", term=term, seats=seats, after=after, before=before, hashes=hashes, whole=True
    )
    entries = [[after + n, 0, "note", "{}", "", name] for n, name in enumerate(hashes, 1)]
    about = {"kit": {}, "after_s": 4.0, "addresses": {"a": "", "b": "there"}}
    return {"order": as_json(request), "entries": entries, **about}


class Follower(RaftFollower):
    """The follower on node a. `away` is how long the controller has been unreachable, in seconds."""

    def __init__(self, folder: Path, *, can_host: bool = True) -> None:
        self.away, self.seen, self.hosted = 0.0, [], []
        config = AgentConfig(
            controller_url="ws://127.0.0.1:1/agent",
            token="t",
            node="a",
            slots=1,
            run_dir=folder,
            host_controller=self.host if can_host else None,
        )
        super().__init__(config, lambda: self.away, self.seen.append)
        self._load_saved()

    async def host(self, folder: Path) -> None:
        self.hosted.append(folder)

    def append(self, *hashes: str, **more: Any) -> AppendEntriesReply:
        """Send these entries to the follower and return its reply."""
        found = decode(asyncio.run(self.keep(append_request(*hashes, **more))))
        assert isinstance(found, AppendEntriesReply)
        return found

    def votes(self, **ballot: Any) -> bool:
        return asyncio.run(self.grants(**ballot))

    async def grants(self, *, term: int = 2, seat: str = "b") -> bool:
        ballot = RequestVote(ledger="l", seat=seat, term=term, kept_term=1, length=9, trial=False)
        answer = await self.answer(ballot)
        assert isinstance(answer, RequestVoteReply)
        return answer.given

    @property
    def written(self) -> list[str]:
        lines = (self._folder / ENTRIES_FILE).read_text().splitlines()
        return [json.loads(line)[-1] for line in lines]


def test_entries_and_votes_survive_an_agent_restart(tmp_path: Path) -> None:
    follower = Follower(tmp_path)
    assert follower.append("1", "2").ok and follower.append("3", after=2, before="2").ok
    assert follower.written == ["1", "2", "3"]
    follower = Follower(tmp_path)
    follower.away = 60.0
    assert not follower.votes(), "a restarted agent is not a voter until the controller adds it"
    assert follower.append(after=3, before="3").ok
    follower.away = 1.0
    assert not follower.votes(), "the controller was reachable too recently"
    follower.away = 2.0
    assert follower.votes()
    follower = Follower(tmp_path)
    rejected = follower.append("4", after=3, before="3")
    assert (rejected.ok, rejected.term) == (False, 2), "a controller of an older term must be rejected"
    assert follower.append("4", after=3, before="3", term=2).ok
    follower.away = 60.0
    assert not follower.votes(term=2, seat="c"), "it has already voted in that term"


def test_conflicting_entries_are_removed_from_the_file(tmp_path: Path) -> None:
    follower = Follower(tmp_path)
    follower.append("1", "2", "3")
    assert follower.append("2'", after=1, before="1", term=2).ok
    assert follower.written == ["1", "2'"]


def test_partially_written_entry_is_requested_again(tmp_path: Path) -> None:
    follower = Follower(tmp_path)
    follower.append("1", "2")
    file = tmp_path / "deputy-a" / ENTRIES_FILE
    file.write_text(file.read_text()[:-5])
    follower = Follower(tmp_path)
    assert follower.append("3", after=2, before="2") == AppendEntriesReply(
        ok=False, term=1, length=1, head="1"
    )
    assert follower.append("2", "3", after=1, before="1").ok
    assert follower.written == ["1", "2", "3"]


def fill_disk(disk: pytest.MonkeyPatch) -> None:
    """Make every file open fail as if the disk were full."""

    def fail(*_: Any, **__: Any) -> None:
        raise OSError("no space left on device")

    disk.setattr(private_files, "opener", fail)
    disk.setattr(private_files, "secret_opener", fail)


def test_failure_to_persist_a_term_discards_the_replica(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    follower = Follower(tmp_path)
    with monkeypatch.context() as disk:
        fill_disk(disk)
        with pytest.raises(OSError, match="no space"):
            follower.append("1", "2")
    follower.away = 60.0
    assert not follower.votes(), "it may lack entries that a quorum relied on"
    assert not follower.append("3", after=2, before="2").ok, "the second entry is not here"
    assert follower.append("1", "2", "3").ok
    assert follower.written == ["1", "2", "3"]


def test_full_disk_does_not_block_appending_entries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise full disks on both followers would block all commits until the controller exits."""
    follower = Follower(tmp_path)
    assert follower.append("1").written
    with monkeypatch.context() as disk:
        fill_disk(disk)
        found = follower.append("2", after=1, before="1", seats=("(controller)", "a"))
        assert found.ok and found.length == 2 and not found.written
        follower.away = 60.0
        assert not follower.votes(), "an unpersisted vote could be cast twice"
        follower.away = 0.0
    assert follower.append("3", after=2, before="2").written
    assert follower.written == ["1", "2", "3"]


def test_resigning_stops_voting_and_job_end_deletes_the_replica(tmp_path: Path) -> None:
    follower = Follower(tmp_path)
    follower.append("1")
    follower.away = 60.0
    follower.resign(over=False)
    assert not follower.votes()
    assert follower.append("1", "2").ok and follower.written == ["1", "2"]
    follower.resign(over=True)
    assert not list(tmp_path.iterdir())


def test_node_that_cannot_host_a_controller_rejects_entries(tmp_path: Path) -> None:
    with pytest.raises(WireError, match="this node cannot host a controller"):
        Follower(tmp_path, can_host=False).append("1")


def test_new_controller_address_is_shared_and_persisted(tmp_path: Path) -> None:
    follower = Follower(tmp_path)
    assert follower.answer(LeaderQuery(job="j")).url == ""
    for term, url in ((3, "ws://three"), (2, "ws://two")):
        follower.answer(ControllerMoved(job="j", term=term, url=url))
    assert follower.seen == ["ws://three"], "the highest term wins"
    for one in (follower, Follower(tmp_path)):
        assert one.answer(LeaderQuery(job="j")) == ControllerMoved(job="j", term=3, url="ws://three")
        assert one.answer(LeaderQuery(job="another")).url == ""


def test_candidate_that_votes_for_another_node_is_not_elected(tmp_path: Path) -> None:
    """Otherwise one term could have two leaders."""
    follower = Follower(tmp_path)
    follower.append("1")
    follower.away = 60.0

    async def granted(peer: str, ballot: RequestVote) -> bool:
        assert await follower.grants(term=ballot.term + 1)
        return True

    follower._request_vote = granted  # type: ignore[method-assign]
    assert not asyncio.run(follower._run_ballot(trial=False))


@pytest.mark.slow
def test_elected_node_writes_the_failover_state(tmp_path: Path) -> None:
    async def elect(follower: Follower) -> None:
        running = asyncio.create_task(follower.run())
        await asyncio.sleep(0)
        await follower.keep(append_request("1", "2"))
        follower.away = 60.0
        await wait_until_async(lambda: follower.hosted)
        running.cancel()

    follower = Follower(tmp_path)

    async def granted(peer: str, ballot: RequestVote) -> bool:
        return True

    follower._request_vote = granted  # type: ignore[method-assign]
    asyncio.run(asyncio.wait_for(elect(follower), 20))
    (folder,) = follower.hosted
    state = json.loads((folder / FAILOVER_STATE_FILE).read_text())
    assert (state["seat"], state["term"], tuple(state["seats"])) == ("a", 2, SEATS)
    assert len((folder / ENTRIES_FILE).read_text().splitlines()) == 2
    assert not follower.votes(term=9), "the replica now belongs to the controller"


def test_a_majority_decides_without_waiting_for_an_unreachable_voter(tmp_path: Path) -> None:
    follower = Follower(tmp_path)
    follower.append("1", seats=("(controller)", "a", "b", "c", "d"))
    follower._settings["addresses"] = {name: name for name in "bcd"}

    async def vote(peer: str, ballot: RequestVote) -> bool:
        if peer == "b":
            await asyncio.Event().wait()
        return True

    follower._request_vote = vote  # type: ignore[method-assign]
    assert asyncio.run(asyncio.wait_for(follower._run_ballot(trial=False), 10))


@pytest.mark.slow
@pytest.mark.timeout(60)
def test_blocked_replica_does_not_block_the_event_loop(tmp_path: Path) -> None:
    follower = Follower(tmp_path)
    file = tmp_path / "deputy-a" / ENTRIES_FILE

    async def scenario() -> None:
        running = asyncio.create_task(follower.run())
        await asyncio.sleep(0)
        await follower.keep(append_request("1"))
        await wait_until_async(lambda: follower._thread.is_idle)
        first = file.read_text()
        file.unlink()
        os.mkfifo(file)  # opening it blocks until there is a reader
        for after in (1, 2):
            assert decode(
                await follower.keep(append_request(str(after + 1), after=after, before=str(after)))
            ).ok
        second = file.read_text()
        file.unlink()
        file.write_text(first + second)
        await wait_until_async(lambda: follower._thread.is_idle)
        await follower.keep(append_request("4", after=3, before="3"))
        await wait_until_async(lambda: follower.written == ["1", "2", "3", "4"])
        running.cancel()

    asyncio.run(scenario())


def test_no_vote_is_given_while_the_storage_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    follower = Follower(tmp_path)
    follower.append("1")
    follower.away = 60.0
    storage = threading.Event()
    follower._thread.start()
    follower._thread.run(storage.wait)
    with monkeypatch.context() as patch:
        patch.setattr(failover, "STATE_WAIT_S", 0.01)
        assert not follower.votes()
    storage.set()
    asyncio.run(follower._thread.call(lambda: None, 20))
    assert follower.append("2", after=1, before="1").ok, "the vote was taken back"
    assert asyncio.run(follower._thread.finish(20))
    assert Follower(tmp_path).append("3", after=2, before="2").ok, "also in the file"
