"""A replacement waits for the node that has its mirror, and not for the one that will get the next."""

from __future__ import annotations

from unittest import mock

from keepstep.core.actions import Announce
from keepstep.core.types import Generation
from keepstep.worker.process.connections.peer_client import PeerDirectory
from keepstep.worker.session.recovery import mirror_lookup


def test_lookup_outlasts_an_outage_of_the_former_node(monkeypatch) -> None:
    monkeypatch.setattr(mirror_lookup, "timeout_s", lambda *_: 60.0)
    session = mock.MagicMock(rank=0, directory=PeerDirectory(mock.Mock(node="new")))
    generation = Generation(number=1, ranks=(1,))
    session.directory.note(
        Announce(generation=generation, reason="", mirrors={0: "new"}, former_mirrors={0: "old"})
    )
    outage = [True] * 3
    session.copying.wait.return_value = False
    session.mirrors.is_unreachable = lambda node, rank: node == "old" and outage and outage.pop()
    session.mirrors.lookup = lambda *_, **__: [] if outage else [mock.Mock(node="old")]
    mirror_lookup.MirrorLookup(session, usable=lambda _: ["step 5"]).before_vote()
    assert session.machine.mirrored == ("step 5",)
