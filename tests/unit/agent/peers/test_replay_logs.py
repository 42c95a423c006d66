"""A replay log that includes the first steps takes precedence over one that does not."""

from __future__ import annotations

from keepstep.agent.peers.replay_logs import ReplayLogs
from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.wire.messages import WHOLE, PeerFetch, PeerReplayLog


def test_setup_only_log_is_replaced_by_one_with_the_first_steps() -> None:
    """A local spare began warming up before the rank took its first steps, and now waits for them."""
    replay_logs = ReplayLogs("a", "token", AnnouncedMembership())
    replay_logs.adopt(0, b"setup", whole=False)
    asked = PeerFetch(what="journal", rank=0, lineage=WHOLE)
    assert replay_logs.get(0) == b"setup"
    assert replay_logs.get(0, whole=True) is None and replay_logs.answer(asked).data is None
    replay_logs.take(PeerReplayLog(rank=0, fresh_since=0, data=b"setup and steps", whole=True))
    assert replay_logs.get(0, whole=True) == replay_logs.answer(asked).data == b"setup and steps"
    replay_logs.take(PeerReplayLog(rank=0, fresh_since=0, data=b"setup", whole=False))
    assert replay_logs.get(0) == b"setup and steps"


def test_backup_replaces_an_own_log_from_before_a_full_restart() -> None:
    replay_logs = ReplayLogs("a", "token", AnnouncedMembership())
    replay_logs.keep(0, b"first run", whole=True)
    replay_logs.take(PeerReplayLog(rank=0, fresh_since=4, data=b"second run", whole=True))
    assert (
        replay_logs.answer(PeerFetch(what="journal", rank=0, fresh_since=4, lineage="")).data == b"second run"
    )
