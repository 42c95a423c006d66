"""Writable memory maps, which change from the sandbox's file to the real one in place."""

from __future__ import annotations

import contextlib
import mmap
import os
import weakref
from collections.abc import Iterator
from typing import Any, NamedTuple

from keepstep.patching.patches import Patches
from keepstep.transparent.sandbox import kernel
from keepstep.transparent.sandbox.originals import posix
from keepstep.transparent.sandbox.view import View

MAX_COPIED_BYTES = 64 << 20
_MAP_FIXED = 0x10


class Map(NamedTuple):
    """A range of this process's memory, and the part of a file that it stands for."""

    path: str
    address: int
    length: int
    offset: int

    def share(self) -> None:
        """Map the real file at the same address, if it is long enough. Raises OSError."""
        with open(self.path, "r+b") as file:
            if os.fstat(file.fileno()).st_size > self.offset + self.length - mmap.PAGESIZE:
                access, flags = mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED | _MAP_FIXED
                kernel.call("mmap", self.address, self.length, access, flags, file.fileno(), self.offset)


def writable_maps() -> Iterator[Map]:
    """Yield this process's shared, writable maps of files."""
    with open("/proc/self/maps", "rb") as file:
        lines = [os.fsdecode(line).rstrip("\n").split(maxsplit=5) for line in file if b" rw-s " in line]
    for addresses, _, offset, _, _, *name in lines:
        if name:
            start, end = (int(address, 16) for address in addresses.split("-"))
            yield Map(name[0], start, end - start, int(offset, 16))


class PrivateMaps:
    """Maps large files copy-on-write for `numpy.memmap`, whose default mode would copy a whole dataset."""

    def __init__(self, view: View, patches: Patches) -> None:
        self._view = view
        self._maps: list[tuple[weakref.ref[mmap.mmap], Map]] = []
        patches.on_import({"numpy": lambda numpy: patches.method(numpy.memmap, "__new__", self._new)})

    def _new(self, original: Any, cls: type, /, filename: Any, *args: Any, **kwargs: Any) -> Any:
        options = dict(zip(("dtype", "mode", "offset", "shape", "order"), args, strict=False)) | kwargs
        if options.get("mode", "r+") in ("r+", "readwrite") and isinstance(filename, str | os.PathLike):
            with contextlib.suppress(OSError, ValueError):  # the script's own call follows
                entry = self._view.find(os.fsdecode(filename))
                if posix.stat(entry.location).st_size > MAX_COPIED_BYTES and not (
                    entry.private or self._view.is_shared(entry)
                ):
                    array = original(cls, filename, **options | {"mode": "c"})
                    array.mode, padding = "r+", array.offset % mmap.ALLOCATIONGRANULARITY
                    span = (array.ctypes.data - padding, len(array.base), array.offset - padding)
                    self._maps.append((weakref.ref(array.base), Map(entry.path, *span)))
                    return array
        return original(cls, filename, *args, **kwargs)

    def share(self) -> None:
        """Let later writes reach the real files."""
        for reference, mapping in self._maps:
            if (memory := reference()) is not None and not memory.closed:
                with contextlib.suppress(OSError):
                    mapping.share()
