"""Finds and hooks the Python objects of files that are open for writing. Must not import torch."""

from __future__ import annotations

import contextlib
import fcntl
import io
import logging
import os
import stat
import weakref
from collections.abc import Callable, Collection, Iterator
from typing import Any

from keepstep.transparent.sandbox.originals import posix
from keepstep.transparent.undo.coverage import covers, path_of
from keepstep.worker.process.heap import tracked_objects

_LAYERS = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom, io.FileIO)

#: Gets a descriptor, the data, and the call that writes it.
WriteHook = Callable[[int, Any, Callable[[], int]], int]


class _RawWriter:
    """Stands for the `write` of the raw file under `file`.

    Unlike that method, this is Python code, in which a signal handler can raise after the bytes are in the file.
    The file's buffer takes that for a failed write, and offers the same bytes again.
    """

    def __init__(self, file: Any, hook: WriteHook) -> None:
        raw = raw_of(file)
        self._raw = weakref.ref(raw)
        self._hook = hook
        self._is_buffered = file is not raw
        self._unacknowledged = b""

    def __call__(self, data: Any) -> int:
        written, self._unacknowledged = self._unacknowledged, b""
        if written and bytes(data).startswith(written):
            return len(written)
        raw: Any = self._raw()
        counts: list[int] = []

        def write() -> int:
            # No handler can run between the end of the call and this extension.
            counts.extend(map(io.FileIO.write, [raw], [data]))
            return counts[0]

        try:
            return self._hook(raw.fileno(), data, write)
        except BaseException:
            if self._is_buffered and counts:
                self._unacknowledged = bytes(data)[: counts[0]]
            raise


#: A handler that runs in here cannot write to the same file, because its buffer is locked.
WRITING_CODE = frozenset({_RawWriter.__call__.__code__})


def hook_writes(file: Any, on_write: WriteHook, before_truncation: Callable[[int], None]) -> None:
    """Route the calls by which an open file changes its contents. Snapshots leave these attributes out."""
    reference = weakref.ref(raw := raw_of(file))

    def truncate(*size: int | None) -> int:
        raw: Any = reference()
        before_truncation(raw.fileno())
        return io.FileIO.truncate(raw, *size)

    raw.write = _RawWriter(file, on_write)
    raw.truncate = truncate


def unhook_writes(file: Any) -> None:
    if (raw := raw_of(file)) is not None:
        vars(raw).pop("write", None)
        vars(raw).pop("truncate", None)


def raw_of(file: Any) -> Any:
    """Return the `FileIO` under a file object, or None if it is closed or gone."""
    with contextlib.suppress(ValueError):  # detached
        file = getattr(file, "buffer", file)
        file = getattr(file, "raw", file)
        if isinstance(file, io.FileIO) and not file.closed:
            return file
    return None


def is_appending(descriptor: int) -> bool:
    return bool(fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_APPEND)


def written_descriptors() -> Iterator[int]:
    """Yield the descriptors through which this process can write the script's files, except the standard streams."""
    for descriptor in map(int, posix.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):  # closed meanwhile
            if descriptor <= 2 or not fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE:
                continue
            path = path_of(descriptor)
            is_named = path.startswith("/") and not path.endswith(" (deleted)")
            # This comes first, because the storage of Keepstep's own files may hang.
            if is_named and covers(path) and stat.S_ISREG(os.fstat(descriptor).st_mode):
                yield descriptor


def file_objects(descriptors: Collection[int]) -> dict[int, Any]:
    """Return the outermost object of each descriptor that has one. The heap is searched only if that is needed."""
    handlers = [reference() for reference in list(logging._handlerList)]  # type: ignore[attr-defined]
    streams = [getattr(handler, "stream", None) for handler in handlers]
    found = {raw.fileno(): stream for stream in streams if (raw := raw_of(stream)) is not None}
    if not found.keys() >= set(descriptors):
        files = [file for file in tracked_objects() if type(file) in _LAYERS]
        for file in sorted(files, key=lambda file: _LAYERS.index(type(file))):
            if (raw := raw_of(file)) is not None:
                found.setdefault(raw.fileno(), file)
    return {descriptor: file for descriptor, file in found.items() if descriptor in descriptors}
