"""Announcements on their way to thousands of agents: encoded once, and as a change where the rest is known.

It only chooses the bytes; whether a link takes them is the link's affair.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from keepstep.controller.agents.connection import AgentLink
from keepstep.core.actions import Announce, AnnounceTo
from keepstep.wire.codec import encode
from keepstep.wire.deltas import change_between


class Announcer:
    """Remembers the newest one's bytes: each agent that comes back to a new controller is told the same."""

    def __init__(self) -> None:
        self._encoded: tuple[Announce, bytes] | None = None

    def bytes_for(
        self, links: Mapping[str, AgentLink], action: Announce | AnnounceTo
    ) -> Iterator[tuple[AgentLink, bytes]]:
        """What each link (by node) is to be sent; one that was told of a generation before gets what changed."""
        announce, told = (action, links) if isinstance(action, Announce) else (action.announce, {})
        if isinstance(action, AnnounceTo) and action.node in links:
            told = {action.node: links[action.node]}
        # By what a link knows; kept here as well, so that no other announcement gets its identity meanwhile.
        changes: dict[int, tuple[Announce, bytes | None]] = {}
        for link in told.values():
            if link.muted:
                continue
            known, link.told = link.told, announce
            data = None
            if known is not None:
                if id(known) not in changes:
                    change = change_between(known, announce)
                    changes[id(known)] = (known, None if change is None else encode(change))
                data = changes[id(known)][1]
            yield link, self._whole(announce) if data is None else data

    def _whole(self, announce: Announce) -> bytes:
        if self._encoded is None or self._encoded[0] is not announce:
            self._encoded = (announce, encode(announce))
        return self._encoded[1]
