"""Relates this node's clock to the timestamps of files, by which the sandbox tells the job's output from its inputs.

A file server stamps files by its own clock, and some file systems keep only whole seconds.
"""

from __future__ import annotations

import contextlib
import functools
import os
import time
from collections.abc import Iterable
from typing import NamedTuple

from keepstep.system.process_start import process_start_ns
from keepstep.transparent import notices
from keepstep.transparent.sandbox import paths
from keepstep.transparent.sandbox.originals import posix

SECOND_NS = 10**9
MAX_AWAITED_OFFSET_NS = 2 * SECOND_NS
_TICK_NS = 10**7  # the longest that Linux has
_CLOCK_REALTIME_COARSE = 5  # the clock of local timestamps


class ServerClock(NamedTuple):
    """The clock of the run directory's file system, the only one on which Keepstep may create a file to measure it.

    Attributes:
        offset_ns: How far it is at least ahead of this node's clock, or behind if negative.
        error_ns: By how much more it may be, for the time that the measurement took and the timestamps' resolution.
        stamps_job_directory: Whether the working directory is on the same file system.
    """

    offset_ns: int = 0
    error_ns: int = 0
    has_whole_seconds: bool = False
    stamps_job_directory: bool = False

    @property
    def is_far_off(self) -> bool:
        return abs(self.offset_ns) > MAX_AWAITED_OFFSET_NS

    @property
    def correction_ns(self) -> int:
        """No one time suits two clocks that are far apart. The job's directory then decides which of them counts."""
        return self.offset_ns if self.is_far_off and self.stamps_job_directory else 0


def _now_ns() -> int:
    return time.clock_gettime_ns(_CLOCK_REALTIME_COARSE)


@functools.cache
def server_clock() -> ServerClock:
    """Measure the clock with a new file. If that fails, it is taken to equal this node's."""
    if not (run_directory := os.environ.get("KEEPSTEP_RUN_DIR")):
        return ServerClock()
    probe = f"{run_directory}/logs/.clock-{os.urandom(8).hex()}"
    before_ns = _now_ns()
    try:
        os.close(posix.open(probe, os.O_WRONLY | os.O_CREAT, 0o600))
        after_ns = _now_ns() + _TICK_NS
        found = posix.stat(probe)
        stamps_job_directory = found.st_dev == posix.stat(".").st_dev
    except OSError:
        return ServerClock()
    finally:
        with contextlib.suppress(OSError):
            posix.unlink(probe)
    has_whole_seconds = found.st_mtime_ns % SECOND_NS == 0
    latest_ns = found.st_mtime_ns + (SECOND_NS if has_whole_seconds else _TICK_NS)
    offset_ns = max(found.st_mtime_ns - after_ns, 0) + min(latest_ns - before_ns, 0)
    error_ns = min(after_ns - before_ns, SECOND_NS) + latest_ns - found.st_mtime_ns + _TICK_NS
    clock = ServerClock(offset_ns, error_ns, has_whole_seconds, stamps_job_directory)
    if clock.is_far_off:
        notices.add(
            f"the clock of the run directory's file server differs from a node's by more than "
            f"{MAX_AWAITED_OFFSET_NS // SECOND_NS} s, so a replacement may take the job's output for an input of "
            "its setup, or the reverse. Synchronize the clocks"
        )
    return clock


def start_time_ns() -> int:
    """Return when this process started, for comparisons with the timestamps of the job's files."""
    return process_start_ns() + server_clock().correction_ns


def dividing_time_ns(folders: Iterable[str] = ()) -> int:
    """Return a time that no existing file's timestamp exceeds, and wait until new files get at least that.

    That takes no time on a local disk, up to 1 s with whole seconds, and up to 5 s if the clocks differ too.

    Args:
        folders: Where the job may write, apart from the working directory.
    """
    clock = server_clock()
    statuses = filter(None, map(paths.status, (".", *folders)))
    has_whole_seconds = clock.has_whole_seconds or any(
        found.st_ctime_ns % SECOND_NS == 0 for found in statuses
    )
    offsets_ns = [clock.correction_ns]
    if clock.offset_ns and (clock.correction_ns or not clock.is_far_off):
        offsets_ns.append(clock.offset_ns + (clock.error_ns if clock.offset_ns > 0 else -clock.error_ns))
    now_ns = _now_ns()
    dividing_ns = now_ns + max(offsets_ns)
    if has_whole_seconds:
        dividing_ns += SECOND_NS - dividing_ns % SECOND_NS
    if wait_ns := dividing_ns - (now_ns + min(offsets_ns)):
        time.sleep((wait_ns + _TICK_NS) / SECOND_NS)
    return dividing_ns
