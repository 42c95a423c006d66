"""Keeps an early warm-up from harming the job, whose silent rank may still return. Must not import torch.

The sandbox contains a warm-up's files. Until a generation gives this worker the rank, it must also send no request to
a service, take no port, and leave enough host memory for the ranks. It exits instead. It cannot wait as an idle spare
does, because it has no connection to its agent between its first read of a rank variable and `init_process_group`.
"""

from __future__ import annotations

import _thread
import os
import threading
import time
from collections.abc import Callable

from keepstep.exit_codes import EXIT_WARM_UP_STOPPED
from keepstep.system.host_memory import read_host_memory
from keepstep.transparent.sandbox.network import guard
from keepstep.transparent.sandbox.originals import files
from keepstep.wire.memory.background import ThreadSetting, change_threads
from keepstep.worker.process.output import print_own

_POLL_S = 0.1
_FIRST_TO_BE_KILLED = b"1000"


def _read_oom_score(thread: int) -> bytes:
    with files.open(f"/proc/{thread}/oom_score_adj", "rb") as file:
        return bytes(file.read().strip())


def _write_oom_score(thread: int, value: bytes) -> None:
    with files.open(f"/proc/{thread}/oom_score_adj", "wb") as file:
        file.write(value)


_OOM_SCORE = ThreadSetting(_read_oom_score, _write_oom_score)
_lock = threading.Lock()
_is_running = False
_usual_oom_score: bytes | None = None


def begin(why_memory_is_short: Callable[[], str | None]) -> None:
    """Call when a spare learns the rank that it is to warm up for. The network guard must be installed."""
    global _is_running, _usual_oom_score
    _is_running = True
    try:
        _usual_oom_score = _read_oom_score(os.getpid())
    except OSError:
        _usual_oom_score = None
    else:
        change_threads(os.getpid(), _OOM_SCORE, [_usual_oom_score], _FIRST_TO_BE_KILLED)
    # The script must not find this thread among its own.
    _thread.start_new_thread(_watch_memory, (why_memory_is_short,))


def end() -> None:
    """Lift the restrictions, if there are any, because the job now depends on this worker. Any thread may call it."""
    global _is_running
    with _lock:
        if not _is_running:
            return
        _is_running = False
        guard.lift()
    if _usual_oom_score is not None:
        change_threads(os.getpid(), _OOM_SCORE, [_FIRST_TO_BE_KILLED], _usual_oom_score)


def stop(reason: str) -> None:
    """Exit if an early warm-up is running."""
    with _lock:
        if _is_running:
            try:
                print_own(f"keepstep: the early warm-up ends: {reason}")
            finally:
                os._exit(EXIT_WARM_UP_STOPPED)


def _watch_memory(why_memory_is_short: Callable[[], str | None]) -> None:
    while _is_running:
        if reason := why_memory_is_short():
            stop(reason)
        # Twice as often as the agent, which would delete a mirror.
        time.sleep(min(_POLL_S, read_host_memory().check_interval_s / 2))
