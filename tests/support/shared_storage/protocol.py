"""Requests and replies of the kernel's FUSE protocol, version 7.31. See `linux/fuse.h`."""

from __future__ import annotations

import contextlib
import os
import struct
from typing import NamedTuple

# fmt: off
OPERATIONS = {
    1: "lookup", 2: "forget", 3: "getattr", 4: "setattr", 5: "readlink", 6: "symlink", 8: "mknod", 9: "mkdir",
    10: "unlink", 11: "rmdir", 12: "rename", 13: "link", 14: "open", 15: "read", 16: "write", 17: "statfs",
    18: "release", 20: "fsync", 25: "flush", 26: "init", 27: "opendir", 28: "readdir", 29: "releasedir",
    30: "fsyncdir", 31: "getlk", 32: "setlk", 33: "setlkw", 34: "access", 35: "create", 36: "interrupt",
    42: "batch_forget",
}
# fmt: on
MAX_WRITE_BYTES = 1 << 17
_HEADER = struct.Struct("=IIQQIII4x")
_INVALIDATE_INODE = 2
_INVALIDATE_ENTRY = 3


class Request(NamedTuple):
    operation: str | None
    serial: int
    node: int
    uid: int
    gid: int
    body: bytes

    def fields(self, layout: str) -> tuple[int, ...]:
        return struct.unpack_from(f"={layout}", self.body)

    def names(self, offset: int = 0) -> list[str]:
        return os.fsdecode(self.body[offset:]).split("\0")[:-1]


class Device:
    """An open /dev/fuse."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        os.set_blocking(descriptor, False)  # a request is withdrawn when its process is killed

    def fileno(self) -> int:
        return self._descriptor

    def receive(self) -> Request | None:
        try:
            data = os.read(self._descriptor, MAX_WRITE_BYTES + 4096)
        except (BlockingIOError, FileNotFoundError):
            return None
        _, code, serial, node, uid, gid, _ = _HEADER.unpack_from(data)
        return Request(OPERATIONS.get(code), serial, node, uid, gid, data[_HEADER.size :])

    def reply(self, serial: int, error: int, body: bytes = b"") -> None:
        self._send(-error, serial, body)

    def invalidate_attributes(self, node: int) -> None:
        self._send(_INVALIDATE_INODE, 0, struct.pack("Qqq", node, -1, 0))

    def invalidate_name(self, parent: int, name: str) -> None:
        """Waits for the directory's lock, whose holder may be waiting for a reply."""
        encoded = os.fsencode(name)
        self._send(_INVALIDATE_ENTRY, 0, struct.pack("QI4x", parent, len(encoded)) + encoded + b"\0")

    def _send(self, code: int, serial: int, body: bytes) -> None:
        with contextlib.suppress(FileNotFoundError):  # the kernel no longer knows the request or the node
            os.write(self._descriptor, struct.pack("IiQ", 16 + len(body), code, serial) + body)
