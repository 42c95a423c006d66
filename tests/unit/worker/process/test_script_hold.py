"""A held script makes no further call, whichever native call its threads were in."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from keepstep.worker.process import script_hold

# The module runs without torch, whose import would take most of the time.
PROGRAM = """
import os, runpy, signal, sys, threading, time, types

sys.modules["keepstep.worker.process.uncompiled"] = types.SimpleNamespace(never_compile=id)
hold_script = runpy.run_path(sys.argv[1])["hold_script"]
reading, writing = os.pipe()
waiting = []

def use_result():
    waiting.append(threading.get_ident())
    os.write(1, os.read(reading, 1))

def recover():
    while len(waiting) < 2:
        time.sleep(0.01)
    hold_script()
    os.write(writing, b"!!")
    while any(sys._current_frames()[ident].f_code.co_name != "wait" for ident in waiting):
        time.sleep(0.01)
    signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
    later = threading.Thread(target=lambda: os.write(1, b"held"), name="keepstep-later")
    later.start()
    later.join()
    os._exit(0)

signal.signal(signal.SIGUSR1, lambda *_: os.write(1, b"handler"))
threading.Thread(target=use_result).start()
threading.Thread(target=recover, name="keepstep-recovery", daemon=True).start()
use_result()
"""


def test_only_keepsteps_threads_continue(tmp_path: Path) -> None:
    command = [sys.executable, "-c", PROGRAM, script_hold.__file__]
    result = subprocess.run(command, capture_output=True, timeout=60, cwd=tmp_path, check=False)
    assert (result.stdout, result.stderr) == (b"held", b"")
