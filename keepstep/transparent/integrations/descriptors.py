"""Lets snapshots recognize the descriptors that the script gets from `os`, `mkstemp` and `fileno()`.

A replacement numbers its descriptors differently, so a restored integer would silently read or write another file.
Only its type can tell a descriptor from any other integer.
"""

from __future__ import annotations

import _io
import contextlib
import fcntl
import io
import os
import stat
import sys
import weakref
from collections.abc import Callable
from types import FrameType, ModuleType
from typing import Any

from keepstep.patching.declarations import Adapter, Integration
from keepstep.patching.patches import Patches
from keepstep.system.code_origin import CodeOrigin, origin_of
from keepstep.transparent.journal.outputs import output_tracker
from keepstep.transparent.snapshot.rules import SnapshotRule, register_rule

# No process can have this descriptor. -1 would not do, because `mmap` takes it for anonymous memory.
_INVALID = 2**31 - 1
_STANDARD_STREAMS = ("<stdin>", "<stdout>", "<stderr>")  # the `path` of their duplicates
# The sandbox puts a stand-in at `io.FileIO`.
_FILE_TYPES = (_io.FileIO, io.BufferedReader, io.BufferedWriter, io.BufferedRandom, io.TextIOWrapper)
# These functions of the standard library only pass a descriptor on to their caller.
_PASSING_ON = ("mkstemp", "_mkstemp_inner", "func_wrapper", "fileno")
_NO_NAME = "this descriptor's pipe, socket or removed file cannot be opened again"


class _PlainOutside(int):
    """An integer whose type matters only to snapshots."""

    def __deepcopy__(self, memo: object = None) -> int:
        return self

    __copy__ = __deepcopy__

    def __reduce__(self) -> tuple[Any, ...]:
        return int, (int(self),)  # the script's files must load without Keepstep


class FileDescriptor(_PlainOutside):
    """A descriptor that the script owns.

    Attributes:
        opened: Its file's status when it was made, or None if it never had a file.
        source: The number that `os.dup` has made it from.
        is_emptied: Whether a restore had to create its file again, which the script may read.
    """

    source: int | None = None
    is_emptied = False
    path = ""
    flags = 0
    opened: os.stat_result | None = None

    @classmethod
    def of(cls, number: int, path: str, flags: int) -> FileDescriptor:
        descriptor = cls(number)
        descriptor.note_file(path, flags)
        return descriptor

    def note_file(self, path: str, flags: int) -> None:
        self.path = path
        self.flags = flags & ~(os.O_TRUNC | os.O_EXCL)
        self.opened = None if self == _INVALID else os.fstat(self)

    def status(self) -> os.stat_result | None:
        """Return its file's status, or None if the script has closed it. Another file may have the number by then."""
        with contextlib.suppress(OSError):
            if self.opened is not None and os.path.samestat(found := os.fstat(self), self.opened):
                return found
        return None


class FileNumber(_PlainOutside):
    """A result of `fileno()`. `file` returns its file object, or None once that is gone."""

    file: Callable[[], Any]


def _has_no_name(found: os.stat_result) -> bool:
    return found.st_nlink == 0 or stat.S_ISFIFO(found.st_mode) or stat.S_ISSOCK(found.st_mode)


def _current_path(descriptor: FileDescriptor) -> str | None:
    """Return the name under which an open descriptor's file can be opened again, if it has one."""
    if (found := descriptor.status()) is None or _has_no_name(found):
        return None
    if _is_named(descriptor, descriptor.path):
        return descriptor.path
    renamed = os.readlink(f"/proc/self/fd/{descriptor}")
    # A replacement's descriptor from its warm-up may lead through the sandbox, where a file has another identity.
    return renamed if _is_named(descriptor, renamed) else descriptor.path


def _is_named(descriptor: int, path: str) -> bool:
    try:
        return os.path.samestat(os.fstat(descriptor), os.stat(path))
    except OSError:
        return False


class _DescriptorRule(SnapshotRule):
    """The state is (path, flags, position, whether the path leads to the file), or None once it is closed."""

    why_rest_is_left_out = "it identifies the file in this process"

    def capture(self, obj: FileDescriptor) -> object:
        if (found := obj.status()) is None:
            return None
        if obj.path in _STANDARD_STREAMS:
            return obj.path, obj.flags, None, True
        position = None
        if stat.S_ISREG(found.st_mode):
            with contextlib.suppress(OSError):  # as with O_PATH
                position = os.lseek(obj, 0, os.SEEK_CUR)
            if obj.flags & os.O_ACCMODE != os.O_RDONLY:
                output_tracker.note_descriptor(obj)
        path = _current_path(obj)
        return path or obj.path, obj.flags, position, path is not None

    def omission_reason(self, obj: FileDescriptor) -> str | None:
        if (found := obj.status()) is None:
            return f"{obj.path} could not be opened again" if obj == _INVALID and obj.path else None
        if obj.path in _STANDARD_STREAMS:
            return None
        if _has_no_name(found):
            return _NO_NAME
        if obj.is_emptied:
            return f"{obj.path} was missing, and has been created again"
        if obj.source is not None and stat.S_ISREG(found.st_mode) and _is_named(obj.source, obj.path):
            return "after a recovery, this duplicate may no longer share its position with its source"
        return None

    def create(self, cls: type, state: Any, existing: FileDescriptor | None) -> object:
        if state is None:
            return FileDescriptor(_INVALID)
        path, flags, position, is_named = state
        is_same = existing is not None and (existing.path, existing.flags) == (path, flags)
        # Leaving the sandbox has moved a written descriptor to the real file, which has another identity.
        if existing is not None and is_same and (existing.status() or _is_named(existing, path)):
            existing.note_file(path, flags)
            return existing
        if path in _STANDARD_STREAMS:
            return FileDescriptor.of(os.dup(_STANDARD_STREAMS.index(path)), path, flags)
        # The script may never use the descriptor again, so a missing file must not cost the recovery.
        with contextlib.suppress(OSError):
            if is_named:
                is_missing = not os.path.exists(path)
                descriptor = FileDescriptor.of(os.open(path, flags, 0o666), path, flags)
                descriptor.is_emptied = is_missing and bool(position) and flags & os.O_ACCMODE == os.O_RDWR
                return descriptor
        return FileDescriptor.of(_INVALID, path, flags)

    def restore(self, obj: FileDescriptor, state: Any) -> None:
        if obj != _INVALID:
            _, _, position, _ = state
            if position is not None:
                os.lseek(obj, position, os.SEEK_SET)


