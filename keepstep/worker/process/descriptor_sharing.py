"""Gives the socket over which loader workers pass their batches an abstract address.

multiprocessing binds it in the temporary directory, and connects anew for each tensor. A cleanup of /tmp would
therefore raise an exception in all ranks of the node at once.
"""

from __future__ import annotations

import multiprocessing
import os
import socket
import threading
from multiprocessing import connection, resource_sharer
from typing import Any

from keepstep.wire.transport.agent_socket import peer_credentials

_SHARER_ATTRIBUTES = ("_start", "_serve", "_listener", "_address", "_thread")
_BACKLOG = 128  # as in multiprocessing


class AbstractSharing:
    """Takes effect in the process that creates or unpickles it, unless multiprocessing's internals have changed."""

    def __init__(self) -> None:
        sharer: Any = getattr(resource_sharer, "_resource_sharer", None)
        if all(hasattr(sharer, name) for name in _SHARER_ATTRIBUTES):
            sharer._start = lambda: _start(sharer)

    def __reduce__(self) -> tuple[type[AbstractSharing], tuple[()]]:
        return AbstractSharing, ()


class _OwnUserListener(connection.Listener):
    """Drops other users before the authentication, in which they could keep the only thread waiting."""

    def __init__(self) -> None:
        super().__init__(f"\0keepstep-{os.urandom(16).hex()}", "AF_UNIX", _BACKLOG)
        self._key = multiprocessing.current_process().authkey

    def accept(self) -> connection.Connection[Any, Any]:
        while not _is_own_user(client := super().accept()):
            client.close()
        connection.deliver_challenge(client, self._key)
        connection.answer_challenge(client, self._key)
        return client


def _is_own_user(client: connection.Connection[Any, Any]) -> bool:
    with socket.fromfd(client.fileno(), socket.AF_UNIX, socket.SOCK_STREAM) as sock:
        sock.setblocking(True)  # the script's default timeout would otherwise apply to `client` too
        return peer_credentials(sock).uid == os.geteuid()


def _start(sharer: Any) -> None:
    try:
        sharer._listener = _OwnUserListener()
    except OSError:  # a security policy may forbid abstract addresses
        type(sharer)._start(sharer)
        return
    sharer._address = sharer._listener.address
    sharer._thread = threading.Thread(target=sharer._serve, daemon=True)
    sharer._thread.start()
