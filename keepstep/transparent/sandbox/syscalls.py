"""Performs a child process's file system call in the view, and decodes its network calls."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
from collections.abc import Callable, Iterator

from keepstep.system.linux import O_PATH
from keepstep.transparent.sandbox import kernel, paths
from keepstep.transparent.sandbox.network.peers import SocketAddress
from keepstep.transparent.sandbox.originals import posix
from keepstep.transparent.sandbox.shadow import ShadowEntry
from keepstep.transparent.sandbox.view import View

# fmt: off
_X86_64 = {
    2: "open", 4: "stat", 6: "lstat", 21: "access", 76: "truncate", 82: "rename", 83: "mkdir", 84: "rmdir",
    85: "creat", 86: "link", 87: "unlink", 88: "symlink", 90: "chmod", 92: "chown", 94: "lchown", 132: "utime",
    133: "mknod", 235: "utimes", 257: "openat", 258: "mkdirat", 259: "mknodat", 260: "fchownat", 262: "fstatat",
    263: "unlinkat", 264: "renameat", 265: "linkat", 266: "symlinkat", 268: "fchmodat", 269: "faccessat",
    280: "utimensat", 316: "renameat2", 332: "statx", 439: "faccessat2", 452: "fchmodat2",
    91: "fchmod", 93: "fchown", 188: "setxattr", 189: "lsetxattr", 190: "fsetxattr", 197: "removexattr",
    198: "lremovexattr", 199: "fremovexattr",
}
_AARCH64 = {
    33: "mknodat", 34: "mkdirat", 35: "unlinkat", 36: "symlinkat", 37: "linkat", 38: "renameat", 45: "truncate",
    48: "faccessat", 53: "fchmodat", 54: "fchownat", 56: "openat", 79: "fstatat", 88: "utimensat",
    276: "renameat2", 291: "statx", 439: "faccessat2", 452: "fchmodat2",
    52: "fchmod", 55: "fchown", 5: "setxattr", 6: "lsetxattr", 7: "fsetxattr", 14: "removexattr",
    15: "lremovexattr", 16: "fremovexattr",
}
# fmt: on
#: The audit identifier, the number of seccomp(2) and the calls to intercept. None on other machines.
ARCHITECTURE = {"x86_64": (0xC000003E, 317, _X86_64), "aarch64": (0xC00000B7, 277, _AARCH64)}.get(
    os.uname().machine
)
CLOSE = 3 if os.uname().machine == "x86_64" else 57
CONNECT = 42 if os.uname().machine == "x86_64" else 203
SEND_TO = 44 if os.uname().machine == "x86_64" else 206
READS = ("stat", "lstat", "fstatat", "statx", "access", "faccessat", "faccessat2")

_STAT_BYTES, _STATX_BYTES = 144 if os.uname().machine == "x86_64" else 128, 256
_PLAIN = ("stat", "lstat", "creat")  # their names only look like those of the calls that take a directory
_ON_DESCRIPTOR = ("fchmod", "fchown", "fsetxattr", "fremovexattr")
_RENAME_NOREPLACE = 1
_MAX_PATH_BYTES = 4096
_SOCKADDR_BYTES = 28


@contextlib.contextmanager
def _memory(pid: int) -> Iterator[int]:
    descriptor = posix.open(f"/proc/{pid}/mem", os.O_RDWR)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def destination(pid: int, number: int, arguments: list[int]) -> SocketAddress | None:
    """Return the internet address that a call of `connect` or `sendto` names, if any. Raises OSError."""
    pointer = arguments[1] if number == CONNECT else arguments[4]
    with _memory(pid) as memory:
        data = os.pread(memory, _SOCKADDR_BYTES, pointer)
    return SocketAddress.from_struct(data, "tcp" if number == CONNECT else "udp")


class SystemCall:
    """One intercepted call.

    Args:
        add_descriptor: Gives the caller a copy of a descriptor, with these open flags, and returns its number.
    """

    def __init__(
        self,
        view: View,
        pid: int,
        number: int,
        arguments: list[int],
        add_descriptor: Callable[[int, int], int],
    ) -> None:
        assert ARCHITECTURE is not None
        self._view, self._pid, self._number, self._add_descriptor = view, pid, number, add_descriptor
        self._name = ARCHITECTURE[2][number]
        self._arguments = list(arguments)  # consumed from the front
        self._takes_directory = self._name.endswith(("at", "at2", "statx")) and self._name not in _PLAIN

    def perform(self) -> int | None:
        """Return the call's result, or None to let the kernel run it. Raises OSError for the caller."""
        name = self._name
        if name.startswith("symlink"):
            return self._symlink(self._text(self._arguments.pop(0)))
        if name in _ON_DESCRIPTOR or (name == "utimensat" and not self._arguments[1]):
            descriptor = ctypes.c_int(self._arguments[0]).value
            return 0 if self._view.is_jobs_file(f"/proc/{self._pid}/fd/{descriptor}") else None
        if (path := self._path()) is None:
            return None
        if "xattr" in name:  # programs set modes this way, and fall back on chmod
            if self._view.is_shared(self._view.find(path)):
                return None
            raise kernel.error(errno.ENOTSUP)
        if name in ("open", "openat", "creat"):
            return self._open(path)
        if name in READS:
            return self._status(path)
        entry = self._view.find(path.rstrip("/") or path, follow=name == "truncate" or "chmod" in name)
        if name.startswith(("rename", "link")):
            return self._rename_or_link(entry)
        argument = self._arguments[0]
        if self._view.is_shared(entry) or (name.startswith("mkdir") and self._is_temporary(entry, argument)):
            return None
        if name.startswith("mkdir"):
            self._view.make_directory(entry, argument & 0o7777)
        elif name.startswith("mknod"):
            posix.mknod(self._view.for_creation(entry), argument & 0xFFFF)
        elif name in ("unlink", "unlinkat", "rmdir"):
            directory = name == "rmdir" or (name == "unlinkat" and bool(argument & kernel.AT_REMOVEDIR))
            self._view.remove(entry, directory=directory)
        elif name == "truncate":
            posix.truncate(self._view.for_open(entry, os.O_WRONLY), argument)
        elif (location := self._view.for_metadata(entry)) is not None and "chmod" in name:
            posix.chmod(location, argument & 0o7777)
        return 0

    def _text(self, address: int) -> str:
        with _memory(self._pid) as memory:
            return os.fsdecode(os.pread(memory, _MAX_PATH_BYTES, address).partition(b"\0")[0])

    def _path(self) -> str | None:
        """Consume a path argument and make it absolute. None means that the call is about a descriptor."""
        directory = ctypes.c_int(self._arguments.pop(0)).value if self._takes_directory else kernel.AT_FDCWD
        address = self._arguments.pop(0)
        if not address or not (path := self._text(address)):
            return None
        if path.startswith("/"):
            return path
        link = "cwd" if directory == kernel.AT_FDCWD else f"fd/{directory}"
        return f"{posix.readlink(f'/proc/{self._pid}/{link}')}/{path}"

    def _is_temporary(self, entry: ShadowEntry, mode: int) -> bool:
        return not paths.status(entry.location) and self._view.places.share_if_temporary(entry.path, mode)

    def _open(self, path: str) -> int | None:
        flags, mode = (value & 0xFFFFFFFF for value in self._arguments[:2])
        if self._name == "creat":
            flags, mode = os.O_WRONLY | os.O_CREAT | os.O_TRUNC, flags
        exclusive = bool(flags & os.O_CREAT and flags & os.O_EXCL)
        entry = self._view.find(path, follow=not exclusive and not flags & os.O_NOFOLLOW)
        if exclusive and self._is_temporary(entry, mode):
            return None
        location = self._view.for_open(entry, flags)
        if flags & os.O_DIRECTORY and not flags & (O_PATH | os.O_ACCMODE):
            location = self._view.shadow.listing(entry)
        if location == entry.path and not path.startswith(self._view.shadow.root):
            return None
        # A descriptor from O_PATH cannot be passed on. Opening a FIFO must not block this thread.
        descriptor = posix.open(location, flags & ~O_PATH | os.O_NONBLOCK, mode & 0o7755)
        try:
            os.set_blocking(descriptor, not flags & os.O_NONBLOCK)
            return self._add_descriptor(descriptor, flags)
        finally:
            os.close(descriptor)

    def _status(self, path: str) -> int | None:
        name, arguments = self._name, self._arguments
        flags = {"fstatat": arguments[1], "statx": arguments[0], "faccessat2": arguments[1]}.get(name, 0)
        entry = self._view.find(path, follow=name != "lstat" and not flags & kernel.AT_SYMLINK_NOFOLLOW)
        # The job's files are hidden only from Python.
        if entry.location == entry.path and not path.startswith(self._view.shadow.root):
            return None
        if "access" in name:
            posix.stat(entry.location)
            return 0
        position, size = (2, _STATX_BYTES) if name == "statx" else (0, _STAT_BYTES)
        result = ctypes.create_string_buffer(size)
        start = [kernel.AT_FDCWD, entry.location] if self._takes_directory else [entry.location]
        kernel.call("syscall", self._number, *start, *arguments[:position], result, arguments[position + 1])
        with _memory(self._pid) as memory:
            os.pwrite(memory, result.raw, arguments[position])
        return 0

    def _symlink(self, target: str) -> int | None:
        if (path := self._path()) is None or self._view.is_shared(
            entry := self._view.find(path, follow=False)
        ):
            return None
        posix.symlink(target, self._view.for_creation(entry))
        return 0

    def _rename_or_link(self, source: ShadowEntry) -> int | None:
        if (path := self._path()) is None:
            return None
        target = self._view.find(path.rstrip("/") or path, follow=False)
        if self._view.is_shared(source) and self._view.is_shared(target):
            return None
        flags = self._arguments[0] & 0xFFFFFFFF if self._name == "renameat2" else 0
        if flags & ~_RENAME_NOREPLACE:
            raise kernel.error(errno.EINVAL)
        if flags and paths.status(target.location):
            raise kernel.error(errno.EEXIST)
        (self._view.link if self._name.startswith("link") else self._view.rename)(source, target)
        return 0
