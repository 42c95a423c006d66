"""Socket addresses, and whether the script's own processes listen on them."""

from __future__ import annotations

import _socket
import contextlib
import os
import socket
import struct
from dataclasses import dataclass
from typing import Any

from keepstep.transparent.sandbox.originals import files, posix

INTERNET_FAMILIES = (socket.AF_INET, socket.AF_INET6)
_DNS_PORT = 53


@dataclass(frozen=True, slots=True)
class SocketAddress:
    """A host and a port. Without a port, `host` is the path of a Unix socket, or `@` and its abstract name."""

    host: str
    port: int | None = None
    protocol: str = "tcp"

    @classmethod
    def from_argument(cls, sock: socket.socket, address: Any) -> SocketAddress | None:
        """Parse the argument of a socket's method. Returns None for another family, or if the method will reject it."""
        with contextlib.suppress(TypeError, ValueError, LookupError):
            if sock.family in INTERNET_FAMILIES:
                protocol = "tcp" if sock.type == socket.SOCK_STREAM else "udp"
                return cls(os.fsdecode(address[0]), int(address[1]), protocol)
            if sock.family == socket.AF_UNIX:
                return cls(os.fsdecode(address).replace("\0", "@"))
        return None

    @classmethod
    def from_struct(cls, data: bytes, protocol: str) -> SocketAddress | None:
        """Parse a `struct sockaddr`. Returns None unless it is an internet address."""
        (family,) = struct.unpack_from("H", data)
        if family not in INTERNET_FAMILIES:
            return None
        host = data[4:8] if family == socket.AF_INET else data[8:24]
        return cls(socket.inet_ntop(family, host), int.from_bytes(data[2:4], "big"), protocol)

    def __str__(self) -> str:
        if self.port is None:
            return self.host
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    def is_on_this_host(self) -> bool:
        """Return whether the host is one of this machine's addresses, which are those that can be bound."""
        family = socket.AF_INET6 if ":" in self.host else socket.AF_INET
        try:
            with contextlib.closing(_socket.socket(family, socket.SOCK_DGRAM)) as probe:
                probe.bind((self.host, 0))
        except OSError:
            return False
        return True

    def is_service(self, script_pid: int) -> bool:
        """Return whether this is neither a name server, nor a listener of that process or of its descendants."""
        if self.port in (0, _DNS_PORT):  # getaddrinfo connects to port 0 to sort its results
            return False
        listeners = {f"socket:[{inode}]" for inode in self._listener_inodes()}
        return not listeners or not listeners <= _open_files(script_pid)

    def _listener_inodes(self) -> list[str]:
        if self.port is None:  # a connection that is yet to be accepted has the path too, but no inode
            return [row[6] for row in _table("unix") if " ".join(row[7:]) == self.host and row[6] != "0"]
        if not self.is_on_this_host():
            return []
        return [
            inode
            for table in (self.protocol, f"{self.protocol}6")
            for _, local, remote, *_, inode in (row[:10] for row in _table(table))
            if local.endswith(f":{self.port:04X}") and remote.endswith(":0000")
        ]


def socket_inode(descriptor: int) -> int | None:
    """Return what identifies an open socket. Its Python object does not, because TLS replaces that."""
    try:
        return posix.fstat(descriptor).st_ino
    except OSError:
        return None


def _read(path: str) -> str:
    """Return a file of /proc, which is empty if its process has exited or its protocol is disabled."""
    with contextlib.suppress(OSError), files.open(path, "rb") as file:
        return os.fsdecode(file.read())
    return ""


def _table(name: str) -> list[list[str]]:
    return [line.split() for line in _read(f"/proc/net/{name}").splitlines()[1:]]


def _open_files(root_pid: int) -> set[str]:
    """Return the targets of the descriptors of a process and its descendants."""
    children: dict[str, list[str]] = {}
    for pid in filter(str.isdigit, posix.listdir("/proc")):
        if status := _read(f"/proc/{pid}/stat"):
            parent = status.rpartition(")")[2].split()[1]
            children.setdefault(parent, []).append(pid)
    found: set[str] = set()
    pending = [str(root_pid)]
    while pending:
        pid = pending.pop()
        pending += children.pop(pid, ())
        with contextlib.suppress(OSError):  # the process has exited
            for descriptor in posix.listdir(f"/proc/{pid}/fd"):
                with contextlib.suppress(OSError):  # it has closed the descriptor
                    found.add(posix.readlink(f"/proc/{pid}/fd/{descriptor}"))
    return found
