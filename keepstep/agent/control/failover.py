"""The controller's follower on this node, which replicates the ledger and votes in elections.

The election rules are in `keepstep.core.failover.election`. This module adds storage, networking and timers.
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
from functools import partial
from pathlib import Path
from typing import Any

from keepstep import clock
from keepstep.agent.config import AgentConfig
from keepstep.agent.peers.client import CALL_FAILURES, call
from keepstep.agent.peers.service import PeerService
from keepstep.agent.rpc import RpcHandlers
from keepstep.core.failover.election import Follower, FollowerState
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
from keepstep.system.event_loop import LoopFileThread
from keepstep.wire.codec import decode, encode, from_json

POLL_INTERVAL_S = 0.5
CALL_TIMEOUT_S = 2.0
STATE_WAIT_S = 3.0  # less than the controller waits for an answer
EXIT_WAIT_S = 5.0
ELECTION_JITTER_S = 1.0
ENTRIES_FILE, STATE, FAILOVER_STATE_FILE = "entries.jsonl", "state.json", "estate.json"
MOVED_FILE = "controller-moved.json"

log = logging.getLogger(__name__)


class RaftFollower:
    """Holds this node's ledger replica, its voting state and the controller's latest address.

    `outage_s()` returns how long the controller has been unreachable, or 0 while connected. `moved(url)` is
    called when the controller has a new address.
    """

    def __init__(
        self, config: AgentConfig, outage_s: Callable[[], float], moved: Callable[[str], None]
    ) -> None:
        self._config = config
        self._folder = config.run_dir / f"deputy-{config.node}"
        self._outage_s, self._moved = outage_s, moved
        self._voter = Follower(config.node)
        self._lines: list[str] = []  # one per ledger entry
        # The number of leading lines that make up the file, or None if the file must be rewritten.
        self._written: int | None = None
        self._thread = LoopFileThread("keepstep-replica")
        self._is_storing_lines = False
        self._write_error: OSError | None = None  # of the last write of entries
        self._stored_state: dict[str, Any] | None = None  # what the thread has last written
        # Held from a change of the voting state until it is persisted, so that no reply depends on it earlier.
        self._persisting = asyncio.Lock()
        # kit (failover state), addresses and after_s from the latest request
        self._settings: dict[str, Any] = {}
        self.latest_move: ControllerMoved | None = None

    def serve(self, rpc_handlers: RpcHandlers, peers: PeerService) -> None:
        """Register the handlers for requests from the controller and from other nodes."""
        rpc_handlers.add("keep_ledger", self.keep)
        peers.on_failover_message = self.answer

    # ---- ledger replica ----

    def _load_saved(self) -> None:
        """Load the state saved by this node's previous agent. The node is not a voter until it is added
        again.
        """
        saved_move = read_controller_move(self._config.run_dir)
        self.latest_move = self.latest_move or saved_move
        try:
            state = json.loads((self._folder / STATE).read_text())
            promise = FollowerState(**{**state["promise"], "seats": ()})
            lines = (self._folder / ENTRIES_FILE).read_text().splitlines(keepends=True)
            if lines and not lines[-1].endswith("\n"):
                lines.pop()  # the previous agent was killed during a write
            hashes = [json.loads(line)[-1] for line in lines]
        except FileNotFoundError:
            return
        except (OSError, ValueError, KeyError, TypeError, IndexError) as error:
            log.error("cannot read the ledger replica in %s: %s", self._folder, error)
            return
        self._voter, self._lines, self._written = Follower(self._config.node, promise, hashes), lines, None
        self._settings = dict(state["about"])

    async def keep(self, about: Mapping[str, Any]) -> bytes:
        """Handle the "keep_ledger" RPC. Raises OSError if a change of term or vote cannot be persisted.

        If the disk is full, entries are held in memory only, so that full disks on followers do not block
        every decision. This is safe because a restarted agent is not a voter, so no quorum relies on the
        entries that it lost.
        """
        if self._config.host_controller is None:
            raise WireError("this node cannot host a controller")
        request = from_json(about["order"])
        if not isinstance(request, AppendEntries) or len(request.hashes) != len(about["entries"]):
            raise WireError("malformed request to append ledger entries")
        async with self._persisting:
            return await self._keep(request, about)

    async def _keep(self, request: AppendEntries, about: Mapping[str, Any]) -> bytes:
        settings = {key: about[key] for key in ("kit", "addresses", "after_s")}
        if settings["kit"] is None:  # unchanged
            settings["kit"] = self._settings["kit"]
        promise = self._voter.promise
        previous = (promise.ledger, promise.term, promise.vote)
        reply = self._voter.keep(request)
        promise = self._voter.promise
        term_changed = previous != (promise.ledger, promise.term, promise.vote)
        self._apply(request, reply, [json.dumps(entry) + "\n" for entry in about["entries"]])
        try:
            self._settings = settings
            if term_changed or self._state() != self._stored_state:
                await self._write_state()
            term_changed = False
            await self._write_entries()
        except OSError as error:
            if term_changed:
                self._voter.discard_copy()  # the persisted state differs from what was accepted
                self._lines, self._written = [], None
                raise
            log.debug("the ledger replica is held in memory only: %s", error)
            reply = replace(reply, written=False)
        return encode(reply)

    def _apply(self, request: AppendEntries, reply: AppendEntriesReply, new: list[str]) -> None:
        """Update the in-memory lines to match the entries that the follower accepted."""
        if reply.ok:
            replaced = slice(request.after, request.after + len(new))
            if any(old != line for old, line in zip(self._lines[replaced], new, strict=False)):
                self._written = None
            self._lines[replaced] = new  # in place, because a large job's ledger may have a million lines
        del self._lines[len(self._voter.hashes) :]
        if self._written is not None and self._written > len(self._lines):
            self._written = None

    async def _write_entries(self) -> None:
        """Bring the file up to date, usually by appending a few lines. Raises OSError.

        Decisions wait for the reply. So while the storage is blocked, entries wait in memory, as with a full disk.
        """
        if self._is_storing_lines:
            return
        written = None if self._write_error else self._written  # a write may have failed partway
        self._written = len(self._lines)
        if written != self._written:
            self._is_storing_lines = True
            if not self._thread.run(
                partial(self._store_lines, self._lines[written:], is_whole=written is None)
            ):
                self._is_storing_lines = False
                self._written = None
            await self._thread.catch_up()
        if (error := self._write_error) is not None:
            raise error

    def _store_lines(self, lines: list[str], *, is_whole: bool) -> None:
        try:
            private_files.make_directory(self._folder)
            if is_whole:
                private_files.replace(self._folder / ENTRIES_FILE, "".join(lines))
            else:
                with open(self._folder / ENTRIES_FILE, "a", opener=private_files.opener) as file:
                    file.writelines(lines)
            self._write_error = None
        except OSError as error:
            self._write_error = error
        finally:
            self._is_storing_lines = False

    def _state(self) -> dict[str, Any]:
        return {"promise": asdict(self._voter.promise), "about": self._settings}

    async def _write_state(self) -> None:
        await self._thread.call(partial(self._store_state, self._state()), STATE_WAIT_S)

    def _store_state(self, state: dict[str, Any]) -> None:
        if state != self._stored_state:
            self._stored_state = None  # a rename on NFS may take effect although it fails
            private_files.make_directory(self._folder)
            private_files.replace(self._folder / STATE, json.dumps(state))
            self._stored_state = state

    async def _persist_vote(self, before: FollowerState) -> bool:
        """Persist a vote, or take it back and return False. One that is stored late only keeps this node from voting."""
        try:
            await self._write_state()
        except OSError as error:
            log.error("cannot persist a vote for the next controller: %s", error)
            self._voter.promise = replace(self._voter.promise, term=before.term, vote=before.vote)
            return False
        return True

    def resign(self, *, over: bool) -> None:
        """Stop voting. If `over`, the job has ended and the replica is deleted too."""
        self._voter.discard_copy()
        self._lines, self._written = [], None
        self._thread.run(partial(self._store_resignation, self._state(), over=over))

    def _store_resignation(self, state: dict[str, Any], *, over: bool) -> None:
        with contextlib.suppress(OSError):  # a restarted agent is no voter anyway
            if over:
                self._stored_state = None
                (self._config.run_dir / MOVED_FILE).unlink(missing_ok=True)
                shutil.rmtree(self._folder, ignore_errors=True)
            elif self._stored_state is not None:
                self._store_state(state)

    # ---- requests from other nodes ----

    def answer(self, message: Any) -> Any:
        """Return the reply to another agent's failover message, or a task for it. Raises WireError for other messages."""
        match message:
            case RequestVote():
                return asyncio.create_task(self._vote(message))
            case LeaderQuery():
                known = self.latest_move is not None and self.latest_move.job == message.job
                return self.latest_move if known else ControllerMoved(job=message.job, term=0, url="")
            case ControllerMoved():
                if self.latest_move is None or message.term > self.latest_move.term:
                    self.latest_move = message
                    self._moved(message.url)
                    self._thread.run(partial(self._store_move, message))
                return message
        raise WireError(f"{type(message).__name__} is not a valid request between agents")

    def _store_move(self, message: ControllerMoved) -> None:
        with contextlib.suppress(OSError):  # for the next agent on this node
            private_files.replace(self._config.run_dir / MOVED_FILE, encode(message).decode())

    async def _vote(self, ballot: RequestVote) -> RequestVoteReply:
        if self._persisting.locked():  # the candidate asks again, and no requests pile up
            return RequestVoteReply(given=False)
        async with self._persisting:
            alone = self._outage_s() >= float(self._settings.get("after_s", 0)) / 2 > 0
            before = replace(self._voter.promise)
            given = self._voter.grant_vote(ballot, alone=alone, now_s=clock.running_s())
            return RequestVoteReply(given=given and (ballot.trial or await self._persist_vote(before)))

    # ---- election ----

    async def run(self) -> None:
        """Start an election whenever the controller has been unreachable for too long. Runs until cancelled."""
        self._thread.start()
        try:
            async with self._persisting:
                await asyncio.to_thread(self._load_saved)
            await self._watch_controller()
        finally:
            await self._thread.finish(EXIT_WAIT_S)

    async def _watch_controller(self) -> None:
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            if not self._voter.is_voter or self._outage_s() < float(self._settings["after_s"]):
                continue
            await asyncio.sleep(random.uniform(0, ELECTION_JITTER_S))  # all followers time out together
            if self._voter.voted_recently(clock.running_s()) or not self._outage_s():
                continue
            try:
                if await self._run_ballot(trial=True) and await self._run_ballot(trial=False):
                    await self._become_leader()
            except OSError as error:
                log.error("this node cannot take over as controller: %s", error)
            await asyncio.sleep(random.uniform(0.5, 2.0))  # random backoff breaks ties between candidates

    async def _run_ballot(self, *, trial: bool) -> bool:
        async with self._persisting:
            seats = self._voter.promise.seats
            before = replace(self._voter.promise)
            ballot = self._voter.ballot(trial=trial)
            if not trial and not await self._persist_vote(before):
                return False
        others = [self._settings["addresses"].get(seat, "") for seat in seats if seat != self._config.node]
        requests = [asyncio.create_task(self._request_vote(peer, ballot)) for peer in others if peer]
        votes = 0
        try:
            # Waiting for an unreachable voter would give the others time to stand too, and split every vote.
            for answer in asyncio.as_completed(requests):
                votes += await answer
                if self._voter.has_won(ballot, seats, votes):
                    break
            return self._voter.has_won(ballot, seats, votes)
        finally:
            for request in requests:
                request.cancel()

    async def _request_vote(self, peer: str, ballot: RequestVote) -> bool:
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

    async def _become_leader(self) -> None:
        """Write the ledger and failover state for the new controller, then start it."""
        host, config, promise = self._config.host_controller, self._config, self._voter.promise
        assert host is not None
        state_dir = config.run_dir / f"controller-{promise.term}-{config.node}"
        failover_state = {
            "seat": config.node,
            "term": promise.term,
            "seats": promise.seats,
            "kit": self._settings["kit"],
            "advertise": config.control_address or config.advertise,
            "gone_since_s": time.monotonic() - self._outage_s(),  # another process reads it
        }
        files = {ENTRIES_FILE: "".join(self._lines), FAILOVER_STATE_FILE: json.dumps(failover_state)}
        await asyncio.to_thread(_write_files, state_dir, files)
        if self._voter.promise.term != failover_state["term"] or not self._voter.is_voter:
            await asyncio.to_thread(shutil.rmtree, state_dir, ignore_errors=True)
            return  # meanwhile, another node was elected or this one has left
        self.resign(over=False)
        await host(state_dir)


def read_controller_move(run_dir: Path) -> ControllerMoved | None:
    """Return the controller's address after a failover as saved in this run directory, or None."""
    try:
        found = decode((run_dir / MOVED_FILE).read_bytes())
    except (OSError, WireError):
        return None
    return found if isinstance(found, ControllerMoved) else None


def read_followers(run_dir: Path) -> tuple[str, list[str]]:
    """Return the job and the followers' addresses, as saved by an earlier follower in this run directory."""
    for path in sorted(run_dir.glob(f"deputy-*/{STATE}")):
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError, AttributeError):
            about = json.loads(path.read_text())["about"]
            return str(about["kit"]["spec"]["job"]), [str(peer) for peer in about["addresses"].values()]
    return "", []


def _write_files(folder: Path, files: Mapping[str, str]) -> None:
    private_files.make_directory(folder)
    for name, text in files.items():
        private_files.replace(folder / name, text, is_secret=True)  # the job's arguments and settings
