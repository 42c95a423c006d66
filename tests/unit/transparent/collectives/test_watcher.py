"""The watcher ends a rank's waits only when no peer can complete them."""

from datetime import timedelta
from unittest.mock import Mock

import pytest

from keepstep.exit_codes import EXIT_PEER_LOST
from keepstep.transparent.collectives.connections.timeouts import Wait
from keepstep.transparent.collectives.groups import GroupTable
from keepstep.transparent.collectives.watcher import WaitWatcher


def poll_once(session, issuer):
    watcher = WaitWatcher(session, issuer)
    watcher._closed = Mock(wait=Mock(side_effect=[False, True]))
    watcher._check_waits = Mock()
    watcher.on_poll = Mock()
    watcher._watch()
    watcher._check_waits.assert_called_once()
    watcher.on_poll.assert_called_once()


@pytest.mark.parametrize(("released", "aborted"), [(False, False), (False, True), (True, False)])
def test_collective_stays_pending_while_a_peer_or_a_recovery_can_complete_it(released, aborted):
    session = Mock(released=released, groups=Mock(aborted=aborted))
    issuer = Mock()
    poll_once(session, issuer)
    issuer.log.fail_pending.assert_not_called()
    session.terminate.assert_not_called()


def test_logged_collective_fails_after_the_peers_have_exited():
    session = Mock(released=True, groups=Mock(aborted=True))
    issuer = Mock(direct=Mock(any_running=False))
    poll_once(session, issuer)
    issuer.log.fail_pending.assert_called_once()
    session.terminate.assert_not_called()


def test_rank_in_a_direct_collective_exits_after_its_peers():
    session = Mock(released=True, groups=Mock(aborted=True))
    poll_once(session, Mock(direct=Mock(any_running=True)))
    assert session.terminate.call_args.kwargs == {"status": EXIT_PEER_LOST}


@pytest.mark.parametrize(
    ("has_pending", "has_direct", "is_failure"),
    [(False, False, False), (True, False, True), (False, True, True)],
)
def test_peers_exit_after_the_last_barrier_fails_only_a_rank_that_waits(has_pending, has_direct, is_failure):
    issuer = Mock(log=Mock(pending=has_pending, in_setup=False), direct=Mock(poll=lambda link: has_direct))
    watcher = WaitWatcher(Mock(), issuer)
    watcher.note_final_barrier()
    link = Mock()
    watcher._on_hangup(link, "node-1")
    assert link.fail.called == is_failure


def test_timeout_of_a_group_that_a_commit_has_just_removed_is_ignored():
    table = GroupTable()
    table.create([0, 1], None, timedelta(seconds=5))
    group = table.create([0, 1], None, timedelta(seconds=5))
    table.destroy(group.key)
    table.commit()
    session = Mock()
    issuer = Mock(table=table)
    WaitWatcher(session, issuer)._on_timeout(Mock(), Wait(group.key, "allreduce", 5.0))
    issuer.give_up_group.assert_not_called()
    session.terminate.assert_not_called()
