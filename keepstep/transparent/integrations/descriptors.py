"""Lets snapshots recognize the descriptors that the script gets from `os.open`.

A replacement numbers its descriptors differently, so a restored integer would silently read or write another file.
Only its type can tell a descriptor from any other integer.
"""

from __future__ import annotations

import contextlib
import os
import stat
import sys
from collections.abc import Callable
from types import FrameType, ModuleType
from typing import Any

from keepstep.inputs.code_origin import CodeOrigin, origin_of
from keepstep.patching.declarations import Adapter, Integration
from keepstep.patching.patches import Patches
from keepstep.transparent.journal.outputs import output_tracker
from keepstep.transparent.snapshot.rules import SnapshotRule, register_rule

# No process can have this descriptor. -1 would not do, because `mmap` takes it for anonymous memory.
_INVALID = 2**31 - 1


class FileDescriptor(int):
    """A result of `os.open`. `opened` is its file's status at that time, or None if it never had a file."""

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

    def __deepcopy__(self, memo: object = None) -> FileDescriptor:
        return self

    __copy__ = __deepcopy__

    def __reduce__(self) -> tuple[Any, ...]:
        return int, (int(self),)  # the script's files must load without Keepstep


def _current_path(descriptor: FileDescriptor) -> str | None:
    """Return the name under which an open descriptor's file can be opened again, if it has one."""
    if (found := descriptor.status()) is None or found.st_nlink == 0 or stat.S_ISFIFO(found.st_mode):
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
        if found.st_nlink == 0 or stat.S_ISFIFO(found.st_mode):
            return "this descriptor's pipe or removed file cannot be opened again"
        if obj.flags & os.O_APPEND and stat.S_ISREG(found.st_mode):
            return (
                "a recovery repeats one step's appends to this descriptor, unlike those to a file from open()"
            )
        return None

    def create(self, cls: type, state: Any, existing: FileDescriptor | None) -> object:
        if state is None:
            return FileDescriptor(_INVALID)
        path, flags, _, is_named = state
        is_same = existing is not None and (existing.path, existing.flags) == (path, flags)
        # Leaving the sandbox has moved a written descriptor to the real file, which has another identity.
        if existing is not None and is_same and (existing.status() or _is_named(existing, path)):
            existing.note_file(path, flags)
            return existing
        # The script may never use the descriptor again, so a missing file must not cost the recovery.
        with contextlib.suppress(OSError):
            if is_named:
                return FileDescriptor.of(os.open(path, flags, 0o666), path, flags)
        return FileDescriptor.of(_INVALID, path, flags)

    def restore(self, obj: FileDescriptor, state: Any) -> None:
        if obj != _INVALID:
            _, _, position, _ = state
            if position is not None:
                os.lseek(obj, position, os.SEEK_SET)


def _is_called_by_script_or_library() -> bool:
    """The standard library keeps its descriptors in objects that snapshots know."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and origin_of(frame.f_code.co_filename) is CodeOrigin.KEEPSTEP:
        frame = frame.f_back
    return frame is not None and origin_of(frame.f_code.co_filename) is not CodeOrigin.STANDARD_LIBRARY


def _open(original: Callable[..., int], /, path: Any, flags: int, *args: Any, **kwargs: Any) -> int:
    number = original(path, flags, *args, **kwargs)
    if number <= 2 or not _is_called_by_script_or_library():  # the standard streams have fixed numbers
        return number
    folder = kwargs.get("dir_fd")
    name = os.fsdecode(path)
    if not os.path.isabs(name):
        name = os.path.join(os.getcwd() if folder is None else os.readlink(f"/proc/self/fd/{folder}"), name)
    return FileDescriptor.of(number, name, flags)


def _install(module: ModuleType, patches: Patches) -> None:
    patches.function(module, "open", _open)
    patches.spread()


INTEGRATIONS = (
    Integration(
        name="os.open",
        distributions=(),
        tested=(),
        purpose="Opens the file of a descriptor that the script keeps again, at the same position.",
        declare=lambda: register_rule(FileDescriptor, _DescriptorRule()),
        adapters=(
            Adapter(
                module="os",
                targets=("open",),
                install=_install,
                consequence="a descriptor that the script keeps may lead to another file after a recovery",
                before_torch=True,
            ),
        ),
    ),
)
