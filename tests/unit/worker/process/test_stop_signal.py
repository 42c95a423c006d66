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


INTERRUPTED_APPEND = """
import logging, signal, sys, time
from keepstep.checkpoint.undo_log import LogHeader
from keepstep.transparent.journal import interception, outputs
from keepstep.transparent.journal.operations import JournalWriter
from keepstep.transparent.undo import open_files
from keepstep.transparent.undo.tracker import tracker
from keepstep.worker.process import stop_signal

path, case = sys.argv[1:]
signal.signal(signal.SIGTERM, lambda *_: sys.exit(3))
if case == "deferred":
    stop_signal.defer(["SIGTERM"], lambda name: True, 60)
    stop_signal.deliver("SIGTERM")
    stop_signal.uninterruptible = open_files.WRITING_CODE

def after_write(*_):
    outputs.output_tracker.note_append = lambda *_: None
    signal.raise_signal(signal.SIGTERM)
    print("noted")

outputs.output_tracker.note_append = after_write
logging.basicConfig(filename=path, format="%(message)s")
interception.install().begin_segment(lambda: JournalWriter(lambda *_: None, ""))
tracker.begin(LogHeader("", "", ""))
if case == "log":
    logging.error("row")
else:
    with open(path, "a") as rows:
        rows.write("row\\n")
time.sleep(60)
"""


@pytest.mark.parametrize("case", ["deferred", "file", "log"])
def test_handler_that_exits_within_an_append_repeats_no_row(tmp_path, case) -> None:
    command = [sys.executable, "-c", INTERRUPTED_APPEND, tmp_path / "rows.txt", case]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100)
    assert (done.returncode, (tmp_path / "rows.txt").read_text()) == (3, "row\n"), done.stderr
    assert ("noted" in done.stdout) == (case == "deferred")
