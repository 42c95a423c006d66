"""Encodes announcements for thousands of agents: once per announcement, and as a delta where possible.

This module only produces the bytes. `AgentLink` queues and sends them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from keepstep.controller.agents.connection import AgentLink
from keepstep.core.actions import Announce, AnnounceTo
from keepstep.wire.codec import encode
from keepstep.wire.deltas import change_between


class Announcer:
    """Caches the latest encoded announcement, which every agent receives when it reconnects to a new
    controller.
    """

    def __init__(self) -> None:
        self._encoded: tuple[Announce, bytes] | None = None

    def bytes_for(
        self, links: Mapping[str, AgentLink], action: Announce | AnnounceTo
    ) -> Iterator[tuple[AgentLink, bytes]]:
        """Yield each recipient's link and payload. A link that has received an earlier announcement gets a
        delta.
        """
        announce, last_announce = (action, links) if isinstance(action, Announce) else (action.announce, {})
        if isinstance(action, AnnounceTo) and action.node in links:
            last_announce = {action.node: links[action.node]}
        # Keyed by id() of the link's last announcement. The value holds a reference so that the id is not
        # reused.
        changes: dict[int, tuple[Announce, bytes | None]] = {}
        for link in last_announce.values():
            if link.muted:
                continue
            known, link.last_announce = link.last_announce, announce
            data = None
            if known is not None:
                if id(known) not in changes:
                    change = change_between(known, announce)
                    changes[id(known)] = (known, None if change is None else encode(change))
                data = changes[id(known)][1]
            yield link, self._encode_full(announce) if data is None else data

    def _encode_full(self, announce: Announce) -> bytes:
        if self._encoded is None or self._encoded[0] is not announce:
            self._encoded = (announce, encode(announce))
        return self._encoded[1]
