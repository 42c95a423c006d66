"""A forked child inherits the rank's exit hooks, but its end is not the rank's."""

from __future__ import annotations

import os
import sys
from unittest.mock import MagicMock, Mock

from keepstep.worker.session import shutdown


def test_childs_exception_and_exit_leave_the_session_alone(monkeypatch):
    for name in ("atexit", "script_runner", "_register_stacks", "_trace_crashes", "install_status_writer"):
        monkeypatch.setattr(shutdown, name, Mock())
    print_exception = Mock()
    monkeypatch.setattr(sys, "excepthook", print_exception)
    session = MagicMock()
    with monkeypatch.context() as in_parent:
        in_parent.setattr(os, "getpid", os.getppid)
        shutdown.ExitHooks(session, Mock())
    session.reset_mock()
    sys.excepthook(ValueError, ValueError(), None)
    [on_exit] = shutdown.atexit.register.call_args.args
    on_exit()
    assert print_exception.called and not session.mock_calls
