"""The copies of data loaders' buffers on one node. They share the mirrors' memory, and always give way to mirrors.

A recovery without such a copy only reads more data again. Any thread may call the store.
"""

from __future__ import annotations

import contextlib
import mmap
import threading
from collections.abc import Callable, Collection, Iterator

from keepstep.core.text import size

MAX_COPIES = 16_384


class BufferRefusedError(Exception):
    """A copy does not fit. The message has the amounts."""


class BufferStore:
    """Holds opaque copies by rank and name. Each has its own memory, which is freed with its last reference.

    Args:
        room_bytes: Returns by how much the copies may grow, given their present size. It is negative if they must
            shrink.
    """

    def __init__(self, room_bytes: Callable[[int], int]) -> None:
        self._room_bytes = room_bytes
        self._lock = threading.Lock()
        self._copies: dict[tuple[int, str], mmap.mmap] = {}
        self._arriving_bytes = 0

    @property
    def held_bytes(self) -> int:
        """The size of all complete copies."""
        with self._lock:
            return sum(map(len, self._copies.values()))

    @contextlib.contextmanager
    def arriving(self, size_bytes: int) -> Iterator[mmap.mmap]:
        """Yield the memory for a new copy, which `add` makes permanent. Raises BufferRefusedError or OSError."""
        room_bytes = self._room_bytes(self.held_bytes)
        with self._lock:
            room_bytes -= self._arriving_bytes
            if size_bytes > room_bytes or len(self._copies) >= MAX_COPIES:
                raise BufferRefusedError(
                    f"it needs {size(size_bytes)}, and {size(max(room_bytes, 0))} can be spared"
                )
            self._arriving_bytes += size_bytes
        try:
            yield mmap.mmap(-1, size_bytes, mmap.MAP_PRIVATE)
        finally:
            with self._lock:
                self._arriving_bytes -= size_bytes

    def has_room(self) -> bool:
        """Return whether a copy that is arriving may still grow."""
        return self._room_bytes(self.held_bytes) >= 0

    def add(self, rank: int, name: str, memory: mmap.mmap) -> None:
        """Store a complete copy."""
        with self._lock:
            self._copies.setdefault((rank, name), memory)

    def get(self, rank: int, name: str) -> mmap.mmap | None:
        """Return a copy's memory, if it is here."""
        with self._lock:
            return self._copies.get((rank, name))

    def keep(self, rank: int, names: Collection[str]) -> tuple[str, ...]:
        """Delete the rank's other copies, and return those of `names` that are here."""
        with self._lock:
            unwanted = [key for key in self._copies if key[0] == rank and key[1] not in names]
            garbage = [self._copies.pop(key) for key in unwanted]
            held = tuple(name for owner, name in self._copies if owner == rank)
        del garbage  # unmapping takes long, so it follows the lock
        return held

    def give_way(self) -> str | None:
        """Delete copies, the oldest first, until the rest fits. Returns the reason if it has deleted any."""
        held_bytes = self.held_bytes
        missing_bytes = -self._room_bytes(held_bytes) if held_bytes else 0
        garbage = []
        freed_bytes = 0
        with self._lock:
            while self._copies and freed_bytes < missing_bytes:
                garbage.append(self._copies.pop(next(iter(self._copies))))
                freed_bytes += len(garbage[-1])
        del garbage
        if not freed_bytes:
            return None
        return f"memory is short, so {size(freed_bytes)} of data loaders' saved buffers were deleted"

    def clear(self) -> None:
        """Delete all copies."""
        with self._lock:
            garbage, self._copies = self._copies, {}
        del garbage
