"""Replicates the ledger to followers on other nodes, so that one of them can take over if this machine is
lost.

`keepstep.core.failover.election` chooses the followers and decides when an entry is committed; this module
does the I/O. An action is executed only after its entry is committed. Ledger notes and status JSON call
followers "deputies" and voters "seats".
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, Protocol

from keepstep import clock
from keepstep.core.failover.election import FIRST_VOTER, Quorum, choose_followers
from keepstep.core.failover.messages import AppendEntries, AppendEntriesReply
from keepstep.core.types import Generation
from keepstep.errors import KeepstepError, WireError
from keepstep.ledger.store import Ledger, LedgerEntry, LedgerReader, row_of
from keepstep.wire.codec import as_json, decode
from keepstep.wire.identity import process_instance
from keepstep.wire.messages import AgentHello, Answer

POLL_S = 0.5
FOLLOWER_TIMEOUT_S = 5.0  # a follower that lags or is unreachable for this long is removed
ANSWER_TIMEOUT_S = 5.0
RETRY_S = 0.2
LOG_AFTER_S = 5.0
DISK_FULL_RETRY_S = 60.0  # time before retrying a node whose disk was full
NO_REPLY_RETRY_S = 10.0  # time before retrying a node that did not accept entries
COMMIT_TIMEOUT_S = 600.0  # then the controller exits, which ends no rank
MAX_REASONS = 4  # nodes named in a message
MAX_BATCH_ENTRIES = 500  # entries per AppendEntries request
MAX_BATCH_BYTES = 2 << 20  # of their bodies, which grow with the job. A request must fit in one frame.
CACHED_ENTRIES = 2000  # entries cached in memory; older ones are read from disk

# Pause replication to a node after this many seconds or heartbeats without a message.
UNRESPONSIVE_S, MISSED_HEARTBEATS = 0.75, 2

Ask = Callable[[Sequence[str], str, Mapping[str, Any], float | None], Coroutine[Any, Any, list[Answer]]]


class SupersededError(KeepstepError):
    """Another controller has taken over, or may have."""


class FollowerLink(Protocol):
    """The part of `AgentLink` that replication uses."""

    heartbeat_s: float

    @property
    def connected(self) -> bool: ...

    @property
    def last_seen_s(self) -> float: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class CandidateNode:
    """A candidate follower. `place` is its failure domain: zone and rack."""

    peer: str
    place: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class FailoverConfig:
    """Failover configuration.

    `kit` is the state that a new controller needs in addition to the ledger. `after_s` is how long the
    controller may be unreachable before a follower takes over.
    """

    quorum: Quorum
    kit: Mapping[str, Any]
    after_s: float


class Replicator:
    """Manages a controller's followers. There are none if `succession` is None.

    `ask` behaves like `rpc.ask_all`. `note(body)` writes a ledger note.
    """

    def __init__(
        self,
        ledger: Ledger,
        ask: Ask,
        succession: FailoverConfig | None,
        *,
        links: Mapping[str, FollowerLink],
        note: Callable[[dict[str, Any]], None],
        log_line: Callable[[str, str], None],
    ) -> None:
        self._succession = succession
        self.quorum = Quorum() if succession is None else succession.quorum
        self._ledger, self._ask = ledger, ask
        self._links, self._note, self._log_line = links, note, log_line
        self._nodes: dict[str, CandidateNode] = {}
        self._generation: Generation | None = None
        self._rank_nodes: set[str] = set()  # nodes with ranks
        self._local_nodes: set[str] = set()  # nodes on the controller's machine
        self._ineligible: dict[str, tuple[float, str]] = {}  # until when a node cannot be a follower, and why
        self._up_to_date_s: dict[str, float] = {}  # when each follower was last up to date, or was added
        # A restarted agent cannot vote until it is sent the voters again, even if its ledger is up to date.
        self._rejoined: set[str] = set()
        self._recent: deque[LedgerEntry] = deque(maxlen=CACHED_ENTRIES)
        self._ledger_id = ""
        self._changed = asyncio.Condition()
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._released = asyncio.Event()
        self.has_stepped_down = False  # `SupersededError` was raised
        self._logged: tuple[str, ...] | None = None
        self._explained_nodes = 1  # a lack of failover is explained for two nodes, and again for three
        self._inherited = self.quorum.followers  # already logged by a previous controller

    # ---- called by the controller -----------------------------------------------------------------

    def on_agent_joined(self, hello: AgentHello, scope: Mapping[str, Any]) -> None:
        """Register an admitted agent as a candidate, unless it runs on the controller's machine (see
        `scope`).
        """
        host = str((scope.get("server") or ("",))[0])
        address = hello.peer.rpartition(":")[0].strip("[]")
        is_local = host in (address, hello.control_address or address) or hello.instance == process_instance()
        if is_local or not address:
            self._local_nodes.add(hello.node)
            return
        self._local_nodes.discard(hello.node)
        if self._succession is None and len(self._nodes) == 1 and hello.node not in self._nodes:
            self._log_line(
                "no controller failover: --takeover-timeout is 0, so a failed controller must be restarted",
                "info",
            )
        place = tuple(hello.labels.get(key, "") for key in ("zone", "rack"))
        self._nodes[hello.node] = CandidateNode(peer=hello.peer, place=place)
        self._ineligible.pop(hello.node, None)
        self._rejoined.add(hello.node)

    def announced(self, generation: Generation, places: Mapping[int, tuple[str, int]]) -> None:
        """Record which nodes run ranks. `places` maps each worker to its node and slot."""
        if generation is self._generation:  # repeated for every agent that joins
            return
        self._generation = generation
        self._rank_nodes = {places[worker][0] for worker in generation.ranks if worker in places}

    def left(self, node: str) -> None:
        """Remove an agent that has left permanently."""
        self._nodes.pop(node, None)
        self._up_to_date_s[node] = float("-inf")

    def on_written(self, entries: Sequence[LedgerEntry]) -> None:
        """Record entries that are on the local disk. A membership change takes effect as soon as it is
        written.
        """
        self._recent.extend(entries)
        for entry in entries:
            apply_membership_change(self.quorum, entry)
            # A node that only the controller can reach stays connected, but could not take part in an election.
            if entry.kind == "note" and '"about":"node_lost"' in entry.body:
                self._ineligible[entry.value()["node"]] = float("inf"), "cannot reach the other nodes"
            elif entry.kind == "note" and '"about":"node"' in entry.body:
                self._ineligible.pop(entry.value()["node"], None)

    async def wait_for_commit(self) -> None:
        """Wait until all written entries are committed, so that any later controller has them. Raises
        `SupersededError`.
        """
        length = self._ledger.tip[0]
        await self._wait_until(lambda: self.quorum.settled(length), length)

    async def wait_for_contact(self) -> None:
        """Wait until a majority answers, before acting on entries that cannot be written. Raises `SupersededError`.

        A controller that is cut off from the network loses its file server too, and must not decide alone.
        """
        length = self._ledger.tip[0]
        await self._wait_until(lambda: self.quorum.is_in_contact(self._responsive(), length), length + 1)

    def _responsive(self) -> list[str]:
        return [name for name in self.quorum.followers if self._connected(name) and not self._is_silent(name)]

    def _is_silent(self, name: str) -> bool:
        link = self._links[name]
        return clock.running_s() - link.last_seen_s > max(
            UNRESPONSIVE_S, MISSED_HEARTBEATS * link.heartbeat_s
        )

    async def _wait_until(self, may_act: Callable[[], bool], length: int) -> None:
        if not self.quorum.followers or self._released.is_set():
            return
        began_s = clock.running_s()
        warned = False
        async with self._changed:
            self._changed.notify_all()
            while not (may_act() or self._released.is_set()):
                if self.quorum.superseded:
                    self.has_stepped_down = True
                    raise SupersededError("a controller on another node has taken over")
                await self._change_within(RETRY_S)
                waited_s = clock.running_s() - began_s
                if waited_s > LOG_AFTER_S and not warned:
                    warned = True
                    self._log_line(f"cannot commit decisions until {self._missing(length)} responds", "error")
                if waited_s > COMMIT_TIMEOUT_S:
                    self.has_stepped_down = True
                    raise SupersededError(
                        f"this controller could not reach its followers for {COMMIT_TIMEOUT_S:.0f} s"
                    )

    async def _change_within(self, limit_s: float) -> None:
        """Wait up to `limit_s` for a write or a reply. The caller must hold `_changed`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limit_s):
                await self._changed.wait()

    def _missing(self, length: int) -> str:
        held = self.quorum.held
        return join_with_or([item for item in self.quorum.followers if held.get(item, -1) < length])

    def supersede(self, url: str) -> None:
        """Make this controller exit because another one now leads the job."""
        self.quorum.superseded = True
        self._note({"text": f"the job's controller is now at {url}"})

    def release(self) -> None:
        """Stop waiting for commits: the job is ending and needs no failover."""
        self._released.set()

    # ---- membership -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Replicate the ledger and maintain the set of followers until cancelled."""
        if self._succession is None:
            return
        began_s, quorum = clock.running_s(), self.quorum
        initial_length = self._ledger.tip[0]
        # A new leader may change membership only after it has committed an entry of its own.
        if initial_length:
            self._note({"about": "controller", "seat": quorum.seat, "term": quorum.term})
        try:
            while not self._released.is_set():
                for follower in self.quorum.followers:
                    self._up_to_date_s.setdefault(
                        follower, float("-inf") if follower == FIRST_VOTER else began_s
                    )
                    self._start_replication(follower)
                length = self._ledger.tip[0]
                if self._rank_nodes and length > initial_length and quorum.settled(length):
                    await self._update_membership()
                await asyncio.sleep(POLL_S)
        finally:
            for task in self._tasks.values():
                task.cancel()
            await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    async def _update_membership(self) -> None:
        now_s, quorum = clock.running_s(), self.quorum
        gone = {
            item
            for item in quorum.followers
            if now_s - self._up_to_date_s.get(item, now_s) > FOLLOWER_TIMEOUT_S
        }
        connected = [name for name in self._nodes if self._connected(name) and name not in gone]
        eligible = [name for name in connected if self._ineligible.get(name, (now_s,))[0] <= now_s]
        voters = quorum.next_voters(self._choose_followers(eligible), connected, gone)
        if voters is None:
            if all(follower in connected for follower in quorum.followers):
                self._log_availability(eligible)
            return
        for newcomer in {*voters} - {*self.quorum.seats}:
            # Catch the node up first. A voter with an empty ledger would delay commits.
            self._start_replication(newcomer)
            if self.quorum.held.get(newcomer, -1) < self._ledger.tip[0]:
                return
            self._up_to_date_s[newcomer] = now_s
        addresses = {voter: self._nodes[voter].peer if voter in self._nodes else "" for voter in voters}
        about = {"about": "deputies", "seat": quorum.seat, "term": quorum.term}
        self._note({**about, "seats": addresses, "were": list(quorum.seats)})

    def _choose_followers(self, eligible: Sequence[str]) -> list[str]:
        """Choose followers, preferring the current ones and then nodes in distinct failure domains."""
        places = {self._nodes[name].place: name for name in reversed(eligible)}
        current = [name for name in self.quorum.followers if name in eligible]
        ranked = list(dict.fromkeys([*current, *places.values(), *eligible]))
        with_ranks = [name for name in ranked if name in self._rank_nodes]
        return choose_followers(with_ranks, [name for name in ranked if name not in self._rank_nodes])

    def _log_availability(self, eligible: Sequence[str]) -> None:
        """Log whether failover is available, if that has changed."""
        followers, logged = self.quorum.followers, self._logged
        before = self._inherited if logged is None else logged
        self._logged = followers
        nodes = min(len(self._nodes) + len(self._local_nodes), 3)
        if len(followers) > 1 and followers != logged:
            self._log_line(
                f"if this controller fails, {join_with_or(followers)} will take over the job", "info"
            )
        elif len(followers) < 2 <= len(before):
            self._log_line(
                "failover is no longer available: no other node can take over if this controller fails, because "
                f"{self._unavailable_reason(eligible)}",
                "warning",
            )
        elif len(followers) < 2 and self._explained_nodes < nodes:
            level = "warning" if len(self._nodes) > 1 else "info"
            self._log_line(f"no controller failover, because {self._unavailable_reason(eligible)}", level)
        self._explained_nodes = max(self._explained_nodes, nodes)

    def _unavailable_reason(self, eligible: Sequence[str]) -> str:
        if len(eligible) > 1:
            return "no rank runs on a machine that could take over"
        reasons = [
            f"{name} {self._ineligible[name][1] if name in self._ineligible and self._connected(name) else 'is unreachable'}"
            for name in self._nodes
            if name not in eligible
        ]
        reasons += [f"{name} is on the controller's machine" for name in sorted(self._local_nodes)]
        if len(reasons) > MAX_REASONS:
            reasons[MAX_REASONS:] = [f"{len(reasons) - MAX_REASONS} more"]
        details = f" ({'; '.join(reasons)})" if reasons else ""
        fix = "; a spare node would count too" if len(self._nodes) < 2 else ""
        return (
            f"that needs two machines besides the controller's, and the job has {len(eligible)}{details}{fix}"
        )

    def _connected(self, name: str) -> bool:
        return name in self._links and self._links[name].connected

    # ---- replication ------------------------------------------------------------------------------

    def _start_replication(self, name: str) -> None:
        if name in self._nodes and (name not in self._tasks or self._tasks[name].done()):
            self._tasks[name] = asyncio.create_task(self._try_to_replicate(name), name=f"ledger-to-{name}")

    async def _try_to_replicate(self, name: str) -> None:
        try:
            await self._replicate(name)
        except (KeepstepError, OSError) as error:  # `run` starts another attempt
            self._ineligible[name] = clock.running_s() + NO_REPLY_RETRY_S, f"was not sent the ledger: {error}"

    async def _replicate(self, name: str) -> None:
        """Keep one follower's ledger up to date while its agent is connected."""
        assert self._succession is not None
        after, quorum = self._ledger.tip[0], self.quorum
        kit: Mapping[str, Any] | None = self._succession.kit
        self._ledger_id = self._ledger_id or (await self._entries_after(1))[1]
        knows_voters = False
        while self._connected(name) and not quorum.superseded:
            if name in self._rejoined:
                self._rejoined.remove(name)
                knows_voters, kit = False, self._succession.kit
            if knows_voters and quorum.held.get(name, -1) >= self._ledger.tip[0]:
                self._up_to_date_s[name] = clock.running_s()
                async with self._changed:
                    await self._change_within(POLL_S)
                continue
            if self._is_silent(name):
                # Unacknowledged data would be queued ahead of the message that tells the node it was
                # replaced.
                await asyncio.sleep(RETRY_S)
                continue
            entries, before = await self._entries_after(after)
            request = self._build_request(after, before, entries)
            about = {
                "order": as_json(request),
                "entries": [list(row_of(entry)) for entry in entries],
                "kit": kit,
                "after_s": self._succession.after_s,
                "addresses": self.addresses(),
            }
            answer = (await self._ask((name,), "keep_ledger", about, ANSWER_TIMEOUT_S))[0]
            reply = _parse_reply(answer)
            kit = None if answer.ok else self._succession.kit  # large and constant, so send it only once
            if reply is None:
                if name not in quorum.seats:
                    reason = f"did not accept the ledger: {answer.detail or 'no valid reply'}"
                    self._ineligible[name] = clock.running_s() + NO_REPLY_RETRY_S, reason
                    return
                await asyncio.sleep(RETRY_S)
                continue
            knows_voters = reply.ok and request.whole
            async with self._changed:
                quorum.answered(name, request, reply)
                self._changed.notify_all()
            if not reply.written:
                self._ineligible[name] = (
                    clock.running_s() + DISK_FULL_RETRY_S,
                    "cannot write to its run directory",
                )
                if name not in quorum.seats:
                    quorum.held.pop(name, None)  # it must catch up again before it becomes a voter
                    return
            after = reply.length if reply.ok or await self._is_prefix(reply) else 0

    def _build_request(self, after: int, before: str, entries: Sequence[LedgerEntry]) -> AppendEntries:
        return AppendEntries(
            ledger=self._ledger_id,
            term=self.quorum.term,
            seats=self.quorum.seats,
            after=after,
            before=before,
            hashes=tuple(entry.hash for entry in entries),
            whole=after + len(entries) >= self._ledger.tip[0],
        )

    def addresses(self) -> dict[str, str]:
        """Return the peer address of each follower."""
        return {voter: self._nodes[voter].peer for voter in self.quorum.followers if voter in self._nodes}

    async def _is_prefix(self, reply: AppendEntriesReply) -> bool:
        if not 0 < reply.length <= self._ledger.tip[0]:
            return False
        return (await self._entries_after(reply.length))[1] == reply.head

    async def _entries_after(self, after: int) -> tuple[list[LedgerEntry], str]:
        """Return a batch of the entries after sequence `after`, and the hash of the entry before them."""
        since = max(after, 1)
        if self._recent and self._recent[0].sequence <= since:
            found = [entry for entry in self._recent if entry.sequence >= since]
        else:
            found = await asyncio.to_thread(self._read, since - 1)
        before = found.pop(0).hash if after else ""
        sizes = accumulate(len(entry.body) for entry in found[:MAX_BATCH_ENTRIES])
        return found[: max(1, sum(size <= MAX_BATCH_BYTES for size in sizes))], before

    def _read(self, after: int) -> list[LedgerEntry]:
        # A reader also sees entries whose write is not finished, and may still fail.
        most = min(MAX_BATCH_ENTRIES + 1, self._ledger.tip[0] - after)
        with LedgerReader(self._ledger.path) as reader:
            return reader.entries(after, most=max(most, 0))


def join_with_or(names: Sequence[str]) -> str:
    """Format names as "a, b or c"."""
    return " or ".join(filter(None, (", ".join(names[:-1]), *names[-1:])))


def apply_membership_change(quorum: Quorum, entry: LedgerEntry) -> bool:
    """Apply a membership change entry and return True. Ignore other entries, and changes based on a stale
    membership.
    """
    # Avoid parsing other entries, which can be large.
    if entry.kind != "note" or '"about":"deputies"' not in entry.body:
        return False
    body = entry.value()
    if {*body["were"]} != {*quorum.seats}:
        return False
    quorum.set_voters(tuple(body["seats"]), entry.sequence)
    return True


def _parse_reply(answer: Answer) -> AppendEntriesReply | None:
    """Decode a follower's reply, or return None if it is missing or invalid."""
    with contextlib.suppress(WireError):
        if answer.ok and isinstance(found := decode(answer.data), AppendEntriesReply):
            return found
    return None
