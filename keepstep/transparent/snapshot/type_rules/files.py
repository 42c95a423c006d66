"""Rules for open files. A capture flushes them, and a restore continues at the recorded position."""

from __future__ import annotations

import contextlib
import fcntl
import glob
import io
import os
import re
import sys
import tempfile
import weakref
from typing import Any, Protocol

from keepstep.transparent.journal.outputs import output_tracker
from keepstep.transparent.process import cpython
from keepstep.transparent.sandbox.inputs.service import process_inputs
from keepstep.transparent.snapshot.rules import SnapshotRule, UncopyableError, register_rule
from keepstep.transparent.undo.storage import MountTable

_STANDARD_STREAMS = ("__stdin__", "__stdout__", "__stderr__")
# How /proc shows the path of a removed file. An NFS client renames the file instead, until it is closed.
_REMOVED_PATH = re.compile(r"( \(deleted\)|/\.nfs[0-9a-f]{16,})$")
_REMOVED = "removed"
_REOPEN_FIX = "Open it by name, or close it before optimizer.step()."


class _LongerFileHandler(Protocol):
    def __call__(self, file: io.FileIO, position: int, *, is_only_writer: bool) -> bool:
        """Return whether the script goes on at the file's end."""


#: Set while a checkpoint is restored. Unlike a replacement, a resume cannot know that it writes the same end again.
on_longer_file: _LongerFileHandler | None = None
_continuing_at_end: weakref.WeakSet[io.FileIO] = weakref.WeakSet()


def _standard_stream(file: Any) -> str | None:
    return next((name for name in _STANDARD_STREAMS if getattr(sys, name) is file), None)


def _position(file: Any) -> int | None:
    """Return the position of a binary file, or None if it is a stream that is only written."""
    if file.seekable():
        return file.tell()
    if file.readable() and file.fileno() != 0:
        raise UncopyableError("this pipe or stream cannot be read again", "Read from a file instead.")
    return None


def _seek(file: Any, position: int | None) -> None:
    if position is None or not file.seekable():
        return
    if file.writable():  # a file that was lost with its node starts again, without a hole
        end = file.seek(0, os.SEEK_END)
        appends = "a" in getattr(file, "mode", "") or getattr(file, "raw", file) in _continuing_at_end
        position = end if appends else min(position, end)
    file.seek(position)


def _may_have_other_writers(descriptor: int) -> bool:
    """Return whether another process has the file open, or could have from another node."""
    path = os.readlink(f"/proc/self/fd/{descriptor}")
    if MountTable().is_shared(path):
        return True
    status = os.fstat(descriptor)
    own = f"/proc/{os.getpid()}/"
    for link in glob.iglob("/proc/[0-9]*/fd/*"):
        with contextlib.suppress(OSError):  # closed meanwhile
            if (
                not link.startswith(own)
                and os.readlink(link) == path
                and os.path.samestat(os.stat(link), status)
            ):
                return True
    return False


def _writes_elsewhere(file: Any) -> bool:
    """Return whether a relative name now leads to another file, because the restore has changed the directory."""
    if isinstance(file.name, int) or os.path.isabs(file.name) or not file.writable():
        return False
    try:
        return not os.path.samestat(os.stat(file.name), os.fstat(file.fileno()))
    except FileNotFoundError:
        return os.path.isdir(os.path.dirname(file.name) or ".")


def _leads_to(name: Any, status: os.stat_result) -> bool:
    try:
        return os.path.samestat(os.stat(name), status)
    except OSError:
        return False


def _is_kept(file: Any) -> bool:
    """Return whether a restore can open a file that has been removed, because the agent has it open too."""
    inputs = process_inputs()
    path = os.fsdecode(file.name)
    return not file.writable() and (file in inputs.kept_paths or inputs.held_location(path) != path)


