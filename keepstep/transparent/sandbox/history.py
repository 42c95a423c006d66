"""When the job started and first committed, and which files preceded it. Recorded by its original ranks."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import itertools
import json
import os
import socket
import stat
import sys
import time
import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from keepstep.transparent.sandbox import kernel
from keepstep.transparent.sandbox.patches import Patches

MAX_SCANNED_ENTRIES = 2000
_MAX_ENTRIES_PER_DIRECTORY = 200
_MAX_RECORDED_PATHS = 100
_MAX_PAUSES = 256
_CLOCK_REALTIME_COARSE = 5  # the clock of file timestamps
_START_TIME_FIELD = 19  # of /proc/PID/stat, counted after the command name


@dataclass(frozen=True, slots=True)
class History:
    """What a replacement knows about the start of the rank that it replaces.

    Attributes:
        started_ns: When the rank's process started.
        first_commit_ns: When it reached its first commit point, if that is known.
        preceding: The `path_key` of files that existed then. One that the job replaces looks new otherwise.
        directories: Those that the rank created, or made sure of, before that commit point.
        host: Its `host_identity`.
        written: The files that it had open for writing at that commit point.
        pauses: From when until when the job was not running. None unless it has resumed from a checkpoint.
    """

    started_ns: int
    first_commit_ns: int | None = None
    preceding: frozenset[int] = frozenset()
    directories: tuple[str, ...] = ()
    host: str = ""
    written: tuple[str, ...] = ()
    pauses: tuple[tuple[int, int], ...] | None = None

    def encode(self) -> bytes:
        fields = [self.started_ns, self.first_commit_ns, sorted(self.preceding), self.directories, self.host]
        return json.dumps([*fields, self.written, self.pauses], separators=(",", ":")).encode()

    @classmethod
    def decode(cls, data: bytes) -> History:
        """Raises ValueError."""
        started_ns, first_commit_ns, preceding, directories, host, written, pauses = json.loads(data)
        paths = (frozenset(preceding), tuple(directories), host, tuple(written))
        return cls(started_ns, first_commit_ns, *paths, None if pauses is None else tuple(map(tuple, pauses)))

    def resumed(self, pauses: Iterable[tuple[int, int]]) -> History:
        """Return the history for a job that continues from a checkpoint."""
        latest = sorted({*(self.pauses or ()), *pauses})[-_MAX_PAUSES:]
        # Without a host, the directories are created again: even on this one, they may have been cleaned up.
        return dataclasses.replace(self, host="", pauses=tuple(latest))

    def was_staged(self, born_ns: int, modified_ns: int) -> bool:
        """Whether a file was put here for a later job: during a pause, or as a copy of one older than the job."""
        if self.pauses is None:
            return False
        return modified_ns < self.started_ns or any(start < born_ns < end for start, end in self.pauses)

    def publish(self) -> None:
        """Leave a copy for this node's spares, which need it before they have a rank."""
        if (path := _published_path()) is not None:
            with contextlib.suppress(OSError):
                with open(f"{path}.{os.getpid()}", "wb") as file:
                    file.write(self.encode())
                os.replace(file.name, path)

    @classmethod
    def of_node(cls) -> History:
        """Return the published copy. Without one, the job is taken to be as old as this node's agent."""
        if (path := _published_path()) is None:
            return cls(_process_start_ns())
        try:
            with open(path, "rb") as file:
                return cls.decode(file.read())
        except (OSError, ValueError):
            return cls(agent_start_ns())


class Recorder:
    """Collects the history in a rank, from its start to its first commit point."""

    def __init__(self) -> None:
        started_ns = _process_start_ns()
        self._history = History(started_ns, None, _scan(started_ns), (), host_identity())
        self._history.publish()
        self._directories: dict[str, None] = {}
        self._patches = Patches()
        self._patches.function(os, "mkdir", self._mkdir)

    def _mkdir(self, original: Any, path: Any, *args: Any, **kwargs: Any) -> None:
        if len(self._directories) < _MAX_RECORDED_PATHS and kwargs.get("dir_fd") is None:
            with contextlib.suppress(OSError, TypeError):
                self._directories[os.path.abspath(os.fsdecode(path))] = None
        original(path, *args, **kwargs)

    def finish(self) -> History:
        """Return the complete history."""
        self._patches.remove()
        history = dataclasses.replace(
            self._history,
            first_commit_ns=time.clock_gettime_ns(_CLOCK_REALTIME_COARSE),
            directories=tuple(filter(os.path.isdir, self._directories)),
            written=tuple(itertools.islice(_open_for_writing(), _MAX_RECORDED_PATHS)),
        )
        history.publish()
        return history


def path_key(path: str) -> int:
    """Return a short key for a canonical path."""
    return zlib.crc32(os.fsencode(path))


def host_identity() -> str:
    """Return a name that differs between machines, and between containers with the same host name."""
    return f"{socket.gethostname()} {kernel.birth_time_ns('/')}"


def _open_for_writing() -> Iterator[str]:
    for descriptor in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):  # closed meanwhile
            link = f"/proc/self/fd/{descriptor}"
            if os.lstat(link).st_mode & stat.S_IWUSR and os.path.isfile(path := os.readlink(link)):
                yield path


def _published_path() -> str | None:
    segment = os.environ.get("KEEPSTEP_PAGE")
    return os.path.join(os.path.dirname(segment), "sandbox-history") if segment else None


def agent_start_ns() -> int:
    """Return when this node's agent started."""
    path = _published_path()
    return (path and kernel.birth_time_ns(os.path.dirname(path))) or _process_start_ns()


def _process_start_ns() -> int:
    with open("/proc/self/stat", "rb") as file:
        ticks = int(file.read().rpartition(b")")[2].split()[_START_TIME_FIELD])
    age_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME) - ticks * 10**9 // os.sysconf("SC_CLK_TCK")
    return time.time_ns() - age_ns


def _scan(started_ns: int) -> frozenset[int]:
    """Return the keys of the first files, breadth first, under the paths on the command line and `.`."""
    words = [word.rpartition("=")[2] for word in sys.argv[1:]]
    pending = collections.deque(os.path.realpath(word) for word in (*words, ".") if os.path.exists(word))
    seen, keys = set(pending), set()
    while pending:
        path = pending.popleft()
        with contextlib.suppress(OSError):
            if (kernel.birth_time_ns(path) or os.lstat(path).st_mtime_ns) < started_ns:
                keys.add(path_key(path))
            if len(seen) < MAX_SCANNED_ENTRIES and not os.path.islink(path):
                with os.scandir(path) as entries:
                    first = itertools.islice(entries, _MAX_ENTRIES_PER_DIRECTORY)
                    new = {entry.path for entry in first if not entry.name.startswith(".")} - seen
                pending.extend(sorted(new))
                seen |= new
    return frozenset(keys)
