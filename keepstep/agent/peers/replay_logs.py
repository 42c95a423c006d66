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
from keepstep.agent.workers.membership import Announcements
from keepstep.wire.messages import WHOLE, PeerFetch, PeerFetched, PeerReplayLog

HAND_OVER_TIMEOUT_S = 5.0
ATTEMPTS = 5
FIRST_BACKOFF_S = 0.2
MAX_JOURNALS = 65_536
_FILE = "journal-"

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Kept:
    data: bytes
    fresh_since: int
    own: bool  # the rank runs or ran on this node, so the log must be backed up
    whole: bool = False


class Journals:
    """The replay logs on one node. `run` backs them up until cancelled."""

    def __init__(
        self, node: str, token: str, announcements: Announcements, tls: ssl.SSLContext | None = None
    ) -> None:
        self._node = node
        self._token = token
        self._announcements = announcements
        self._tls = tls
        self._kept: dict[int, _Kept] = {}
        self._handed: dict[int, tuple[str, int]] = {}  # rank -> (backup address, hash of the log sent)
        self._changed = asyncio.Event()
        self._folder: Path | None = None

    def keep_in(self, folder: Path) -> None:
        """Load the logs in `folder` and persist future ones there for the next agent."""
        for file in folder.glob(f"{_FILE}*"):
            head, _, data = file.read_bytes().partition(b"\n")
            self._kept[int(file.name.removeprefix(_FILE))] = _Kept(data, **json.loads(head))
        self._folder = folder
        self._changed.set()

    def keep(self, rank: int, data: bytes, *, whole: bool = False) -> None:
        """Store a local worker's replay log, replacing the rank's previous one."""
        self._put(rank, _Kept(data, self._announcements.fresh_since, own=True, whole=whole))
        self._changed.set()

    def adopt(self, rank: int, data: bytes, *, whole: bool) -> None:
        """Store the fetched log of a rank that a local worker is about to take over or warm up for."""
        self.keep(rank, data, whole=whole)

    def take(self, handed: PeerReplayLog) -> None:
        """Store a backup sent by another agent."""
        old = self._kept.get(handed.rank)
        if old is not None and (
            old.fresh_since > handed.fresh_since or (old.own and (old.whole or not handed.whole))
        ):
            return
        if old is not None or len(self._kept) < MAX_JOURNALS:
            own = old is not None and old.own
            self._put(handed.rank, _Kept(handed.data, handed.fresh_since, own=own, whole=handed.whole))

    def get(self, rank: int, *, whole: bool = False) -> bytes | None:
        """Return a rank's log since the last full restart. With `whole`, it must include the first steps."""
        kept = self._kept.get(rank)
        if kept is None or kept.fresh_since < self._announcements.fresh_since or (whole and not kept.whole):
            return None
        return kept.data

    def answer(self, fetch: PeerFetch) -> PeerFetched:
        """Reply to another agent's request."""
        kept = self._kept.get(fetch.rank)
        if (
            kept is None
            or kept.fresh_since < fetch.fresh_since
            or (fetch.lineage == WHOLE and not kept.whole)
        ):
            return PeerFetched(data=None)
        return PeerFetched(data=kept.data)

    def announced(self) -> None:
        """Trigger a backup, because the backup node may have changed."""
        self._changed.set()

    def _put(self, rank: int, kept: _Kept) -> None:
        if self._kept.get(rank) == kept:
            return
        self._kept[rank] = kept
        if self._folder is None:
            return
        draft = self._folder / f".{_FILE}{rank}"
        head = json.dumps({"fresh_since": kept.fresh_since, "own": kept.own, "whole": kept.whole}).encode()
        try:
            with open(draft, "wb", opener=_private) as file:
                file.write(head + b"\n" + kept.data)
            draft.rename(self._folder / f"{_FILE}{rank}")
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
                if await self._hand_over() or self._changed.is_set():
                    break
                await asyncio.sleep(backoff_s)
                backoff_s *= 2

    async def _hand_over(self) -> bool:
        """Send the logs that the backup node lacks, and return whether it now has all of them."""
        newest = self._announcements.newest
        keeper = "" if newest is None else newest.keepers.get(self._node, "")
        peer = "" if newest is None else newest.peers.get(keeper, "")
        if not peer or keeper == self._node:
            return True
        for rank, kept in list(self._kept.items()):
            given = (peer, hash((kept.data, kept.fresh_since, kept.whole)))
            if not kept.own or self._handed.get(rank) == given:
                continue
            message = PeerReplayLog(rank=rank, fresh_since=kept.fresh_since, data=kept.data, whole=kept.whole)
            try:
                await call(
                    peer,
                    message,
                    token=self._token,
                    node=self._node,
                    timeout_s=HAND_OVER_TIMEOUT_S,
                    tls=self._tls,
                )
            except CALL_FAILURES as error:
                log.debug("cannot send the replay log of rank %s to %s: %s", rank, keeper, error)
                return False
            self._handed[rank] = given
        return True


def _private(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_CLOEXEC, 0o600)
