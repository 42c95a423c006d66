"""Socket addresses, and whether the script's own processes listen on them."""

from __future__ import annotations

import _socket
import contextlib
import hashlib
import os
import socket
import struct
from dataclasses import dataclass
from typing import Any

from keepstep.transparent.sandbox.originals import files, posix

INTERNET_FAMILIES = (socket.AF_INET, socket.AF_INET6)
_DNS_PORT = 53
# The columns "Flags" and "Type" of /proc/net/unix.
_UNIX_LISTENING = "00010000"
_UNIX_DATAGRAM = "0002"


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


@dataclass(frozen=True, slots=True)
class ScriptListeners:
    """The addresses on which the script's process or its descendants listen.

    /proc alone does not tell. A listener may have exited, and a process with other privileges may not read its
    parent's descriptors. So these processes also record their sockets in `folder`, in one file for each address.
    """

    script_pid: int
    folder: str

    def note_bound(self, sock: socket.socket, requested: Any) -> None:
        """Record a socket that this process has just bound to the `requested` address."""
        # A Unix socket in the sandbox has another name for the kernel.
        name = requested if sock.family == socket.AF_UNIX and requested else sock.getsockname()
        if (address := SocketAddress.from_argument(sock, name)) is not None:
            self._record(address, {f"socket:[{socket_inode(sock.fileno())}]"})

    def is_service(self, peer: SocketAddress) -> bool:
        """Return whether `peer` is neither a name server nor the script's own."""
        if peer.port in (0, _DNS_PORT):  # getaddrinfo connects to port 0 to sort its results
            return False
        if peer.port is not None and not peer.is_on_this_host():
            return True
        listeners = {f"socket:[{inode}]" for inode in _listener_inodes(peer)}
        recorded = set(_read(self._path(peer)).split())
        if not listeners:
            # A service may be down or in another network namespace. But the script may also connect to its own
            # listener after that has exited: each fork reconnects the old proxies of a manager.
            return not recorded
        if unknown := listeners - recorded:  # native code and other programs record nothing
            if not unknown <= _open_files(self.script_pid):
                return True
            self._record(peer, unknown)
        return False

    def _path(self, address: SocketAddress) -> str:
        name = address.host if address.port is None else f"{address.protocol} {address.port}"
        return f"{self.folder}/{hashlib.sha256(os.fsencode(name)).hexdigest()}"

    def _record(self, address: SocketAddress, sockets: set[str]) -> None:
        # If the disk is full, /proc decides alone.
        with contextlib.suppress(OSError), files.open(self._path(address), "ab") as file:
            file.write("".join(f"{name}\n" for name in sockets).encode())


def _listener_inodes(address: SocketAddress) -> list[str]:
    if address.port is None:
        # A listener's connections have its path too, and may be closed before their owner is found.
        return [
            inode
            for _, _, _, flags, kind, _, inode, *path in (row for row in _table("unix") if len(row) > 7)
            if " ".join(path) == address.host and (flags == _UNIX_LISTENING or kind == _UNIX_DATAGRAM)
        ]
    return [
        inode
        for table in (address.protocol, f"{address.protocol}6")
        for _, local, remote, *_, inode in (row[:10] for row in _table(table))
        if local.endswith(f":{address.port:04X}") and remote.endswith(":0000")
    ]


def socket_inode(descriptor: int) -> int | None:
    """Return what identifies an open socket. Its Python object does not, because TLS replaces that."""
    try:
        return posix.fstat(descriptor).st_ino
    except OSError:
        return None


def _read(path: str) -> str:
    """Return a file's text, which is empty if the file is missing, as for a process that has exited."""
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
