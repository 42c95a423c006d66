"""The Linux calls that the `os` module lacks. All raise OSError."""

from __future__ import annotations

import ctypes
import os
import struct

AT_FDCWD, AT_SYMLINK_NOFOLLOW, AT_REMOVEDIR = -100, 0x100, 0x200
# Two invalid descriptors. A call with the first as its directory passes the sandbox's seccomp filter, and the kernel
# ignores it beside an absolute path. Closing the second succeeds if that filter is present.
UNFILTERED = -0x6B01
FILTER_PROBE = -0x6B02

_STATX_BTIME, _STATX_BTIME_OFFSET = 0x800, 80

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


def keep_originals(*names: str) -> None:
    """Look these functions up before the hooks of `libc/` are loaded. ctypes remembers them."""
    for name in names:
        getattr(libc, name, None)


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
