"""How the recovery thread ends: with the job, in a rollback, or on an error of its own."""

from unittest.mock import MagicMock, Mock

import pytest

from keepstep.core.worker.events import LoadCheckpoint
from keepstep.exit_codes import EXIT_PEER_LOST
from keepstep.transparent.takeover.recovery import RecoveryThread
from keepstep.worker.session.session import Released, Session


def session_after(*actions, holds_script=False):
    session = MagicMock(next_action=Mock(side_effect=actions))
    session.log_exception = lambda: Session.log_exception(session)
    thread = RecoveryThread(session, *(MagicMock() for _ in range(6)))
    thread.early_abort = Mock(holds_script=holds_script)
    thread._run()
    return session


@pytest.mark.parametrize(("holds_script", "statuses"), [(False, []), (True, [EXIT_PEER_LOST])])
def test_release_ends_the_process_only_if_its_script_cannot_continue(holds_script, statuses):
    session = session_after(Released(), holds_script=holds_script)
    assert [call.kwargs["status"] for call in session.terminate.call_args_list] == statuses


def test_internal_error_ends_the_process_with_a_traceback():
    session = session_after(KeyError("shard"))
    assert "KeyError: 'shard'" in session.log.call_args.args[0]
    assert session.terminate.call_args.kwargs == {"status": EXIT_PEER_LOST}


def test_gpu_is_checked_before_an_error_is_taken_for_an_internal_one():
    session = session_after(RuntimeError("CUDA error"))
    assert [call[0] for call in session.mock_calls][-3:] == ["check_device", "log", "terminate"]


def test_rank_waits_for_its_restart_in_a_rollback():
    session = session_after(LoadCheckpoint(recovery_plan=Mock(reason="no copy is left")), Released())
    session.log.assert_called_once_with("rollback: no copy is left")
    session.await_restart.assert_called_once()
