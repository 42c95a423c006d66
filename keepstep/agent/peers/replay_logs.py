"""Stores replay logs, the results of a rank's setup collectives, for the rank's replacement.

The logs of this node's ranks are copied to its backup node, and again whenever the backup node changes. Their
content is opaque here.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import ssl
from dataclasses import dataclass
from pathlib import Path

from keepstep.agent.peers.client import CALL_FAILURES, call
from keepstep.agent.workers.membership import Membership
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
    own: bool  # the rank runs or ran on this node, so the log must be backed up
    whole: bool = False


class ReplayLogs:
    """The replay logs on one node. `run` backs them up until cancelled."""

    def __init__(
        self, node: str, token: str, announcements: Membership, tls: ssl.SSLContext | None = None
    ) -> None:
        self._node = node
        self._token = token
        self._announcements = announcements
        self._tls = tls
        self._logs: dict[int, _StoredLog] = {}
        self._backed_up: dict[int, tuple[str, int]] = {}  # rank -> (backup address, hash of the log sent)
        self._changed = asyncio.Event()
        self._folder: Path | None = None

    def persist_to(self, folder: Path) -> None:
        """Load the logs in `folder` and persist future ones there for the next agent."""
        for file in folder.glob(f"{_FILE}*"):
            head, _, data = file.read_bytes().partition(b"\n")
            self._logs[int(file.name.removeprefix(_FILE))] = _StoredLog(data, **json.loads(head))
        self._folder = folder
        self._changed.set()

    def keep(self, rank: int, data: bytes, *, whole: bool = False) -> None:
        """Store a local worker's replay log, replacing the rank's previous one."""
        self._put(rank, _StoredLog(data, self._announcements.fresh_since, own=True, whole=whole))
        self._changed.set()

    def adopt(self, rank: int, data: bytes, *, whole: bool) -> None:
        """Store the fetched log of a rank that a local worker is about to take over or warm up for."""
        self.keep(rank, data, whole=whole)

    def take(self, backup: PeerReplayLog) -> None:
        """Store a backup sent by another agent."""
        old = self._logs.get(backup.rank)
        if old is not None and (
            old.fresh_since > backup.fresh_since or (old.own and (old.whole or not backup.whole))
        ):
            return
        if old is not None or len(self._logs) < MAX_LOGS:
            own = old is not None and old.own
            self._put(backup.rank, _StoredLog(backup.data, backup.fresh_since, own=own, whole=backup.whole))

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
        """Trigger a backup, because the backup node may have changed."""
        self._changed.set()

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
            with open(temporary, "wb", opener=_private) as file:
                file.write(head + b"\n" + stored.data)
            temporary.rename(self._folder / f"{_FILE}{rank}")
        except OSError as error:
            log.error(
                "cannot persist the replay log of rank %s, so it will be lost if this agent restarts: %s",
                rank,
                error,
            )

    async def run(self) -> None:
        """Send missing logs to the backup node after every change."""
        while True:
            await self._changed.wait()
            self._changed.clear()
            backoff_s = FIRST_BACKOFF_S
            for _ in range(ATTEMPTS):
                if await self._back_up() or self._changed.is_set():
                    break
                await asyncio.sleep(backoff_s)
                backoff_s *= 2

    async def _back_up(self) -> bool:
        """Send the logs that the backup node lacks, and return whether it now has all of them."""
        newest = self._announcements.newest
        backup_node = "" if newest is None else newest.keepers.get(self._node, "")
        peer = "" if newest is None else newest.peers.get(backup_node, "")
        if not peer or backup_node == self._node:
            return True
        for rank, stored in list(self._logs.items()):
            version = (peer, hash((stored.data, stored.fresh_since, stored.whole)))
            if not stored.own or self._backed_up.get(rank) == version:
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
            self._backed_up[rank] = version
        return True


def _private(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_CLOEXEC, 0o600)
