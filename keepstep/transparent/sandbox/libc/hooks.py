"""Loads the library of hooks, and holds the state that it reads."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import mmap
import os
import re
import secrets
import threading
from collections.abc import Iterable, Iterator

from keepstep.native.libraries import copy_hooks, load_hooks
from keepstep.transparent.sandbox import kernel, paths
from keepstep.transparent.sandbox.originals import posix
from keepstep.transparent.sandbox.view import View

#: Where the shared state starts in the file that holds the library.
STATE_OFFSET = 1 << 20

_PRELOAD_SEPARATOR = re.compile(r"[\s:]")
_Path = ctypes.c_char * 4096


class _State(ctypes.Structure):
    """`struct state` of sandbox.h."""

    shared_bytes: int
    _fields_ = (
        ("is_active", ctypes.c_uint64),
        ("exempt_thread", ctypes.c_uint64),
        ("shared_bytes", ctypes.c_uint64),
        ("spool", _Path),
        ("versions", _Path),
        ("versions_mount", _Path),
        ("root", _Path),
        ("system_temporary", _Path),
        ("temporary_names", _Path),
        ("shared", ctypes.c_ubyte * (1 << 16)),
    )

    def share(self, folder: str) -> None:
        """Let native writes to a directory reach the real files, without an entry in the undo log."""
        item = os.fsencode(folder) + b"\0"
        if b"\0" + item in b"\0" + bytes(self.shared):
            return
        start = self.shared_bytes
        end = start + len(item)
        if end > len(self.shared):
            raise OSError(errno.ENOSPC, "The sandbox cannot share more cache directories", folder)
        self.shared[start:end] = item
        self.shared_bytes = end


def _copy_with_state() -> tuple[int, _State]:
    """Return a copy of the library, and its state. Programs load this file, so it stays open."""
    descriptor = copy_hooks()
    os.ftruncate(descriptor, STATE_OFFSET + ctypes.sizeof(_State))
    return descriptor, _State.from_buffer(mmap.mmap(descriptor, ctypes.sizeof(_State), offset=STATE_OFFSET))


class RecordingHooks:
    """The library as a rank's programs get it, to log their changes. It patches nothing in this process.

    The arguments are those of `ChangeSpool`, and the directories whose files are not the script's.

    Raises:
        OSError: If the library was not built, or cannot be loaded.
    """

    def __init__(self, spool: str, versions: str, versions_mount: str, unlogged: Iterable[str]) -> None:
        descriptor, state = _copy_with_state()
        state.spool = os.fsencode(spool)
        state.versions = os.fsencode(versions)
        state.versions_mount = os.fsencode(versions_mount.rstrip("/"))
        for folder in unlogged:
            state.share(folder)
        library = load_hooks(descriptor)
        self._own_path: str = library._name
        self._lasting_path = ""
        self._suits = library.keepstep_suits
        self._suits.restype = ctypes.c_bool

    def path_in(self, folder: str) -> str:
        """Return the library's path for a program, which may start another just after this process was killed.

        So it is a copy in the agent's `folder`, unless that is full or its files cannot be executed.
        """
        if not posix.access(self._lasting_path, os.X_OK):  # a cleanup may have removed it
            self._lasting_path = ""
            with contextlib.suppress(OSError):
                if not posix.statvfs(folder).f_flag & os.ST_NOEXEC and not _PRELOAD_SEPARATOR.search(folder):
                    paths.copy_file(self._own_path, path := f"{folder}/hooks-{secrets.token_hex(8)}.so")
                    posix.chmod(path, 0o700)
                    self._lasting_path = path
        return self._lasting_path or self._own_path

    def suits(self, program: str) -> bool:
        """Return whether a program can load the library."""
        return bool(self._suits(os.fsencode(program), 0))


class LibcHooks:
    """Gives native code and programs the view's changes. Create it before Python's functions are patched.

    Raises:
        OSError: If the library was not built, or cannot be loaded.
    """

    def __init__(self, view: View) -> None:
        places = view.places
        descriptor, self._state = _copy_with_state()
        self._state.root = os.fsencode(view.shadow.root)
        self._state.system_temporary = os.fsencode(places.system_temporary)
        self._state.temporary_names = os.fsencode(places.temporary_names)
        self._state.is_active = True
        for folder in (*places.own, *places.caches()):
            self._state.share(folder)
        kernel.keep_originals("statx", "syscall")
        load_hooks(descriptor)
        view.on_shared = self._state.share

    @contextlib.contextmanager
    def exempting_thread(self) -> Iterator[None]:
        """Let the calling thread's native calls pass, and its programs start without the hooks."""
        self._state.exempt_thread = threading.get_ident()
        try:
            yield
        finally:
            self._state.exempt_thread = 0

    def stop(self) -> None:
        """Make the hooks pass all calls on, also in children."""
        self._state.is_active = False
