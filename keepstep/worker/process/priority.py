"""CPU scheduling for migration targets and for gloo's threads.

A target that is preparing must not take CPU time from the training ranks. It lowers its priority if it has
the privilege to raise it again, and otherwise pins itself to one core. New threads and processes inherit
either setting, so they are restored too. With autogroup (sched(7)), a priority only counts within a session.
Every worker has its own session, whose nice value any user may change and restore.

gloo's threads run under SCHED_BATCH, so they get the same CPU share but do not preempt others on wakeup. They
wake each other many times per collective. If all cores are busy, a step is faster when the waking thread can
finish first. If a core is idle, the woken thread runs there anyway.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from keepstep.wire.memory.background import NICE, ThreadSetting, can_raise_priority, change_threads

NICE_INCREMENT = 5  # a third of a training rank's weight: the target must still get ready on few cores
AUTOGROUP = Path("/proc/self/autogroup")
# Unprivileged autogroup writes are limited to ten per second, system-wide.
RETRY_FOR_S, PAUSE_S = 10.0, 0.05


class _Setting(NamedTuple):
    """A per-thread scheduling setting, with its original and lowered values."""

    access: ThreadSetting
    before: Any
    lowered: Any


_setting: _Setting | None = None
_session_nice = 0  # the desired nice value of the session


def deprioritize() -> None:
    """Lower the CPU priority of this process and its children."""
    global _setting
    if _setting is None:
        _setting = _lower_priority() if can_raise_priority() else _one_core()
        change_threads(os.getpid(), _setting.access, [_setting.before], _setting.lowered)
        _set_session_nice(NICE_INCREMENT)


def restore_priority() -> None:
    """Undo `deprioritize`, including for threads and processes started since."""
    global _setting
    setting, _setting = _setting, None
    if setting is not None:
        change_threads(os.getpid(), setting.access, [setting.lowered], setting.before)
        _set_session_nice(0)


def _set_session_nice(nice: int) -> None:
    """Set the session's nice value. If the kernel rate-limits the write, retry in the background."""
    global _session_nice
    if os.getsid(0) == os.getpid():  # otherwise the session is shared with other processes
        _session_nice = nice
        if not _try_write(nice):
            threading.Thread(target=_retry_write, args=(nice,), name="keepstep-niceness", daemon=True).start()


def _try_write(nice: int) -> bool:
    try:
        AUTOGROUP.write_text(str(nice))
    except BlockingIOError:
        return False
    except OSError:
        pass  # no autogroup support
    return True


def _retry_write(nice: int) -> None:
    until_s = time.monotonic() + RETRY_FOR_S
    while _session_nice == nice and time.monotonic() < until_s:
        time.sleep(PAUSE_S)
        if _try_write(nice):
            return


def _lower_priority() -> _Setting:
    before = os.getpriority(os.PRIO_PROCESS, 0)
    return _Setting(NICE, before, min(before + NICE_INCREMENT, 19))


def _one_core() -> _Setting:
    cores = os.sched_getaffinity(0)
    return _Setting(ThreadSetting(os.sched_getaffinity, os.sched_setaffinity), cores, {max(cores)})


@contextlib.contextmanager
def batch_threads() -> Iterator[None]:
    """Make threads started in this block inherit SCHED_BATCH, unless the user has chosen a policy."""
    with contextlib.ExitStack() as restore:
        with contextlib.suppress(OSError):  # a sandbox may forbid it
            if os.sched_getscheduler(0) == os.SCHED_OTHER:
                os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
                restore.callback(os.sched_setscheduler, 0, os.SCHED_OTHER, os.sched_param(0))
        yield
