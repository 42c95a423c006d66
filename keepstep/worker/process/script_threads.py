"""`other_threads_cpu_ns`, which tells whether the script's other threads have run in the meantime."""

from __future__ import annotations

import contextlib
import threading
import time

_THREAD_CPU_CLOCK = 6  # Linux's CPUCLOCK_PERTHREAD_MASK | CPUCLOCK_SCHED


def other_threads_cpu_ns() -> dict[int, int]:
    """Return the CPU time of each other thread of the script and its libraries, by its id in the kernel."""
    found = {}
    for thread in threading.enumerate():
        if (
            thread.native_id is None
            or thread is threading.current_thread()
            or thread.name.startswith("keepstep-")
        ):
            continue
        # `time.pthread_getcpuclockid` would crash for a thread that has just ended.
        with contextlib.suppress(OSError):
            found[thread.native_id] = time.clock_gettime_ns(~thread.native_id << 3 | _THREAD_CPU_CLOCK)
    return found