def _redirect_to_unnamed_file(file: Any, size_bytes: int) -> None:
    """Discard a file's further output. /dev/null would not do, because it rejects `fsync` and has no position."""
    with tempfile.TemporaryFile(buffering=0) as unnamed:
        unnamed.truncate(size_bytes)
        fcntl.fcntl(unnamed, fcntl.F_SETFL, os.O_APPEND if "a" in file.mode else 0)
        os.dup2(unnamed.fileno(), file.fileno(), inheritable=False)


def _closed(cls: Any, *arguments: Any) -> Any:
    file = cls(*arguments)
    file.close()
    return file


class _RawFiles(SnapshotRule):
    """The state is (name, mode, position, whether only this object writes the file), or None once it is closed.

    `_REMOVED` follows for output whose file has been removed, as when each rank deletes and opens the same log.
    """

    def __init__(self) -> None:
        # Those that have once not been at the end.
        self._shared: weakref.WeakSet[io.FileIO] = weakref.WeakSet()

    def capture(self, obj: io.FileIO) -> object:
        if obj.closed:
            return None
        descriptor, name = obj.fileno(), obj.name
        if descriptor < len(_STANDARD_STREAMS):
            return descriptor, obj.mode, None, False
        position = _position(obj)
        status = os.fstat(descriptor)
        # Another file may have the name by now, which a restore must neither truncate nor write to.
        if obj.writable() and not isinstance(name, int) and not _leads_to(name, status):
            path = os.readlink(f"/proc/self/fd/{descriptor}")
            if _REMOVED_PATH.search(path) and position is not None and not obj.readable():
                return os.fspath(name), obj.mode, position, False, _REMOVED
            if _leads_to(path, status):
                name = path
        if isinstance(name, int) or not (os.path.exists(name) or _is_kept(obj)):
            name = os.readlink(f"/proc/self/fd/{descriptor}")
            if not os.path.exists(name):
                raise UncopyableError("this open file has no name", _REOPEN_FIX)
        if obj.writable():
            output_tracker.note_descriptor(descriptor, position if "a" in obj.mode else None)
        else:
            process_inputs().reads.note_held(obj, name, f"/proc/self/fd/{descriptor}")
        if not obj.writable() or position != status.st_size:
            self._shared.add(obj)
        return os.fspath(name), obj.mode, position, obj not in self._shared

    def create(self, cls: type, state: Any, existing: Any) -> object:
        if state is None:
            return existing if existing is not None and existing.closed else _closed(cls, os.devnull)
        name, mode, _, _, *marks = state
        if mode == "rb" and type(name) is not int:
            path = os.fsdecode(name)
            if (location := process_inputs().held_location(path)) != path:
                file = cls(name, mode, opener=lambda _, flags: os.open(location, flags))
                process_inputs().note_restored(file, path, location)
                return file
        if existing is not None and not existing.closed and existing.mode == mode:
            own = existing.fileno() if type(name) is int else existing.name
            if (own if isinstance(own, int) else os.fspath(own)) == name and not _writes_elsewhere(existing):
                return existing
        if type(name) is int:
            return cls(name, mode, closefd=False)
        if _REMOVED in marks:
            return cls(name, mode, opener=lambda path, flags: os.open(os.devnull, os.O_WRONLY))
        return cls(
            name, mode, opener=lambda path, flags: os.open(path, flags & ~(os.O_TRUNC | os.O_EXCL), 0o666)
        )

    def restore(self, obj: Any, state: Any) -> None:
        if state is None:
            return
        _, _, position, is_alone, *marks = state
        if _REMOVED in marks:
            _redirect_to_unnamed_file(obj, position)
        if not is_alone:
            self._shared.add(obj)
        elif os.fstat(obj.fileno()).st_size > position:
            is_only_writer = not _may_have_other_writers(obj.fileno())
            if on_longer_file is None and is_only_writer:
                obj.truncate(position)  # the repeated step will write this part again
            elif on_longer_file is not None and on_longer_file(obj, position, is_only_writer=is_only_writer):
                _continuing_at_end.add(obj)
        _seek(obj, position)


