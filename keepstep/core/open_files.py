"""The estimate of a rank's open files, which workers, agents and `keepstep doctor` share."""

from __future__ import annotations

# A gloo connection, its duplicates for watching and aborting it, and one more as a margin for other groups.
FILES_PER_PEER = 4
_OTHER_FILES = 256


def needed_open_files(world_size: int) -> int:
    """Return how many files a rank may have open during a recovery. An agent needs fewer."""
    return _OTHER_FILES + FILES_PER_PEER * world_size
