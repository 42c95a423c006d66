"""One worker with an undo log, without a job: `logged_worker.py CHECKPOINTS ATTEMPT RANK STEP CODE`.

The code calls `commit()` at the end of each step, and may end with `crash()`.
"""

import logging
import logging.handlers
import os
import shutil  # noqa: F401 - for the code
import sys
import time

from keepstep.transparent.journal import interception, undo_log
from keepstep.transparent.journal.operations import JournalWriter

CHECKPOINTS, ATTEMPT, RANK, STEP, CODE = sys.argv[1:]
interceptor = interception.install()
place = undo_log.JobPlace(os.getcwd(), CHECKPOINTS)
log = interceptor.undo_log = undo_log.UndoLog(place, ATTEMPT, rank=int(RANK), worker=os.getpid(), warn=print)
log.step = int(STEP)


def begin_segment():
    writer = JournalWriter(lambda pages, durable: None, "")
    interceptor.begin_segment(lambda: writer)


def commit():
    interceptor.end_segment()
    log.step += 1
    begin_segment()


def write(name, text, mode="a"):
    with open(name, mode) as file:
        file.write(text)


def logger(name, **options):
    found = logging.Logger(name)
    found.addHandler(logging.handlers.RotatingFileHandler(name, **options))
    return found


def lose_log():
    """Write what is queued, and nothing that follows."""
    log.note = lambda *_: None
    log.close()


def crash():
    lose_log()
    os._exit(0)


def wait_for(condition):
    deadline_s = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.01)


begin_segment()
exec(CODE)
interceptor.end_segment()
log.close()
