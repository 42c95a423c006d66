"""Every agent can reconstruct the latest announcement from its previous one and the delta."""

from __future__ import annotations

from keepstep.controller.agents.broadcast import Announcer
from keepstep.controller.agents.connection import AgentLink
from keepstep.core.actions import Announce, AnnounceTo
from keepstep.core.types import Generation
from keepstep.wire.codec import decode
from keepstep.wire.deltas import apply_change
from keepstep.wire.messages import AnnounceChange


def with_peers(announce: Announce, **more: str) -> Announce:
    return Announce(generation=announce.generation, reason="", peers={**announce.peers, **more})


def test_agents_with_different_previous_announcements_converge() -> None:
    links = {name: AgentLink(name) for name in "abc"}
    for link in links.values():
        link.muted = False
    known: dict[str, Announce] = {}
    announcer = Announcer()

    def send(action: Announce | AnnounceTo) -> list[str]:
        recipients = []
        for link, data in announcer.bytes_for(links, action):
            message = decode(data)
            is_change = isinstance(message, AnnounceChange)
            known[link.node] = apply_change(known.get(link.node), message) if is_change else message
            recipients.append(link.node)
        return recipients

    first = Announce(generation=Generation(number=0, ranks=(0, 1)), reason="begin", peers={"a": "a:1"})
    assert send(first) == ["a", "b", "c"]
    assert send(AnnounceTo(node="b", announce=with_peers(first, b="b:1"))) == ["b"]
    assert send(AnnounceTo(node="nowhere", announce=first)) == []
    newest = with_peers(first, b="b:1", c="c:1")
    assert send(newest) == ["a", "b", "c"]
    assert {tuple(announce.peers) for announce in known.values()} == {("a", "b", "c")}
