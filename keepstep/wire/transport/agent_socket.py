"""The two addresses of an agent's Unix socket.

The path also reaches workers in another network namespace. The abstract address has no file, so it outlasts a
cleanup of the path's directory. Any user may bind an address that is free, so each side checks its peer's user.
"""

from __future__ import annotations

import errno
import hashlib
import os
import socket
import struct
from typing import NamedTuple

_UCRED = struct.Struct("iII")


class PeerCredentials(NamedTuple):
    """The process at the other end of a Unix socket, as reported by the kernel."""

    pid: int
    uid: int
    gid: int


def peer_credentials(sock: socket.socket) -> PeerCredentials:
    """Return the peer of a connected Unix socket."""
    return PeerCredentials(
        *_UCRED.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))
    )


def abstract_address(path: str) -> str:
    """Return the abstract address of the agent whose socket is at `path`."""
    return "\0keepstep-" + hashlib.sha256(os.fsencode(path)).hexdigest()[:32]


def connect_to_agent(sock: socket.socket, path: str) -> None:
    """Connect to the agent whose socket is, or was, at `path`. Raises OSError."""
    try:
        sock.connect(abstract_address(path))
    except (ConnectionRefusedError, PermissionError):
        sock.connect(path)
    if (uid := peer_credentials(sock).uid) != os.geteuid():
        raise PermissionError(errno.EACCES, f"the agent's socket belongs to user {uid}", path)
