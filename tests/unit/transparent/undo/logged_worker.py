"""One worker with an undo log, without a job: `logged_worker.py CHECKPOINTS ATTEMPT RANK WORKER STEP CODE`.

The code calls `commit()` at the end of each step. Its spool stays beside `KEEPSTEP_PAGE`.
"""

import logging
import logging.handlers
import os
import queue  # noqa: F401 - for the code
import shutil  # noqa: F401
import sqlite3  # noqa: F401
import subprocess  # noqa: F401
import sys
import threading

from keepstep.checkpoint.undo_log import LoggedEffect, LogHeader
from keepstep.patching.patches import Patches
from keepstep.transparent.journal import interception
from keepstep.transparent.journal.operations import JournalWriter
from keepstep.transparent.sandbox.history import host_identity
from keepstep.transparent.undo.programs import ProgramRecorder
from keepstep.transparent.undo.tracker import tracker

CHECKPOINTS, ATTEMPT, RANK, WORKER, STEP, CODE = sys.argv[1:]
step = int(STEP)
header = LogHeader(host_identity(), os.getcwd(), CHECKPOINTS, ATTEMPT, int(RANK), int(WORKER), 0, step)
interceptor = interception.install()
if "sqlite3" in CODE:  # the import is slow
    from keepstep.transparent.integrations.sqlite import watch_connections

    watch_connections(Patches())
tracker.current_step = lambda: step
tracker.spool.begin(header)
tracker.begin(header)
ProgramRecorder(tracker, tracker.patches)


def begin_segment():
    writer = JournalWriter(lambda pages, durable: None, "")
    interceptor.begin_segment(lambda: writer)


def commit(*, saves=True):
    global step
    interceptor.end_segment()
    step += 1
    if saves:
        tracker.add(step, LoggedEffect.SAVED)
    begin_segment()


def write(name, text, mode="a"):
    with open(name, mode) as file:
        file.write(text)


def logger(name, **options):
    found = logging.Logger(name)
    found.addHandler(logging.handlers.RotatingFileHandler(name, **options))
    return found


def in_thread(function, *arguments):
    thread = threading.Thread(target=function, args=arguments)
    thread.start()
    thread.join()


def unseen(code):
    """Run code as another program would."""
    with tracker.suspended, interceptor.suspended:
        exec(code)


def lose_log():
    """Log nothing more, as if the node had taken the end of the log with it."""
    tracker.spool.add = lambda change: None


begin_segment()
exec(CODE)
interceptor.end_segment()
tracker.uninstall()
