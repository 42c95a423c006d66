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
stop_signal.defer(["SIGTERM"], lambda name: deferred.set() or True, 60)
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
assert not calls and stop_signal.script_handles("SIGTERM") and not stop_signal.recently_handled()
stop_signal.deliver("SIGTERM")
assert calls == ["late"] and stop_signal.recently_handled()

signal.signal(signal.SIGTERM, signal.SIG_DFL)
print("checked", flush=True)
signal.raise_signal(signal.SIGTERM)
"""


def test_handler_of_the_script_runs_once_after_the_delivery() -> None:
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, timeout=100)
    assert (done.returncode, done.stdout) == (-signal.SIGTERM, "checked\n"), done.stderr


OTHER_SIGNALS = """
import faulthandler, queue, signal, time
from keepstep.worker.process import stop_signal

calls, deferred = [], queue.Queue()
names = ["SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1"]
faulthandler.register(signal.SIGUSR2)
stop_signal.defer([*names, "SIGUSR2"], lambda name: deferred.put(name) or True, 60)
signal.raise_signal(signal.SIGUSR2)
for name in names * 2:
    signal.signal(signal.Signals[name], lambda number, _: calls.append(number))
    signal.raise_signal(signal.Signals[name])
    assert deferred.get(timeout=30) == name and not calls
    stop_signal.deliver(name)
    assert calls.pop() == signal.Signals[name] and stop_signal.recently_handled()

stop_signal.STOPPING_S = 0.5
time.sleep(0.5)
stop_signal.deliver("SIGUSR1")
signal.raise_signal(signal.SIGUSR1)
assert calls and not stop_signal.recently_handled(), "a regular signal must not prevent all saves"
"""


def test_other_signals_are_deferred_each_time_unless_native_code_handles_them() -> None:
    done = subprocess.run([sys.executable, "-c", OTHER_SIGNALS], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0 and "most recent call first" in done.stderr, done.stderr