class _FileNumberRule(SnapshotRule):
    """The state is the file object, or None if that is closed or cannot be opened again."""

    why_rest_is_left_out = "it identifies the file in this process"

    def capture(self, obj: FileNumber) -> object:
        found = self._status(obj)
        return None if found is None or _has_no_name(found) else obj.file()

    def omission_reason(self, obj: FileNumber) -> str | None:
        found = self._status(obj)
        return _NO_NAME if found is not None and _has_no_name(found) else None

    def _status(self, obj: FileNumber) -> os.stat_result | None:
        with contextlib.suppress(OSError, ValueError):  # closed or detached
            if (file := obj.file()) is not None:
                return os.fstat(file.fileno())
        return None

    def create(self, cls: type, state: Any, existing: FileNumber | None) -> object:
        if existing is not None and self.capture(existing) is state:
            return existing
        number = FileNumber(_INVALID if state is None else state.fileno())
        number.file = lambda: state  # nothing else in the snapshot may keep the file open
        return number


def _is_called_by_script_or_library(
    own_modules: str | tuple[str, ...] = (__name__, "keepstep.patching."),
) -> bool:
    """The standard library keeps its descriptors in objects that snapshots know. `own_modules` are no callers."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        origin = origin_of(frame.f_code.co_filename)
        if origin is CodeOrigin.KEEPSTEP:
            passes_on = frame.f_globals["__name__"].startswith(own_modules)
        elif origin is CodeOrigin.STANDARD_LIBRARY:
            passes_on = frame.f_code.co_name in _PASSING_ON
        else:
            return True
        if not passes_on:
            break
        frame = frame.f_back
    return False


def _open(original: Callable[..., int], /, path: Any, flags: int, *args: Any, **kwargs: Any) -> int:
    number = original(path, flags, *args, **kwargs)
    # The standard streams have fixed numbers. The sandbox and the journal patch this function too.
    if number <= 2 or not _is_called_by_script_or_library("keepstep."):
        return number
    folder = kwargs.get("dir_fd")
    name = os.fsdecode(path)
    if not os.path.isabs(name):
        name = os.path.join(os.getcwd() if folder is None else os.readlink(f"/proc/self/fd/{folder}"), name)
    return FileDescriptor.of(number, name, flags)


def _dup(original: Callable[[int], int], source: int, /) -> int:
    number = original(source)
    if number <= 2 or not _is_called_by_script_or_library():
        return number
    if source <= 2:
        return FileDescriptor.of(number, _STANDARD_STREAMS[source], 0)
    descriptor = FileDescriptor.of(
        number, os.readlink(f"/proc/self/fd/{number}"), fcntl.fcntl(number, fcntl.F_GETFL)
    )
    descriptor.source = int(source)
    return descriptor


def _pipe(original: Callable[..., tuple[int, int]], /, *flags: int) -> tuple[int, int]:
    reader, writer = original(*flags)
    if not _is_called_by_script_or_library():
        return reader, writer
    return FileDescriptor.of(reader, "a pipe", os.O_RDONLY), FileDescriptor.of(writer, "a pipe", os.O_WRONLY)


def _marking(original: Callable[[Any], int]) -> Callable[[Any], int]:
    # The outermost layer of a file marks the number last. A capture must begin there, to flush the buffers first.
    def fileno(self: Any, /) -> int:
        number = original(self)
        if not isinstance(number, int) or number <= 2 or not _is_called_by_script_or_library():
            return number
        marked = FileNumber(number)
        marked.file = weakref.ref(self)
        return marked

    return fileno


def _declare() -> None:
    register_rule(FileDescriptor, _DescriptorRule())
    register_rule(FileNumber, _FileNumberRule())


def _install(module: ModuleType, patches: Patches) -> None:
    patches.function(module, "open", _open)
    patches.function(module, "dup", _dup)
    patches.function(module, "pipe", _pipe)
    patches.function(module, "pipe2", _pipe)
    for cls in _FILE_TYPES:
        patches.builtin_method(cls, "fileno", _marking(cls.fileno))
    patches.spread()


INTEGRATIONS = (
    Integration(
        name="os.open",
        distributions=(),
        tested=(),
        purpose="Opens the file of a descriptor that the script keeps again, at the same position.",
        declare=_declare,
        adapters=(
            Adapter(
                module="os",
                targets=("open", "dup", "pipe", "pipe2"),
                install=_install,
                consequence="a descriptor that the script keeps may lead to another file after a recovery",
                before_torch=True,
            ),
        ),
    ),
)
