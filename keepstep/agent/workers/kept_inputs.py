"""Keeps the data files that this node's ranks hold, so that a replacement can read one that has lost its name.

A replaced or removed file exists only while a process has it open. The agent outlives the rank, so it opens the file
too, and puts a link to its descriptor into the segment directory. `transparent/sandbox/inputs/` reads those links.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import resource
import stat
import threading
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from keepstep import clock
from keepstep.system.event_loop import in_background
from keepstep.wire.messages import InputsHeld, kept_input_name

MAX_FILES = 8192
# How long the files of a lost worker wait for its replacement, which may have started on another node.
ORPHAN_TIMEOUT_S = 1800.0
_CHECK_INTERVAL_S = 60.0


class _Request(NamedTuple):
    message: InputsHeld
    alive_s: float  # when its worker was last known to be alive


class KeptInputs:
    """Follows the latest `InputsHeld` of each rank, so a file takes disk space no longer than it would anyway.

    Args:
        directory: Returns the segment directory.
        is_alive: Takes a worker's number.
    """

    def __init__(self, directory: Callable[[], Path | None], is_alive: Callable[[int], bool]) -> None:
        self._directory = directory
        self._is_alive = is_alive
        self._requests: dict[int, _Request] = {}  # by rank
        self._has_request = asyncio.Event()
        self._lock = threading.Lock()
        self._descriptors: dict[Path, int] = {}  # by their link

    def request(self, message: InputsHeld) -> None:
        """Replace the files of a rank. Call on the event loop."""
        self._requests[message.rank] = _Request(message, clock.running_s())
        self._has_request.set()

    async def run(self) -> None:
        """Open and close files until cancelled. A file server that hangs delays only this task."""
        try:
            while True:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_CHECK_INTERVAL_S):
                        await self._has_request.wait()
                self._has_request.clear()
                wanted = self.wanted(clock.running_s())
                if wanted or self._descriptors:
                    with contextlib.suppress(RuntimeError):  # no thread can be started. The ranks ask again.
                        await asyncio.to_thread(self.keep_only, wanted)
        finally:
            if self._descriptors:
                with contextlib.suppress(RuntimeError):
                    in_background(self.keep_only, {})

    def wanted(self, now_s: float) -> dict[tuple[int, ...], str]:
        """Forget the requests that have expired, and return the location of each version that is still wanted."""
        found: dict[tuple[int, ...], str] = {}
        for rank, request in list(self._requests.items()):
            if self._is_alive(request.message.worker):
                self._requests[rank] = request._replace(alive_s=now_s)
            elif now_s - request.alive_s > ORPHAN_TIMEOUT_S:
                del self._requests[rank]
                continue
            for file in request.message.files:
                found[file.size_bytes, file.modified_ns, file.inode] = file.location
        return found

    def keep_only(self, wanted: dict[tuple[int, ...], str]) -> None:
        """Hold the files of `wanted`, as far as possible, and no others. May block."""
        if (directory := self._directory()) is None:
            return
        versions = {directory / kept_input_name(*version): version for version in wanted}
        with self._lock:
            for link in self._descriptors.keys() - versions.keys():
                # The link goes first, because the descriptor's number will soon belong to another file.
                with contextlib.suppress(OSError):
                    link.unlink()
                with contextlib.suppress(OSError):
                    os.close(self._descriptors.pop(link))
            # The agent's connections need descriptors too.
            limit = min(MAX_FILES, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 4)
            for link, version in versions.items():
                # Without a link, the ranks report a change of the file. A cleanup may remove one, so each is renewed.
                with contextlib.suppress(OSError):
                    if link not in self._descriptors and len(self._descriptors) < limit:
                        self._descriptors[link] = _open(wanted[version], inode=version[-1])
                    if link in self._descriptors:
                        link.symlink_to(f"/proc/{os.getpid()}/fd/{self._descriptors[link]}")


def _open(location: str, *, inode: int) -> int:
    """Open a regular file, unless `location` has come to lead to another one. Raises OSError."""

    def check(found: os.stat_result) -> None:
        if not stat.S_ISREG(found.st_mode) or found.st_ino != inode:
            raise FileNotFoundError(location)

    check(os.stat(location))  # opening a device or a pipe could have an effect
    descriptor = os.open(location, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY)
    try:
        check(os.fstat(descriptor))
    except OSError:
        os.close(descriptor)
        raise
    return descriptor
