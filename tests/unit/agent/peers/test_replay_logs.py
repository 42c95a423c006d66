"""Journals on one node: the one with the first steps wins, wherever the other came from."""

from __future__ import annotations

from keepstep.agent.peers.replay_logs import Journals
from keepstep.agent.workers.membership import Announcements
from keepstep.wire.messages import WHOLE, PeerFetch, PeerReplayLog


def test_a_rank_that_is_only_rehearsed_here_may_have_its_whole_journal_later() -> None:
    """A spare on this node began before that rank had made its first steps, and waits for them."""
    journals = Journals("a", "token", Announcements())
    journals.adopt(0, b"setup", whole=False)
    asked = PeerFetch(what="journal", rank=0, lineage=WHOLE)
    assert journals.get(0) == b"setup"
    assert journals.get(0, whole=True) is None and journals.answer(asked).data is None
    journals.take(PeerReplayLog(rank=0, fresh_since=0, data=b"setup and steps", whole=True))
    assert journals.get(0, whole=True) == journals.answer(asked).data == b"setup and steps"
    journals.take(PeerReplayLog(rank=0, fresh_since=0, data=b"setup", whole=False))
    assert journals.get(0) == b"setup and steps"
