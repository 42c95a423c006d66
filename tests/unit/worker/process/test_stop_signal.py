"""SIGTERM reaches a script only after the last checkpoint, whether or not the script has a handler."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

SCRIPT = """
import os, signal, threading
from keepstep.worker.process import stop_signal

calls, deferred = [], threading.Event()
early = lambda *_: calls.append("early")
signal.signal(signal.SIGTERM, early)
stop_signal.defer(deferred.set)
assert signal.getsignal(signal.SIGTERM) is early
assert signal.signal(signal.SIGTERM, signal.SIG_DFL) is early and not stop_signal.script_handles("SIGTERM")
signal.raise_signal(signal.SIGTERM)
assert deferred.wait(30)

if (child := os.fork()) == 0:
    signal.raise_signal(signal.SIGTERM)
    os._exit(0)
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGTERM

assert signal.signal(signal.SIGTERM, lambda *_: calls.append("late")) is signal.SIG_DFL
signal.raise_signal(signal.SIGTERM)
assert not calls and stop_signal.script_handles("SIGTERM") and not stop_signal.script_was_signaled()
stop_signal.deliver()
assert calls == ["late"] and stop_signal.script_was_signaled()

signal.signal(signal.SIGTERM, signal.SIG_DFL)
print("checked", flush=True)
signal.raise_signal(signal.SIGTERM)
"""


def test_handler_of_the_script_runs_once_after_the_delivery() -> None:
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, timeout=100)
    assert (done.returncode, done.stdout) == (-signal.SIGTERM, "checked\n"), done.stderr
