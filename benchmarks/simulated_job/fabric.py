"""The GPUs' network: a socket at which all ranks meet twice per step, in a collective and in the commit barrier."""

from __future__ import annotations

import contextlib
import json
import selectors
import socket
from collections.abc import Callable
from typing import Any

_POLL_S = 1.0


class SimulatedFabric:
    """Lets the simulation decide when a step ends. `check` is called while it waits, and may raise."""

    def __init__(self, path: str, world_size: int, check: Callable[[], None]) -> None:
        self._world_size = world_size
        self._check = check
        self._listener = socket.create_server(path, family=socket.AF_UNIX, backlog=2 * world_size)
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._listener, selectors.EVENT_READ, self._listener)
        self._arrivals: dict[socket.socket, dict[str, Any]] = {}

    def await_ranks(self) -> list[dict[str, Any]]:
        """Wait until every rank has arrived, and return their messages."""
        while len(self._arrivals) < self._world_size:
            self._check()
            for key, _ in self._selector.select(_POLL_S):
                self._read(key.data)
        return list(self._arrivals.values())

    def release(self, result: int) -> None:
        for connection in self._arrivals:
            with contextlib.suppress(OSError):  # its node is lost
                connection.sendall(b"%d\n" % result)
        self._arrivals.clear()

    def run_step(self) -> int:
        """Complete a step's collective and its commit barrier, and return the barrier's result."""
        self.await_ranks()
        self.release(0)
        result = max(arrival["value"] for arrival in self.await_ranks())
        self.release(result)
        return result

    def close(self) -> None:
        for key in list(self._selector.get_map().values()):
            key.data.close()
        self._selector.close()

    def _read(self, connection: socket.socket) -> None:
        if connection is self._listener:
            accepted, _ = connection.accept()
            self._selector.register(accepted, selectors.EVENT_READ, accepted)
            return
        with contextlib.suppress(ConnectionError):
            if message := connection.recv(1 << 12):  # a rank sends one short line, and waits for the reply
                self._arrivals[connection] = json.loads(message)
                return
        self._arrivals.pop(connection, None)
        self._selector.unregister(connection)
        connection.close()
