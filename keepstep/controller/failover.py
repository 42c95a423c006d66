"""Copies of the ledger on other nodes, so that one of them can go on as the controller when this machine is lost.

Who becomes a deputy and when an entry is settled is decided in `keepstep.core.failover.election`; here it is brought to them. A
decision is carried out only once its entry is settled.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import time
from collections import deque
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from keepstep.core.failover.election import FIRST_SEAT, Council, best_deputies
from keepstep.core.failover.messages import AppendEntries, AppendEntriesReply
from keepstep.core.types import Generation
from keepstep.errors import KeepstepError, WireError
from keepstep.ledger.store import Entry, Ledger, LedgerReader, row_of
from keepstep.wire.codec import as_json, decode
from keepstep.wire.messages import AgentHello, Answer

LOOK_S = 0.5
GONE_S = 5.0  # a deputy that has been away for so long loses its seat
ANSWER_TIMEOUT_S = 5.0
RETRY_S = 0.2
SAY_AFTER_S = 5.0
FULL_S = 60.0  # a node whose disk was full is asked again after so long
GIVE_UP_S = 600.0  # as long as a node goes on without a controller
AT_ONCE = 500  # entries of one order
REMEMBERED = 2000  # entries at hand; older ones are read from the disk

SILENT_S, MISSED = 0.75, 2  # a node is asked nothing that was not heard for so long, or so many heartbeats

Ask = Callable[[Sequence[str], str, Mapping[str, Any], float | None], Coroutine[Any, Any, list[Answer]]]


class Superseded(KeepstepError):  # noqa: N818 - an outcome, not a mistake
    """Another controller has taken this one's place, or has had every reason to."""


class Link(Protocol):
    """What is known of the connection to a node's agent: see `AgentLink`."""

    heartbeat_s: float

    @property
    def connected(self) -> bool: ...

    @property
    def heard_s(self) -> float: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    """A node whose agent could be a deputy. `place`: what it shares with others that fail with it."""

    peer: str
    place: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Succession:
    """How a job goes on without its controller's machine: who has a seat, and what another controller needs.

    `kit`: that, beyond the ledger. `after_s`: how long the controller may be away before one takes its place.
    """

    council: Council
    kit: Mapping[str, Any]
    after_s: float