class _BufferedFiles(SnapshotRule):
    """The state is (raw file, position), or None once the file is closed."""

    def capture(self, obj: Any) -> object:
        if obj.closed:
            return None
        if obj.writable():
            obj.flush()
        is_standard = isinstance(obj.raw, io.FileIO) and obj.fileno() < len(_STANDARD_STREAMS)
        return obj.raw, None if is_standard else _position(obj)

    def create(self, cls: type, state: Any, existing: Any) -> object:
        if state is None:
            return existing if existing is not None and existing.closed else _closed(cls, io.BytesIO())
        return existing if existing is not None and existing.raw is state[0] else cls(state[0])

    def restore(self, obj: Any, state: Any) -> None:
        if state is not None and state[1] is not None:
            type(obj).__init__(obj, state[0])  # drops what it has buffered, since its raw file has moved
            _seek(obj, state[1])


class _TextFiles(SnapshotRule):
    """The state is a standard stream's name, None once the file is closed, or (buffer, options, read-ahead)."""

    def capture(self, obj: Any) -> object:
        if (name := _standard_stream(obj)) is not None:
            return name
        if obj.closed:
            return None
        ahead = cpython.read_ahead(obj) if obj.readable() else None
        if obj.writable() and not (ahead and ahead[0]):  # a flush would make `tell()` wrong during iteration
            obj.flush()
        options = obj.encoding, obj.errors, cpython.text_newline(obj), obj.line_buffering, obj.write_through
        return obj.buffer, options, ahead, getattr(obj, "mode", None), _cookie(obj) if ahead else None

    def omission_reason(self, obj: Any) -> str | None:
        has_unread_input = (
            _standard_stream(obj) == "__stdin__" and not obj.closed and cpython.read_ahead(obj)[0]
        )
        return "what it has read ahead from the standard input is not captured" if has_unread_input else None

    def create(self, cls: type, state: Any, existing: Any) -> object:
        if state is None:
            return (
                existing if existing is not None and existing.closed else _closed(cls, io.BytesIO(), "utf-8")
            )
        if type(state) is str:
            return getattr(sys, state)
        buffer, options, _, mode, _ = state
        if existing is not None and existing.buffer is buffer:
            return existing
        file: Any = io.TextIOWrapper.__new__(cls)
        io.TextIOWrapper.__init__(file, buffer, *options)
        if mode is not None:
            file.mode = mode
        return file

    def restore(self, obj: Any, state: Any) -> None:
        if type(state) is not tuple or not obj.seekable():
            return
        _, _, ahead, _, cookie = state
        if cookie is not None:
            obj.seek(cookie)
        elif ahead is not None:
            cpython.set_read_ahead(obj, *ahead)
        else:
            obj.seek(obj.buffer.tell())  # so that no second byte order mark is written


class _Decompressors(SnapshotRule):
    """The raw part of a gzip, bz2 or lzma file that is being read. A restore decompresses up to its position again."""

    def capture(self, obj: Any) -> object:
        if obj.closed:
            return None
        if type(obj).__module__ == "gzip":
            return (obj._fp.file,), {}, obj._pos
        return (obj._fp, obj._decomp_factory, obj._trailing_error), obj._decomp_args, obj._pos

    def create(self, cls: type, state: Any, existing: Any) -> object:
        return _closed(io.RawIOBase) if state is None else cls(*state[0], **state[1])

    def restore(self, obj: Any, state: Any) -> None:
        if state is not None:
            obj._rewind()
            obj.seek(state[2])


def _cookie(file: Any) -> int | None:
    try:
        return file.tell()
    except OSError:  # it is being iterated
        return None


def register() -> None:
    register_rule(io.FileIO, _RawFiles())
    for module in ("_compression", "compression._common._streams"):  # its name from Python 3.14 on
        register_rule(f"{module}.DecompressReader", _Decompressors())
    register_rule(io.TextIOWrapper, _TextFiles())
    for cls in (io.BufferedReader, io.BufferedWriter, io.BufferedRandom):
        register_rule(cls, _BufferedFiles())
