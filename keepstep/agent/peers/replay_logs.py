"""Stores replay logs, the results of a rank's setup collectives, for the rank's replacement.

The logs of this node's ranks are copied to both of its backup nodes, and again whenever one of them changes.
Their content is opaque here. In transparent mode, it is the history of the setup's inputs.
"""

from __future__ import annotations

import asyncio
import json
import logging
import ssl
from dataclasses import dataclass
from pathlib import Path

from keepstep.agent.peers.client import CALL_FAILURES, call
from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.system import private_files
from keepstep.wire.messages import WHOLE, PeerFetch, PeerFetched, PeerReplayLog

BACKUP_TIMEOUT_S = 5.0
ATTEMPTS = 5
FIRST_BACKOFF_S = 0.2
MAX_LOGS = 65_536
_FILE = "journal-"

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _StoredLog:
    data: bytes
    fresh_since: int
    own: bool  # a worker of this node has stored or fetched it
    whole: bool = False


class ReplayLogs:
    """The replay logs on one node. `run` backs them up until cancelled."""

    def __init__(
        self, node: str, token: str, announcements: AnnouncedMembership, tls: ssl.SSLContext | None = None
    ) -> None:
        self._node = node
        self._token = token
        self._announcements = announcements
        self._tls = tls
        self._logs: dict[int, _StoredLog] = {}
        self._changed = (asyncio.Event(), asyncio.Event())  # one for each backup node
        self._folder: Path | None = None

    def persist_to(self, folder: Path) -> None:
        """Load the logs in `folder` and persist future ones there for the next agent."""
        for file in folder.glob(f"{_FILE}*"):
            head, _, data = file.read_bytes().partition(b"\n")
            self._logs[int(file.name.removeprefix(_FILE))] = _StoredLog(data, **json.loads(head))
        self._folder = folder
        self._trigger()

    def keep(self, rank: int, data: bytes, *, whole: bool = False) -> None:
        """Store a local worker's replay log, replacing the rank's previous one."""
        self._put(rank, _StoredLog(data, self._announcements.fresh_since, own=True, whole=whole))
        self._trigger()

    def adopt(self, rank: int, data: bytes, *, whole: bool) -> None:
        """Store the fetched log of a rank that a local worker is about to take over or warm up for."""
        self.keep(rank, data, whole=whole)

    def take(self, backup: PeerReplayLog) -> None:
        """Store a backup sent by another agent. It replaces any log from before the last full restart."""
        old = self._logs.get(backup.rank)
        if old is not None and old.fresh_since > backup.fresh_since:
            return
        own = old is not None and old.own and old.fresh_since == backup.fresh_since
        if old is not None and own and (old.whole or not backup.whole):
            return
        if old is not None or len(self._logs) < MAX_LOGS:
            self._put(backup.rank, _StoredLog(backup.data, backup.fresh_since, own=own, whole=backup.whole))

    def claim(self, rank: int, *, whole: bool) -> bytes | None:
        """Like `get`, for a local worker. A log that was only a backup is from now on backed up itself."""
        data = self.get(rank, whole=whole)
        if data is not None:
            self.adopt(rank, data, whole=self._logs[rank].whole)
        return data

    def get(self, rank: int, *, whole: bool = False) -> bytes | None:
        """Return a rank's log since the last full restart. With `whole`, it must include the first steps."""
        stored = self._logs.get(rank)
        if (
            stored is None
            or stored.fresh_since < self._announcements.fresh_since
            or (whole and not stored.whole)
        ):
            return None
        return stored.data

    def answer(self, fetch: PeerFetch) -> PeerFetched:
        """Reply to another agent's request."""
        stored = self._logs.get(fetch.rank)
        if (
            stored is None
            or stored.fresh_since < fetch.fresh_since
            or (fetch.lineage == WHOLE and not stored.whole)
        ):
            return PeerFetched(data=None)
        return PeerFetched(data=stored.data)

    def announced(self) -> None:
        """Trigger a backup, because a backup node may have changed."""
        self._trigger()

    def _put(self, rank: int, stored: _StoredLog) -> None:
        if self._logs.get(rank) == stored:
            return
        self._logs[rank] = stored
        if self._folder is None:
            return
        temporary = self._folder / f".{_FILE}{rank}"
        head = json.dumps(
            {"fresh_since": stored.fresh_since, "own": stored.own, "whole": stored.whole}
        ).encode()
        try:
            with open(temporary, "wb", opener=private_files.secret_opener) as file:
                file.write(head + b"\n" + stored.data)
            temporary.rename(self._folder / f"{_FILE}{rank}")
        except OSError as error:
            log.error(
                "cannot persist the replay log of rank %s, so it will be lost if this agent restarts: %s",
                rank,
                error,
            )

    def _trigger(self) -> None:
        for changed in self._changed:
            changed.set()

    async def run(self) -> None:
        """Send missing logs to the backup nodes after every change. Neither node delays the other."""
        await asyncio.gather(*map(self._serve_backup_node, range(len(self._changed))))

    async def _serve_backup_node(self, position: int) -> None:
        changed = self._changed[position]
        sent: dict[int, tuple[str, int]] = {}  # rank -> (backup address, hash of the log)
        while True:
            await changed.wait()
            changed.clear()
            backoff_s = FIRST_BACKOFF_S
            for _ in range(ATTEMPTS):
                if await self._back_up(position, sent) or changed.is_set():
                    break
                await asyncio.sleep(backoff_s)
                backoff_s *= 2

    async def _back_up(self, position: int, sent: dict[int, tuple[str, int]]) -> bool:
        """Send the logs that one backup node lacks, and return whether it now has all of them."""
        newest = self._announcements.newest
        backups = [] if newest is None else list(newest.backups_of(self._node).items())
        if position >= len(backups):
            return True
        backup_node, peer = backups[position]
        for rank, stored in list(self._logs.items()):
            version = (peer, hash((stored.data, stored.fresh_since, stored.whole)))
            if not stored.own or sent.get(rank) == version:
                continue
            # In time, an idle spare fetches the log of every rank. Those are backed up by their own nodes.
            if (hosts := self._announcements.locations.hosts_of([rank])) and self._node not in hosts:
                continue
            message = PeerReplayLog(
                rank=rank, fresh_since=stored.fresh_since, data=stored.data, whole=stored.whole
            )
            try:
                await call(
                    peer,
                    message,
                    token=self._token,
                    node=self._node,
                    timeout_s=BACKUP_TIMEOUT_S,
                    tls=self._tls,
                )
            except CALL_FAILURES as error:
                log.debug("cannot send the replay log of rank %s to %s: %s", rank, backup_node, error)
                return False
            sent[rank] = version
        return True
