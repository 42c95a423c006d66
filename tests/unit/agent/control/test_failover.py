"""A node's copy of the ledger: what it has promised outlives its agent, a full disk and a half-written line."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from keepstep.agent.config import AgentConfig
from keepstep.agent.control.failover import ENTRIES, ESTATE, DeputyDesk
from keepstep.core.failover.messages import (
    AppendEntries,
    AppendEntriesReply,
    ControllerMoved,
    LeaderQuery,
    RequestVote,
    RequestVoteReply,
)
from keepstep.errors import WireError
from keepstep.wire.codec import as_json, decode

SEATS = ("(controller)", "a", "b")


def question(
    *hashes: str, after: int = 0, before: str = "", term: int = 1, seats: tuple[str, ...] = SEATS
) -> dict[str, Any]:
    """The controller's, with all that it has."""
    order = AppendEntries(
        ledger="l", term=term, seats=seats, after=after, before=before, hashes=hashes, whole=True
    )
    entries = [[after + n, 0, "note", "{}", "", name] for n, name in enumerate(hashes, 1)]
    about = {"kit": {}, "after_s": 4.0, "addresses": {"a": "", "b": "there"}}
    return {"order": as_json(order), "entries": entries, **about}


class Desk(DeputyDesk):
    """Of node a; the controller has been away for `away` seconds."""

    def __init__(self, folder: Path, *, able: bool = True) -> None:
        self.away, self.seen, self.hosted = 0.0, [], []
        config = AgentConfig(
            controller_url="ws://127.0.0.1:1/agent",
            token="t",
            node="a",
            slots=1,
            run_dir=folder,
            host_controller=self.host if able else None,
        )
        super().__init__(config, lambda: self.away, self.seen.append)
        self._recall()

    async def host(self, folder: Path) -> None:
        self.hosted.append(folder)

    def kept(self, *hashes: str, **more: Any) -> AppendEntriesReply:
        """What it answers to an order of a controller whose newest entry is the last of these."""
        found = decode(asyncio.run(self.keep(question(*hashes, **more))))
        assert isinstance(found, AppendEntriesReply)
        return found

    def votes(self, *, term: int = 2, seat: str = "b") -> bool:
        ballot = RequestVote(ledger="l", seat=seat, term=term, kept_term=1, length=9, trial=False)
        answer = self.answer(ballot)
        assert isinstance(answer, RequestVoteReply)
        return answer.given

    @property
    def written(self) -> list[str]:
        lines = (self._folder / ENTRIES).read_text().splitlines()
        return [json.loads(line)[-1] for line in lines]


def test_what_is_kept_and_promised_outlives_the_agent(tmp_path: Path) -> None:
    desk = Desk(tmp_path)
    assert desk.kept("1", "2").ok and desk.kept("3", after=2, before="2").ok
    assert desk.written == ["1", "2", "3"]
    desk = Desk(tmp_path)
    desk.away = 60.0
    assert not desk.votes(), "whether it still has a seat only a controller can tell"
    assert desk.kept(after=3, before="3").ok
    desk.away = 1.0
    assert not desk.votes(), "the controller was there just now"
    desk.away = 2.0
    assert desk.votes()
    desk = Desk(tmp_path)
    refused = desk.kept("4", after=3, before="3")
    assert (refused.ok, refused.term) == (False, 2), "a controller that it has given up"
    assert desk.kept("4", after=3, before="3", term=2).ok
    desk.away = 60.0
    assert not desk.votes(term=2, seat="c"), "it has voted in that term"


def test_entries_of_which_another_controller_knows_nothing_leave_the_file_as_well(tmp_path: Path) -> None:
    desk = Desk(tmp_path)
    desk.kept("1", "2", "3")
    assert desk.kept("2'", after=1, before="1", term=2).ok
    assert desk.written == ["1", "2'"]


def test_a_line_that_was_half_written_is_asked_for_again(tmp_path: Path) -> None:
    desk = Desk(tmp_path)
    desk.kept("1", "2")
    file = tmp_path / "deputy-a" / ENTRIES
    file.write_text(file.read_text()[:-5])
    desk = Desk(tmp_path)
    assert desk.kept("3", after=2, before="2") == AppendEntriesReply(ok=False, term=1, length=1, head="1")
    assert desk.kept("2", "3", after=1, before="1").ok
    assert desk.written == ["1", "2", "3"]


