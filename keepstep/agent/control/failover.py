"""This node as a deputy of the controller: a copy of the ledger, and a vote on who goes on when the controller is gone.

What may be promised is decided in `keepstep.core.failover.election`. Here are the files, the questions to other nodes, and the clock.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import random
import shutil
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from keepstep.agent.config import AgentConfig
from keepstep.agent.control.rpc import Questions
from keepstep.agent.peers.client import CALL_FAILURES, call
from keepstep.agent.peers.service import Peers
from keepstep.core.failover.election import Deputy, Promise, majority
from keepstep.core.failover.messages import (
    AppendEntries,
    AppendEntriesReply,
    ControllerMoved,
    LeaderQuery,
    RequestVote,
    RequestVoteReply,
)
from keepstep.errors import WireError
from keepstep.wire.codec import decode, encode, from_json

LOOK_S = 0.5
CALL_TIMEOUT_S = 2.0
SPREAD_S = 1.0
ENTRIES, STATE, ESTATE = "entries.jsonl", "state.json", "estate.json"
MOVED = "controller-moved.json"

log = logging.getLogger(__name__)


class DeputyDesk:
    """One agent's copy, its promises, and where the controller has gone.

    `away_s()`: how long the controller has been away from here; 0 while it is there. `moved(url)`: it is elsewhere now.
    """

    def __init__(
        self, config: AgentConfig, away_s: Callable[[], float], moved: Callable[[str], None]
    ) -> None:
        self._config = config
        self._folder = config.run_dir / f"deputy-{config.node}"
        self._away_s, self._moved = away_s, moved
        self._deputy = Deputy(config.node)
        self._lines: list[str] = []  # an entry each
        # How many of them are all that the file holds; None: it holds something else.
        self._written: int | None = None
        self._stale = False  # whether the file of our promises lacks something
        self._about: dict[str, Any] = {}  # of the newest order: kit, addresses, after_s
        self.news: ControllerMoved | None = None

    def serve(self, questions: Questions, peers: Peers) -> None:
        """Be asked by the controller and by other nodes."""
        questions.add("keep_ledger", self.keep)
        peers.about_controller = self.answer

    # ---- the copy ---------------------------------------------------------------------------------

    def _recall(self) -> None:
        """What an earlier agent of this node and run has heard and promised. It has no seat until it is told so again."""
        self.news = where_moved(self._config.run_dir)
        try:
            state = json.loads((self._folder / STATE).read_text())
            promise = Promise(**{**state["promise"], "seats": ()})
            lines = (self._folder / ENTRIES).read_text().splitlines(keepends=True)
            if lines and not lines[-1].endswith("\n"):
                lines.pop()  # it was killed while it wrote
            hashes = [json.loads(line)[-1] for line in lines]
        except FileNotFoundError:
            return
        except (OSError, ValueError, KeyError, TypeError, IndexError) as error:
            log.error("the copy of the ledger in %s cannot be read: %s", self._folder, error)
            return
        self._deputy, self._lines, self._written = Deputy(self._config.node, promise, hashes), lines, None
        self._about = dict(state["about"])

    async def keep(self, about: Mapping[str, Any]) -> bytes:
        """Answers the controller's question "keep_ledger". Raises OSError when a promise cannot be written down.

        Entries may live in memory alone, while the disk is full: an agent that starts anew has no seat, so nobody
        relies on what it has forgotten. Else full disks on the deputies would stop every decision.
        """
        if self._config.host_controller is None:
            raise WireError("no controller can be started here")
        order = from_json(about["order"])
        if not isinstance(order, AppendEntries) or len(order.hashes) != len(about["entries"]):
            raise WireError("this is no order to keep entries")
        told = {key: about[key] for key in ("kit", "addresses", "after_s")}
        if told["kit"] is None:  # it has not changed
            told["kit"] = self._about["kit"]
        promise = self._deputy.promise
        before, followed = asdict(promise), (promise.ledger, promise.term, promise.vote)
        kept = self._deputy.keep(order)
        promise = self._deputy.promise
        promised = followed != (promise.ledger, promise.term, promise.vote)
        self._stale |= before != asdict(promise)
        self._take(order, kept, [json.dumps(entry) + "\n" for entry in about["entries"]])
        try:
            self._folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            self._stale |= told != self._about
            self._about = told
            if self._stale:
                self._write_state()
            promised = False
            self._write_entries()
        except OSError as error:
            if promised:
                self._deputy.give_up_seat()  # what is on the disk is not what was accepted
                self._lines, self._written = [], None
                raise
            log.debug("the copy of the ledger lives in memory alone: %s", error)
            kept = replace(kept, written=False)
        return encode(kept)

    def _take(self, order: AppendEntries, kept: AppendEntriesReply, new: list[str]) -> None:
        """Have our lines say what `keep` has accepted."""
        length = len(self._deputy.hashes)
        lines = [*self._lines[: order.after], *new, *self._lines[order.after + len(new) :]] if kept.ok else []
        lines = lines[:length] if kept.ok else self._lines[:length]
        if self._written is not None and lines[: self._written] != self._lines[: self._written]:
            self._written = None
        self._lines = lines

    def _write_entries(self) -> None:
        """Have the file say the same: mostly a few lines more."""
        written, self._written = self._written, None  # should it fail in the midst
        if written is None:
            _replace(self._folder / ENTRIES, "".join(self._lines))
        elif more := self._lines[written:]:
            with (self._folder / ENTRIES).open("a") as file:
                file.writelines(more)
        self._written = len(self._lines)

    def _write_state(self) -> None:
        state = {"promise": asdict(self._deputy.promise), "about": self._about}
        _replace(self._folder / STATE, json.dumps(state))
        self._stale = False

    def _is_written(self, before: Promise) -> bool:
        """Whether the promise is on the disk now: else it counts for nothing, and the one `before` holds."""
        try:
            self._write_state()
        except OSError as error:
            log.error("a vote on the next controller cannot be kept: %s", error)
            self._deputy.promise = before
            return False
        return True

    def resign(self, *, over: bool) -> None:
        """This node leaves: it votes for nobody. `over`: the job has ended, and its ledger lies elsewhere."""
        self._deputy.give_up_seat()
        self._lines, self._written = [], None
        if over:
            (self._config.run_dir / MOVED).unlink(missing_ok=True)
            shutil.rmtree(self._folder, ignore_errors=True)
        elif self._folder.exists():
            self._write_state()

    # ---- what other nodes ask ---------------------------------------------------------------------

    def answer(self, message: Any) -> Any:
        """The answer to another agent's word about the controller. Raises WireError for anything else."""
        match message:
            case RequestVote():
                alone = self._away_s() >= float(self._about.get("after_s", 0)) / 2 > 0
                before = replace(self._deputy.promise)
                given = self._deputy.votes_for(message, alone=alone, now_s=time.monotonic())
                return RequestVoteReply(given=given and (message.trial or self._is_written(before)))
            case LeaderQuery():
                known = self.news is not None and self.news.job == message.job
                return self.news if known else ControllerMoved(job=message.job, term=0, url="")
            case ControllerMoved():
                if self.news is None or message.term > self.news.term:
                    self.news = message
                    if not self._config.embedded:  # else we end with the controller whose place was taken
                        self._moved(message.url)
                    with contextlib.suppress(OSError):  # for the agent after this one
                        _replace(self._config.run_dir / MOVED, encode(message).decode())
                return message
        raise WireError(f"{type(message).__name__} is nothing that agents ask each other")

    # ---- an election ------------------------------------------------------------------------------

    async def run(self) -> None:
        """Stand for election whenever the controller has been away for too long. Until cancelled."""
        self._recall()
        while True:
            await asyncio.sleep(LOOK_S)
            if not self._deputy.seated or self._away_s() < float(self._about["after_s"]):
                continue
            await asyncio.sleep(random.uniform(0, SPREAD_S))  # all notice it at the same moment
            if self._deputy.is_bound(time.monotonic()) or not self._away_s():
                continue
            try:
                if await self._wins(trial=True) and await self._wins(trial=False):
                    await self._take_office()
            except OSError as error:
                log.error("this node cannot go on as the controller: %s", error)
            await asyncio.sleep(random.uniform(0.5, 2.0))  # whoever stood at the same moment does so no more

    async def _wins(self, *, trial: bool) -> bool:
        seats = self._deputy.promise.seats
        before = replace(self._deputy.promise)
        ballot = self._deputy.ballot(trial=trial)
        if not trial and not self._is_written(before):
            return False
        others = [self._about["addresses"].get(seat, "") for seat in seats if seat != self._config.node]
        votes = await asyncio.gather(*(self._ask(peer, ballot) for peer in others if peer))
        promise = self._deputy.promise
        # While the votes were counted it may have promised to follow somebody else, in a later term.
        stands = trial or (promise.term, promise.vote) == (ballot.term, ballot.seat)
        return stands and 1 + sum(votes) >= majority(seats)

    async def _ask(self, peer: str, ballot: RequestVote) -> bool:
        config = self._config
        try:
            answer = await call(
                *(peer, ballot),
                token=config.token,
                node=config.node,
                timeout_s=CALL_TIMEOUT_S,
                tls=config.peer_client_tls,
            )
        except CALL_FAILURES:
            return False
        return isinstance(answer, RequestVoteReply) and answer.given

    async def _take_office(self) -> None:
        """Lay out what the next controller begins with, and have it started."""
        host, config, promise = self._config.host_controller, self._config, self._deputy.promise
        assert host is not None
        estate = config.run_dir / f"controller-{promise.term}-{config.node}"
        estate.mkdir(parents=True, exist_ok=True, mode=0o700)
        _replace(estate / ENTRIES, "".join(self._lines))
        left = {"seat": config.node, "term": promise.term, "seats": promise.seats, "kit": self._about["kit"]}
        left |= {"advertise": config.advertise, "gone_since_s": time.monotonic() - self._away_s()}
        _replace(estate / ESTATE, json.dumps(left))
        self.resign(over=False)
        await host(estate)


def where_moved(run_dir: Path) -> ControllerMoved | None:
    """Where the agents of this run directory have found the controller, if that has moved."""
    try:
        found = decode((run_dir / MOVED).read_bytes())
    except (OSError, WireError):
        return None
    return found if isinstance(found, ControllerMoved) else None


def _replace(path: Path, text: str) -> None:
    draft = path.with_name(f".{path.name}.new")
    draft.write_text(text)
    draft.rename(path)
