"""The memory of one mirror, and its division among entries.

Entries are replaced at every step, and faulting in or pinning new pages is slower than filling them. An entry is
therefore stored in a few extents, which later entries reuse whatever their sizes. The arena grows only when it
has no free byte left, and returns to the system as a whole, with its last reference.
"""

from __future__ import annotations

import mmap
import os
import weakref
from collections.abc import Iterable

import psutil

from keepstep.wire.memory import mirror_memory
from keepstep.wire.memory.mirror_memory import WINDOW_BYTES
from keepstep.wire.mirrors import MirrorExtent, MirrorFile


class Arena:
    """Allocates extents. Only `view` may be called without the store's lock.

    Args:
        shared: Whether a writer on this node can map the memory; raises OSError if that is impossible. Private
            memory is faster to fault in, because most systems give huge pages only to that.

    Attributes:
        size_bytes: All memory that has been allocated so far, including what is free again.
    """

    def __init__(self, *, shared: bool = False) -> None:
        self.size_bytes = 0
        self.file: MirrorFile | None = None
        self._descriptor: int | None = None
        self._windows: list[memoryview] = []
        self._free: dict[int, int] = {}  # offset -> size
        self._free_by_end: dict[int, int] = {}  # end -> offset
        self._withheld: dict[int, list[MirrorExtent]] = {}  # by the PID of their writer
        if shared:
            self._descriptor = mirror_memory.create_file()
            self.file = mirror_memory.describe_file(self._descriptor)
            weakref.finalize(self, mirror_memory.free_file, self.file).atexit = False

    def growth_bytes(self, size_bytes: int) -> int:
        """Return by how much `allocate` would grow the arena."""
        return max(0, _whole_pages(size_bytes) - sum(self._free.values()))

    def allocate(self, size_bytes: int) -> list[MirrorExtent]:
        """Return extents that have `size_bytes` in total. Raises OSError."""
        self._grow(self.size_bytes + self.growth_bytes(size_bytes))
        extents = []
        while size_bytes:
            fitting = [offset for offset, free_bytes in self._free.items() if free_bytes >= size_bytes]
            size_of = self._free.__getitem__
            offset = min(fitting, key=size_of) if fitting else max(self._free, key=size_of)
            free_bytes = self._remove_free(offset)
            used_bytes = min(size_bytes, free_bytes)
            self._add_free(offset + _whole_pages(used_bytes), offset + free_bytes)
            extents.append(MirrorExtent(offset=offset, size_bytes=used_bytes))
            size_bytes -= used_bytes
        return extents

    def free(self, extents: Iterable[MirrorExtent]) -> None:
        """Let later entries use the extents."""
        for extent in extents:
            self._add_free(extent.offset, extent.offset + _whole_pages(extent.size_bytes))

    def withhold(self, extents: Iterable[MirrorExtent], pid: int) -> None:
        """Keep the extents unused as long as the process exists, because it may still write to them."""
        self._withheld.setdefault(pid, []).extend(extents)

    def reclaim(self) -> None:
        """Free the extents that were withheld for processes that no longer exist."""
        for pid in list(self._withheld):
            if not psutil.pid_exists(pid):
                self.free(self._withheld.pop(pid))

    def view(self, extent: MirrorExtent) -> memoryview:
        """Return an extent's memory."""
        index, start = divmod(extent.offset, WINDOW_BYTES)
        return self._windows[index][start : start + extent.size_bytes]

    def _grow(self, size_bytes: int) -> None:
        while (index := len(self._windows)) * WINDOW_BYTES < size_bytes:
            if self._descriptor is not None:
                os.ftruncate(self._descriptor, (index + 1) * WINDOW_BYTES)
            self._windows.append(mirror_memory.map_window(self._descriptor, index))
        while (start := self.size_bytes) < size_bytes:
            self.size_bytes = min(size_bytes, (start // WINDOW_BYTES + 1) * WINDOW_BYTES)
            self._add_free(start, self.size_bytes)

    def _add_free(self, start: int, end: int) -> None:
        """Add a free range, and merge it with its free neighbours in the same window."""
        if start == end:
            return
        if start % WINDOW_BYTES and start in self._free_by_end:
            start -= self._remove_free(self._free_by_end[start])
        if end % WINDOW_BYTES and end in self._free:
            end += self._remove_free(end)
        self._free[start] = end - start
        self._free_by_end[end] = start

    def _remove_free(self, offset: int) -> int:
        size_bytes = self._free.pop(offset)
        del self._free_by_end[offset + size_bytes]
        return size_bytes


def _whole_pages(size_bytes: int) -> int:
    return size_bytes + -size_bytes % mmap.PAGESIZE
