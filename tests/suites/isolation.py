"""Keeps other projects' tests from the network, and from root's privileges."""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import socket
import struct
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

from tests.support import users
from tests.support.namespaces import CLONE_NEWNET

_CLONE_NEWUSER = 0x10000000
_SIOCSIFFLAGS = 0x8914
_IFF_UP = 1


def leave_network() -> None:
    """Move this process, which must have one thread, into a new network namespace with only a loopback."""
    uid = os.getuid()
    gid = os.getgid()
    is_root = uid == users.ROOT_UID
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET | (0 if is_root else _CLONE_NEWUSER)):
        raise OSError(
            ctypes.get_errno(), "cannot make a network namespace: run as root, or allow user namespaces"
        )
    if not is_root:
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"{uid} {uid} 1")
        Path("/proc/self/gid_map").write_text(f"{gid} {gid} 1")
    with socket.socket() as control:
        fcntl.ioctl(control, _SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", _IFF_UP))


@contextlib.contextmanager
def ordinary_user(home: Path) -> Iterator[None]:
    """If root has started this process, run the block as an ordinary user who owns `home`."""
    users.give_to_user(home, recursive=False)
    with (
        mock.patch.dict(os.environ, users.user_environment(os.environ, home), clear=True),
        users.running_as(users.UID),
    ):
        yield
