"""Loads the library of hooks, and holds the state that it reads."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import mmap
import os
import threading
from collections.abc import Iterator

from keepstep.native.libraries import copy_hooks, load_hooks
from keepstep.transparent.sandbox import kernel
from keepstep.transparent.sandbox.view import View

#: Where the shared state starts in the file that holds the library.
STATE_OFFSET = 1 << 20

_Path = ctypes.c_char * 4096


class _State(ctypes.Structure):
    """`struct state` of sandbox.h."""

    _fields_ = (
        ("is_active", ctypes.c_uint64),
        ("exempt_thread", ctypes.c_uint64),
        ("shared_bytes", ctypes.c_uint64),
        ("root", _Path),
        ("system_temporary", _Path),
        ("temporary_names", _Path),
        ("shared", ctypes.c_ubyte * (1 << 16)),
    )


class LibcHooks:
    """Gives native code and programs the view's changes. Create it before Python's functions are patched.

    Raises:
        OSError: If the library was not built, or cannot be loaded.
    """

    def __init__(self, view: View) -> None:
        places = view.places
        descriptor = copy_hooks()  # programs load this file, so it stays open
        os.ftruncate(descriptor, STATE_OFFSET + ctypes.sizeof(_State))
        memory = mmap.mmap(descriptor, ctypes.sizeof(_State), offset=STATE_OFFSET)
        self._state = _State.from_buffer(memory)
        self._state.root = os.fsencode(view.shadow.root)
        self._state.system_temporary = os.fsencode(places.system_temporary)
        self._state.temporary_names = os.fsencode(places.temporary_names)
        self._state.is_active = True
        for folder in (*places.own, *places.caches()):
            self._share(folder)
        kernel.keep_originals("statx", "syscall")
        load_hooks(descriptor)
        view.on_shared = self._share

    def _share(self, folder: str) -> None:
        """Let native writes to a directory reach the real files."""
        state = self._state
        item = os.fsencode(folder) + b"\0"
        if b"\0" + item in b"\0" + bytes(state.shared):
            return
        start = state.shared_bytes
        end = start + len(item)
        if end > len(state.shared):
            raise OSError(errno.ENOSPC, "The sandbox cannot share more cache directories", folder)
        state.shared[start:end] = item
        state.shared_bytes = end

    @contextlib.contextmanager
    def exempting_programs(self) -> Iterator[None]:
        """Let the calling thread start programs without the hooks."""
        self._state.exempt_thread = threading.get_ident()
        try:
            yield
        finally:
            self._state.exempt_thread = 0

    def stop(self) -> None:
        """Make the hooks pass all calls on, also in children."""
        self._state.is_active = False
