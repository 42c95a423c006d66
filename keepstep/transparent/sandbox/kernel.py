"""The Linux calls that the `os` module lacks. All raise OSError."""

from __future__ import annotations

import contextlib
import ctypes
import os
import struct
from collections.abc import Iterator

CLONE_NEWNS, CLONE_NEWUSER = 0x20000, 0x10000000
MS_REMOUNT, MS_BIND, MS_REC, MS_UNBINDABLE, MS_SLAVE = 0x20, 0x1000, 0x4000, 1 << 17, 1 << 19
MNT_DETACH = 2
AT_FDCWD, AT_SYMLINK_NOFOLLOW, AT_REMOVEDIR = -100, 0x100, 0x200
CAP_SYS_ADMIN = 1 << 21

_AT_RECURSIVE, _SYS_MOUNT_SETATTR, _MOUNT_ATTR_RDONLY = 0x8000, 442, 1
_STATX_BTIME, _STATX_BTIME_OFFSET = 0x800, 80
_CAPABILITY_VERSION = 0x20080522

libc = ctypes.CDLL(None, use_errno=True)


def call(name: str, *arguments: object) -> int:
    """Call a function of the C library. Integers are passed as longs, and strings as paths."""
    converted = [
        os.fsencode(value)
        if isinstance(value, str)
        else ctypes.c_long(value)
        if isinstance(value, int)
        else value
        for value in arguments
    ]
    if (result := int(getattr(libc, name)(*converted))) == -1:
        code = ctypes.get_errno()
        raise OSError(code, f"{name}: {os.strerror(code)}")
    return result


def error(code: int, path: str | None = None) -> OSError:
    """Return the exception that the `os` module raises for this error number."""
    return OSError(code, os.strerror(code), path)


def mount(
    source: str, target: str, kind: str | None = None, flags: int = 0, options: str | None = None
) -> None:
    """Call mount(2)."""
    call("mount", source, target, kind, flags, options)


def make_read_only(target: str) -> None:
    """Make a mount and those under it read-only. Needs Linux 5.12."""
    attributes = struct.pack("4Q", _MOUNT_ATTR_RDONLY, 0, 0, 0)
    call("syscall", _SYS_MOUNT_SETATTR, AT_FDCWD, target, _AT_RECURSIVE, attributes, len(attributes))


def birth_time_ns(path: str, *, follow: bool = False) -> int | None:
    """Return when the file was created, or None if that is not known."""
    status = ctypes.create_string_buffer(256)
    try:
        call("statx", AT_FDCWD, path, 0 if follow else AT_SYMLINK_NOFOLLOW, _STATX_BTIME, status)
    except (OSError, AttributeError):
        return None
    if not struct.unpack_from("I", status)[0] & _STATX_BTIME:
        return None
    seconds, nanoseconds = struct.unpack_from("qI", status, _STATX_BTIME_OFFSET)
    return int(seconds * 10**9 + nanoseconds) or None


def capabilities() -> tuple[int, int]:
    """Return the calling thread's effective and permitted capabilities."""
    data = (ctypes.c_uint32 * 6)()
    call("capget", (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION, 0), data)
    return data[0] | data[3] << 32, data[1] | data[4] << 32


def set_capabilities(effective: int, permitted: int) -> None:
    """Set the calling thread's capabilities."""
    data = (ctypes.c_uint32 * 6)(effective, permitted, 0, effective >> 32, permitted >> 32, 0)
    call("capset", (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION, 0), data)


@contextlib.contextmanager
def privileged() -> Iterator[None]:
    """Make the calling thread's permitted capabilities effective."""
    effective, permitted = capabilities()
    if effective == permitted:
        yield
        return
    set_capabilities(permitted, permitted)
    try:
        yield
    finally:
        set_capabilities(effective, permitted)
