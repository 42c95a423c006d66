"""Notes by which a process tells its agent which lock files it holds in the libraries' caches.

Such a lock is held for as long as its file exists, so it outlives a killed process. A note is a JSON file in the
node's segment directory.
"""

from __future__ import annotations

from typing import NamedTuple

# Followed by the holder's PID, its start time in ticks, and a checksum of the path.
NOTE_PREFIX = "held-lock-"


class HeldLock(NamedTuple):
    """The contents of a note.

    Attributes:
        changed_ns: With `inode`, it tells the file from a later lock of the same name.
        abandoned_marker: A file to create before the lock is removed, for those who wait for the holder's work.
    """

    path: str
    inode: int
    changed_ns: int
    abandoned_marker: str | None
