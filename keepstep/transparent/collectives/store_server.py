"""The default store's server on rank 0, and the copies of its keys from which a recovery rebuilds it."""

from __future__ import annotations

import base64
import contextlib
import json
import os
import socket
import threading
from collections.abc import Iterable
from datetime import timedelta
from typing import Any, NamedTuple

import torch.distributed as dist

from keepstep.worker.groups.script_store import StoreCall
from keepstep.worker.process.forked_children import never_free

_VERSION_KEY = "keepstep/version"
_ABSENT: Any = os.urandom(16)
_OWN_TIMEOUT = timedelta(seconds=60)
_ENTRY_BYTES = 24  # the version and the punctuation


class StoreAddress(NamedTuple):
    host: str
    port: int


class NativeStore(dist.TCPStore):
    """PyTorch's own store. Its class tells Keepstep's connections from the script's."""


class _KeyCopy(NamedTuple):
    version: int
    value: str | None  # in base64, or None after a deletion


class WrittenKeys:
    """The keys that this rank has written, with their values at that time. Any thread may use it.

    A rank draws a version after its write, and then reads the key. So the copy with the highest version was read after
    all writes, even concurrent ones. It also draws one before the write, which reveals a write whose copy was lost.
    """

    def __init__(self) -> None:
        self.size_bytes = 0
        self._lock = threading.RLock()
        self._copies: dict[str, _KeyCopy] = {}
        self._encoded: str | None = ""

    def write(self, client: dist.Store, call: StoreCall) -> Any:
        """Run the call, and copy its keys. A barrier has changed its key even if it times out."""
        keys = call.keys
        client.add(_VERSION_KEY, 1)
        try:
            return call.run_on(client)
        finally:
            version = client.add(_VERSION_KEY, 1)
            for key in keys:
                # Unlike `get`, this does not block if another rank has just deleted the key.
                value = client.compare_set(key, _ABSENT, _ABSENT)
                text = None if value == _ABSENT else base64.b64encode(value).decode()
                self._keep(key, _KeyCopy(version, text))

    def _keep(self, key: str, copy: _KeyCopy) -> None:
        with self._lock:
            old = self._copies.get(key)
            if old is None:
                self.size_bytes += len(key) + _ENTRY_BYTES
            elif old.version > copy.version:
                return
            else:
                self.size_bytes -= len(old.value or "")
            self.size_bytes += len(copy.value or "")
            self._copies[key] = copy
            self._encoded = None

    def encoded(self) -> str:
        """Return the copies, or "" without any. The same object while unchanged."""
        with self._lock:
            if self._encoded is None:
                self._encoded = json.dumps(self._copies)
            return self._encoded

    @classmethod
    def merged(cls, parts: Iterable[str | bytes]) -> WrittenKeys:
        """Return the newest copy of each key in these results of `encoded`."""
        keys = cls()
        for part in parts:
            for key, fields in json.loads(part or "{}").items():
                keys._keep(key, _KeyCopy(*fields))
        return keys

    def version(self) -> int:
        return max((copy.version for copy in self._copies.values()), default=0)

    def values(self) -> dict[str, Any]:
        copies = self._copies.items()
        return {key: base64.b64decode(copy.value) for key, copy in copies if copy.value is not None}


class StoreHost:
    """PyTorch's server, on one address instead of its default of all. Raises OSError if that cannot be bound."""

    def __init__(self, address: StoreAddress) -> None:
        family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
        self._listener = socket.create_server(address, family=family, backlog=socket.SOMAXCONN)
        self.address = StoreAddress(address.host, self._listener.getsockname()[1])
        self._server: NativeStore | None = None
        self._server_descriptor = -1

    def restore(self, keys: WrittenKeys) -> None:
        """Serve these keys. A server that has seen no later write of a rank stays, for its other clients."""
        version = keys.version()
        if self._server is not None and self._server.add(_VERSION_KEY, 0) == version:
            return
        self._server = None
        self._server_descriptor = os.dup(self._listener.fileno())  # the server closes it
        server = NativeStore(
            *self.address, is_master=True, timeout=_OWN_TIMEOUT, master_listen_fd=self._server_descriptor
        )
        for key, value in keys.values().items():
            server.set(key, value)
        server.add(_VERSION_KEY, version)
        self._server = server

    def start(self) -> None:
        """Serve, and keep any keys."""
        if self._server is None:
            self.restore(WrittenKeys())

    def was_written(self) -> bool:
        server = self._server
        return server is not None and (server.num_keys() > 1 or server.add(_VERSION_KEY, 0) > 0)

    def close(self) -> None:
        self._server = None
        self._listener.close()

    def close_in_child(self) -> None:
        """A fork must neither keep the port from rank 0's successor, nor join the server's thread, which it lacks."""
        self._listener.close()
        if self._server is not None:
            never_free(self._server)
            with contextlib.suppress(OSError):
                os.close(self._server_descriptor)
            self._server = None
