"""The one set of patches that watches which files a script's setup uses. Must not import torch.

Its listeners build the `SetupInputs` of both modes, and transparent mode's `History` and `InputRecord`. An audit hook
would see more files, but could never be removed.
"""

from __future__ import annotations

import builtins
import functools
import os
from collections.abc import Callable
from typing import Any

from keepstep.core.launch import MODEL_AWARE
from keepstep.patching.builtin_functions import unredirected
from keepstep.patching.patches import Patches
from keepstep.system.code_origin import library_folders
from keepstep.worker.process import mode

WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC


class SetupListener:
    """Learns about the calls of all threads. Paths are absolute, and spelled as the script does."""

    serves_model_aware_mode = False

    def opened(self, path: str, *, writes: bool, descriptor: int | None = None) -> None:
        """The setup opens a file. Only the built-in `open` gives a `descriptor`."""

    def looked_up(self, path: str, *, found: bool) -> None:
        """The setup has asked whether a file exists, or has tried to read it."""

    def created(self, path: str) -> None:
        """The setup tries to create or replace a file."""

    def made_directory(self, path: str) -> None:
        """The setup tries to create a directory."""

    def stop(self) -> None:
        """Stop listening, and remove any patches of this listener's own."""
        setup_recorder().detach(self)


class SetupRecorder:
    """Patches `open` for as long as it has a listener. Child processes are not watched."""

    def __init__(self) -> None:
        self._listeners: tuple[SetupListener, ...] = ()
        self._patches = Patches()
        self._pid = os.getpid()
        self._unpatched_access = unredirected(os.access)

    def attach(self, listener: SetupListener) -> None:
        if not self._listeners:
            self._pid = os.getpid()
            self._patches = Patches()
            self._patches.function(builtins, "open", self._open)
            self._patches.spread()
        self._listeners += (listener,)

    def detach(self, listener: SetupListener) -> None:
        if listener in self._listeners:
            self._listeners = tuple(other for other in self._listeners if other is not listener)
            if not self._listeners:
                self._patches.remove()

    def watch_os_functions(self, patches: Patches) -> None:
        """Also watch the functions of `os`, until `patches` are removed. They slow imports down."""
        patches.function(os, "mkdir", self._mkdir)
        for name in ("stat", "lstat"):
            patches.function(os, name, self._look)
        patches.function(os, "access", self._access)
        patches.function(os, "open", self._os_open)
        for name in ("rename", "replace"):
            patches.function(os, name, self._rename)
        patches.spread()

    def call_native(self, path: str, flags: int, original: Callable[[str | None], Any]) -> Any:
        """Watch a call of native code that opens `path`."""
        writes = bool(flags & WRITE_FLAGS)
        for listener, absolute in self._recipients(path):
            listener.opened(absolute, writes=writes)
            if writes:
                listener.created(absolute)
            else:
                listener.looked_up(absolute, found=self._unpatched_access(path, os.F_OK))
        return original(None)

    def _recipients(self, given: object, dir_fd: int | None = None) -> list[tuple[SetupListener, str]]:
        """Return each listener with the absolute form of a path argument, or nothing if that is not watched."""
        if dir_fd is not None or not isinstance(given, str | bytes | os.PathLike):
            return []
        path = os.fsdecode(given)
        # Imports look up tens of thousands of installed files.
        if path.startswith(("/proc/", "/sys/", *library_folders())) and "/.." not in path:
            return []
        if os.getpid() != self._pid or not _can_name_a_file(path):
            return []
        if mode.chosen() == MODEL_AWARE:
            for listener in self._listeners:
                if not listener.serves_model_aware_mode:
                    listener.stop()
        try:
            path = os.path.abspath(path)
        except OSError:  # the working directory is gone
            return []
        return [(listener, path) for listener in self._listeners]

    def _note_lookup(self, given: object, dir_fd: int | None, *, found: bool) -> None:
        for listener, path in self._recipients(given, dir_fd):
            listener.looked_up(path, found=found)

    def _note_creation(self, given: object, dir_fd: int | None = None) -> None:
        for listener, path in self._recipients(given, dir_fd):
            listener.created(path)

    def _look(self, original: Any, /, path: Any, *args: Any, **kwargs: Any) -> Any:
        try:
            result = original(path, *args, **kwargs)
        except FileNotFoundError:
            self._note_lookup(path, kwargs.get("dir_fd"), found=False)
            raise
        self._note_lookup(path, kwargs.get("dir_fd"), found=True)
        return result

    def _access(self, original: Any, /, path: Any, *args: Any, **kwargs: Any) -> Any:
        result = original(path, *args, **kwargs)
        self._note_lookup(path, kwargs.get("dir_fd"), found=result or self._unpatched_access(path, os.F_OK))
        return result

    def _os_open(self, original: Any, /, path: Any, flags: int, *args: Any, **kwargs: Any) -> Any:
        for listener, absolute in self._recipients(path, kwargs.get("dir_fd")):
            listener.opened(absolute, writes=bool(flags & WRITE_FLAGS))
        if not flags & os.O_CREAT:
            return self._look(original, path, flags, *args, **kwargs)
        self._note_creation(path, kwargs.get("dir_fd"))
        return original(path, flags, *args, **kwargs)

    def _open(self, original: Any, /, file: Any, mode: Any = "r", *args: Any, **kwargs: Any) -> Any:
        if isinstance(mode, str) and "r" in mode:
            opened = self._look(original, file, mode, *args, **kwargs)
        else:
            self._note_creation(file)
            opened = original(file, mode, *args, **kwargs)
        for listener, path in self._recipients(file):
            listener.opened(path, writes=opened.writable(), descriptor=opened.fileno())
        return opened

    def _rename(self, original: Any, /, src: Any, dst: Any, **options: Any) -> None:
        original(src, dst, **options)
        self._note_creation(dst, options.get("dst_dir_fd"))

    def _mkdir(self, original: Any, /, path: Any, *args: Any, **kwargs: Any) -> None:
        for listener, folder in self._recipients(path, kwargs.get("dir_fd")):
            listener.made_directory(folder)
        original(path, *args, **kwargs)


def _can_name_a_file(path: str) -> bool:
    """Python rejects any other path with ValueError. The script may expect that, but a listener's later calls do not."""
    try:
        return b"\0" not in os.fsencode(path)
    except UnicodeEncodeError:
        return False


@functools.cache
def setup_recorder() -> SetupRecorder:
    """Return the recorder of this process."""
    return SetupRecorder()
