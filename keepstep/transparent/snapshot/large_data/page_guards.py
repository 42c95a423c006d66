"""Notices writes to large buffers in host memory, such as NumPy arrays, which have no version counter.

Since Linux 6.7, a process can have the kernel note which of its pages are written. The first write to a page costs a
page fault, which the kernel resolves by itself. Where that is not available, nothing is guarded.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import functools
import mmap
import os
import struct
from collections.abc import Hashable, Mapping
from pathlib import Path
from typing import Generic, NamedTuple, TypeVar

_Key = TypeVar("_Key", bound=Hashable)

_MAX_GUARDED_BYTES, _MAX_GUARDS = 1 << 30, 64  # each check reads their page tables
_SYSCALL = {"x86_64": 323, "aarch64": 282}  # userfaultfd
_USER_MODE_ONLY = 1  # needs no privilege
_FEATURES = 1 << 13 | 1 << 15  # UFFD_FEATURE_WP_UNPOPULATED, UFFD_FEATURE_WP_ASYNC
_API, _REGISTER, _UNREGISTER, _PROTECT, _SCAN = 0xC018AA3F, 0xC020AA00, 0x8010AA01, 0xC018AA06, 0xC0606610
_API_VERSION, _REGISTER_MODE, _PROTECT_MODE, _SCAN_REGISTERED_ONLY = 0xAA, 2, 1, 2
_WRITTEN, _SHAREABLE = 1 << 1, 1 << 2  # PAGE_IS_WRITTEN, PAGE_IS_FILE


class MemorySpan(NamedTuple):
    """A range of memory."""

    address: int
    size_bytes: int

    @property
    def pages(self) -> tuple[int, int]:
        """The address and size of the pages that it fills."""
        start, end = self.address + -self.address % mmap.PAGESIZE, self.address + self.size_bytes
        return start, max(0, end - end % mmap.PAGESIZE - start)

    def read_edges(self) -> bytes:
        """Return its bytes on the pages that it shares with other data."""
        start, size_bytes = self.pages
        head = ctypes.string_at(self.address, start - self.address)
        return head + ctypes.string_at(start + size_bytes, self.size_bytes - size_bytes - len(head))


def _ioctl(descriptor: int, request: int, *fields: int) -> int:
    return fcntl.ioctl(descriptor, request, bytearray(struct.pack(f"{len(fields)}Q", *fields)))


@functools.cache
def _descriptors(pid: int) -> tuple[int, int] | None:
    """Return the userfaultfd and the page map of this process, if it can have them."""
    with contextlib.suppress(OSError, KeyError), contextlib.ExitStack() as opened:
        if "Seccomp:\t2" in Path("/proc/self/status").read_text(errors="replace"):
            return None  # a filter may answer the call by ending the process
        faults = ctypes.CDLL(None).syscall(_SYSCALL[os.uname().machine], os.O_CLOEXEC | _USER_MODE_ONLY)
        if faults >= 0:
            opened.callback(os.close, faults)
            _ioctl(faults, _API, _API_VERSION, _FEATURES, 0)
            page_map = os.open("/proc/self/pagemap", os.O_RDONLY)
            opened.pop_all()
            return faults, page_map
    return None


def _has_page(page_map: int, span: MemorySpan, category: int) -> bool:
    (start, size_bytes), found = span.pages, (ctypes.c_uint64 * 3)()
    fields = (start, start + size_bytes, 0, ctypes.addressof(found), 1, 1, 0, category, 0, category)
    return bool(_ioctl(page_map, _SCAN, 96, _SCAN_REGISTERED_ONLY, *fields))


class PageGuards(Generic[_Key]):
    """Guards some buffers. A process must use only one at a time."""

    def __init__(self) -> None:
        self._guarded: dict[_Key, tuple[MemorySpan, bytes]] = {}
        self._refused: set[_Key] = set()

    def check(self, buffers: Mapping[_Key, MemorySpan]) -> tuple[set[_Key], set[_Key]]:
        """Guard as many of `buffers` as possible, in their order, and no others.

        Returns:
            Those that are unchanged since the last call, and those that are guarded from now on but may have
            changed before. The caller must have read all of a buffer once, and must read the latter again.
        """
        if not (buffers or self._guarded) or (descriptors := _descriptors(os.getpid())) is None:
            return set(), set()
        faults, page_map = descriptors
        # Buffers may overlap, so all are checked before any page is protected again.
        unchanged = {key for key in self._guarded if self._is_unchanged(page_map, key, buffers.get(key))}
        for key in self._guarded.keys() - unchanged:
            with contextlib.suppress(OSError):  # the memory has been freed
                _ioctl(faults, _UNREGISTER, *self._guarded.pop(key)[0].pages)
        self._refused.intersection_update(buffers)
        room_bytes = _MAX_GUARDED_BYTES - sum(span.size_bytes for span, _ in self._guarded.values())
        for key, span in buffers.items():
            if len(self._guarded) == _MAX_GUARDS:
                break
            if key not in self._guarded and key not in self._refused and span.size_bytes <= room_bytes:
                if _protect(faults, page_map, span):
                    self._guarded[key] = span, span.read_edges()
                    room_bytes -= span.size_bytes
                else:
                    self._refused.add(key)
        return unchanged, self._guarded.keys() - unchanged

    def _is_unchanged(self, page_map: int, key: _Key, now: MemorySpan | None) -> bool:
        span, edges = self._guarded[key]
        try:
            return span == now and span.read_edges() == edges and not _has_page(page_map, span, _WRITTEN)
        except OSError:  # an overlapping buffer's guard has ended
            return False


def _protect(faults: int, page_map: int, span: MemorySpan) -> bool:
    try:
        _ioctl(faults, _REGISTER, *span.pages, _REGISTER_MODE, 0)
        if _has_page(page_map, span, _SHAREABLE):  # other processes could write to it
            _ioctl(faults, _UNREGISTER, *span.pages)
            return False
        _ioctl(faults, _PROTECT, *span.pages, _PROTECT_MODE)
    except OSError:
        return False
    return True