class Deputies:
    """The deputies of one controller; without a `succession` it has none.

    `ask`: as `questions.ask_all`; `note(body)` writes a note into the ledger.
    """

    def __init__(
        self,
        ledger: Ledger,
        ask: Ask,
        succession: Succession | None,
        *,
        links: Mapping[str, Link],
        note: Callable[[dict[str, Any]], None],
        say: Callable[[str, str], None],
    ) -> None:
        self._succession = succession
        self.council = Council() if succession is None else succession.council
        self._ledger, self._ask = ledger, ask
        self._links, self._note, self._say = links, note, say
        self._nodes: dict[str, Node] = {}
        self._generation: Generation | None = None
        self._world: set[str] = set()  # nodes with ranks
        self._unfit_until_s: dict[str, float] = {}  # nodes on which no controller could be started
        self._here_s: dict[str, float] = {}  # when a deputy last held everything, or was given its seat
        self._recent: deque[Entry] = deque(maxlen=REMEMBERED)
        self._first = ""
        self._changed = asyncio.Condition()
        self._bringing: dict[str, asyncio.Task[None]] = {}
        self._released = asyncio.Event()
        self._told: tuple[str, ...] | None = None
        self._inherited = self.council.deputies  # what an earlier controller has told

    # ---- what the controller says -----------------------------------------------------------------

    def met(self, hello: AgentHello, scope: Mapping[str, Any]) -> None:
        """An agent was admitted. On our own machine it could not help: `scope` tells where it was heard."""
        host = str((scope.get("server") or ("",))[0])
        if hello.peer.rpartition(":")[0].strip("[]") in ("", host) or hello.pid == os.getpid():
            return
        place = tuple(hello.labels.get(key, "") for key in ("zone", "rack"))
        self._nodes[hello.node] = Node(peer=hello.peer, place=place)
        self._unfit_until_s.pop(hello.node, None)

    def announced(self, generation: Generation, places: Mapping[int, tuple[str, int]]) -> None:
        """Where ranks are played now. `places`: worker -> node, slot."""
        if generation is self._generation:  # told to each of thousands that join
            return
        self._generation = generation
        self._world = {places[worker][0] for worker in generation.ranks if worker in places}

    def left(self, node: str) -> None:
        """An agent has said farewell."""
        self._nodes.pop(node, None)
        self._here_s[node] = float("-inf")

    def wrote(self, entries: Sequence[Entry]) -> None:
        """These are on our own disk. A change of seats counts from the moment in which it is written."""
        self._recent.extend(entries)
        for entry in entries:
            take_seats(self.council, entry)

    async def settle(self) -> None:
        """Wait until no later controller can lack what is written. Raises Superseded."""
        if not self.council.deputies or self._released.is_set():
            return
        length, began_s, said = self._ledger.tip[0], time.monotonic(), False
        async with self._changed:
            self._changed.notify_all()
            while not (self.council.settled(length) or self._released.is_set()):
                if self.council.superseded:
                    raise Superseded("another node's controller has taken this one's place")
                await self._change_within(RETRY_S)
                waited_s = time.monotonic() - began_s
                if waited_s > SAY_AFTER_S and not said:
                    said = True
                    self._say(f"nothing can be decided until {self._missing(length)} answers again", "error")
                if waited_s > GIVE_UP_S:
                    raise Superseded(f"this controller was cut off from its deputies for {GIVE_UP_S:.0f} s")

    async def _change_within(self, limit_s: float) -> None:
        """With `_changed` in hand: something was written or answered, or the time is over."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limit_s):
                await self._changed.wait()

    def _missing(self, length: int) -> str:
        held = self.council.held
        return one_of([one for one in self.council.deputies if held.get(one, -1) < length])

    def supersede(self, url: str) -> None:
        """Another controller leads the job: have ours end."""
        self.council.superseded = True
        self._note({"text": f"the job's controller is at {url} now"})

    def release(self) -> None:
        """The job ends: nobody has to go on with it."""
        self._released.set()

    # ---- seats ------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Until cancelled: bring the ledger to the deputies, and see that there are some."""
        if self._succession is None:
            return
        began_s, council = time.monotonic(), self.council
        began_with = self._ledger.tip[0]
        if began_with:  # a controller changes seats only after an entry of its own is settled
            self._note({"about": "controller", "seat": council.seat, "term": council.term})
        try:
            while not self._released.is_set():
                for deputy in self.council.deputies:
                    self._here_s.setdefault(deputy, float("-inf") if deputy == FIRST_SEAT else began_s)
                    self._bring_to(deputy)
                length = self._ledger.tip[0]
                if self._world and length > began_with and council.settled(length):
                    await self._reseat()
                await asyncio.sleep(LOOK_S)
        finally:
            for task in self._bringing.values():
                task.cancel()
            await asyncio.gather(*self._bringing.values(), return_exceptions=True)

    async def _reseat(self) -> None:
        now_s, council = time.monotonic(), self.council
        gone = {one for one in council.deputies if now_s - self._here_s.get(one, now_s) > GONE_S}
        able = [name for name in self._nodes if self._connected(name) and name not in gone]
        fit = [name for name in able if self._unfit_until_s.get(name, now_s) <= now_s]
        seats = council.next_seats(self._wanted(fit), able, gone)
        if seats is None:
            if not gone:
                self._tell()
            return
        for newcomer in {*seats} - {*self.council.seats}:
            # The whole ledger first: a seat that holds nothing would make others wait.
            self._bring_to(newcomer)
            if self.council.held.get(newcomer, -1) < self._ledger.tip[0]:
                return
            self._here_s[newcomer] = now_s
        addresses = {seat: self._nodes[seat].peer if seat in self._nodes else "" for seat in seats}
        about = {"about": "deputies", "seat": council.seat, "term": council.term}
        self._note({**about, "seats": addresses, "were": list(council.seats)})

    def _wanted(self, fit: Sequence[str]) -> list[str]:
        """Those that are deputies, as far as possible, then nodes of different places."""
        places = {self._nodes[name].place: name for name in reversed(fit)}
        seated = [name for name in self.council.deputies if name in fit]
        order = list(dict.fromkeys([*seated, *places.values(), *fit]))
        playing = [name for name in order if name in self._world]
        return best_deputies(playing, [name for name in order if name not in self._world])

    def _tell(self) -> None:
        """When it has changed: what happens should this machine be lost."""
        deputies, told = self.council.deputies, self._told
        before = self._inherited if told is None else told
        self._told = deputies
        if len(deputies) > 1 and deputies != told:
            self._say(f"should this controller be lost, {one_of(deputies)} goes on with the job", "info")
        elif len(deputies) < 2 <= len(before):
            self._say(
                "should this controller be lost, no other node can go on with the job any more", "warning"
            )

    def _connected(self, name: str) -> bool:
        return name in self._links and self._links[name].connected

    # ---- copies -----------------------------------------------------------------------------------

    def _bring_to(self, name: str) -> None:
        if name in self._nodes and (name not in self._bringing or self._bringing[name].done()):
            self._bringing[name] = asyncio.create_task(self._bring(name), name=f"ledger-to-{name}")

    async def _bring(self, name: str) -> None:
        """Keep one deputy's copy whole, for as long as its agent is there."""
        assert self._succession is not None
        after, council = self._ledger.tip[0], self.council
        kit: Mapping[str, Any] | None = self._succession.kit
        self._first = self._first or (await self._behind(1))[1]
        while self._connected(name) and not council.superseded:
            if council.held.get(name, -1) >= self._ledger.tip[0]:
                self._here_s[name] = time.monotonic()
                async with self._changed:
                    await self._change_within(LOOK_S)
                continue
            link = self._links[name]
            if time.monotonic() - link.heard_s > max(SILENT_S, MISSED * link.heartbeat_s):
                # What it does not acknowledge would stand before the word that it has been replaced.
                await asyncio.sleep(RETRY_S)
                continue
            entries, before = await self._behind(after)
            order = self._order(after, before, entries)
            about = {
                "order": as_json(order),
                "entries": [list(row_of(entry)) for entry in entries],
                "kit": kit,
                "after_s": self._succession.after_s,
                "addresses": self.addresses(),
            }
            answer = (await self._ask((name,), "keep_ledger", about, ANSWER_TIMEOUT_S))[0]
            kept = _kept(answer)
            kit = None if answer.ok else self._succession.kit  # it is long, and always the same
            if kept is None:
                if name not in council.seats:
                    self._unfit_until_s[name] = math.inf
                    return
                await asyncio.sleep(RETRY_S)
                continue
            async with self._changed:
                council.answered(name, order, kept)
                self._changed.notify_all()
            if not kept.written:
                self._unfit_until_s[name] = time.monotonic() + FULL_S
                if name not in council.seats:
                    council.held.pop(name, None)  # before it has a seat it is asked again
                    return
            after = kept.length if kept.ok or await self._is_ours(kept) else 0

    def _order(self, after: int, before: str, entries: Sequence[Entry]) -> AppendEntries:
        return AppendEntries(
            ledger=self._first,
            term=self.council.term,
            seats=self.council.seats,
            after=after,
            before=before,
            hashes=tuple(entry.hash for entry in entries),
            whole=after + len(entries) >= self._ledger.tip[0],
        )

    def addresses(self) -> dict[str, str]:
        """Where the agents of the deputies listen."""
        return {seat: self._nodes[seat].peer for seat in self.council.deputies if seat in self._nodes}

    async def _is_ours(self, kept: AppendEntriesReply) -> bool:
        if not 0 < kept.length <= self._ledger.tip[0]:
            return False
        return (await self._behind(kept.length))[1] == kept.head

    async def _behind(self, after: int) -> tuple[list[Entry], str]:
        """The entries behind the first `after`, not too many at once, and the hash of the one before them."""
        since = max(after, 1)
        if self._recent and self._recent[0].sequence <= since:
            found = [entry for entry in self._recent if entry.sequence >= since]
        else:
            found = await asyncio.to_thread(self._read, since - 1)
        before = found.pop(0).hash if after else ""
        return found[:AT_ONCE], before

    def _read(self, after: int) -> list[Entry]:
        with LedgerReader(self._ledger.path) as reader:  # a connection of its own: ours may be writing
            return reader.entries(after)[: AT_ONCE + 1]


def one_of(names: Sequence[str]) -> str:
    """ "a, b or c"."""
    return " or ".join(filter(None, (", ".join(names[:-1]), *names[-1:])))


def take_seats(council: Council, entry: Entry) -> bool:
    """Change the seats if this entry says so. One that changes others than there are came too late, and is void."""
    if entry.kind != "note" or '"about":"deputies"' not in entry.body:  # most are long, and not worth parsing
        return False
    body = entry.value()
    if {*body["were"]} != {*council.seats}:
        return False
    council.reseat(tuple(body["seats"]), entry.sequence)
    return True


def _kept(answer: Answer) -> AppendEntriesReply | None:
    """None when there is no answer that could be one."""
    with contextlib.suppress(WireError):
        if answer.ok and isinstance(found := decode(answer.data), AppendEntriesReply):
            return found
    return None