def fill(disk: pytest.MonkeyPatch) -> None:
    """It takes nothing, until `undo`."""

    def refuse(*_: Any, **__: Any) -> None:
        raise OSError("no space left on device")

    disk.setattr(Path, "open", refuse)


def test_a_promise_that_the_disk_does_not_take_costs_the_copy_and_not_its_truth(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    desk = Desk(tmp_path)
    with monkeypatch.context() as disk:
        fill(disk)
        with pytest.raises(OSError, match="no space"):
            desk.kept("1", "2")
    desk.away = 60.0
    assert not desk.votes(), "it may lack what others relied on"
    assert not desk.kept("3", after=2, before="2").ok, "the second entry is not here"
    assert desk.kept("1", "2", "3").ok
    assert desk.written == ["1", "2", "3"]


def test_a_disk_that_is_full_later_stops_no_decision(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing was settled any more once the disks of both deputies were full, and after ten minutes the controller ended."""
    desk = Desk(tmp_path)
    assert desk.kept("1").written
    with monkeypatch.context() as disk:
        fill(disk)
        found = desk.kept("2", after=1, before="1", seats=("(controller)", "a"))
        assert found.ok and found.length == 2 and not found.written
        desk.away = 60.0
        assert not desk.votes(), "a vote that is forgotten could be given twice"
        desk.away = 0.0
    assert desk.kept("3", after=2, before="2").written
    assert desk.written == ["1", "2", "3"]


def test_who_leaves_votes_for_nobody_and_the_end_of_the_job_leaves_no_copy(tmp_path: Path) -> None:
    desk = Desk(tmp_path)
    desk.kept("1")
    desk.away = 60.0
    desk.resign(over=False)
    assert not desk.votes()
    assert desk.kept("1", "2").ok and desk.written == ["1", "2"]
    desk.resign(over=True)
    assert not list(tmp_path.iterdir())


def test_a_node_that_cannot_host_a_controller_says_so(tmp_path: Path) -> None:
    with pytest.raises(WireError, match="no controller can be started here"):
        Desk(tmp_path, able=False).kept("1")


def test_where_the_controller_went_is_told_to_whoever_asks_and_to_the_next_agent(tmp_path: Path) -> None:
    desk = Desk(tmp_path)
    assert desk.answer(LeaderQuery(job="j")).url == ""
    for term, url in ((3, "ws://three"), (2, "ws://two")):
        desk.answer(ControllerMoved(job="j", term=term, url=url))
    assert desk.seen == ["ws://three"], "the newest counts"
    for one in (desk, Desk(tmp_path)):
        assert one.answer(LeaderQuery(job="j")) == ControllerMoved(job="j", term=3, url="ws://three")
        assert one.answer(LeaderQuery(job="another")).url == ""


def test_who_votes_for_another_while_its_own_votes_are_counted_is_not_elected(tmp_path: Path) -> None:
    """Else both would be the controller of one term."""
    desk = Desk(tmp_path)
    desk.kept("1")
    desk.away = 60.0

    async def granted(peer: str, ballot: RequestVote) -> bool:
        assert desk.votes(term=ballot.term + 1)
        return True

    desk._ask = granted  # type: ignore[method-assign]
    assert not asyncio.run(desk._wins(trial=False))


def test_an_elected_node_lays_out_what_the_next_controller_needs(tmp_path: Path) -> None:
    async def elect(desk: Desk) -> None:
        running = asyncio.create_task(desk.run())
        await asyncio.sleep(0)
        await desk.keep(question("1", "2"))
        desk.away = 60.0
        while not desk.hosted:
            await asyncio.sleep(0.01)
        running.cancel()

    desk = Desk(tmp_path)

    async def granted(peer: str, ballot: RequestVote) -> bool:
        return True

    desk._ask = granted  # type: ignore[method-assign]
    asyncio.run(asyncio.wait_for(elect(desk), 20))
    (folder,) = desk.hosted
    estate = json.loads((folder / ESTATE).read_text())
    assert (estate["seat"], estate["term"], tuple(estate["seats"])) == ("a", 2, SEATS)
    assert len((folder / ENTRIES).read_text().splitlines()) == 2
    assert not desk.votes(term=9), "its ledger is the controller's now, and the copy is void"
