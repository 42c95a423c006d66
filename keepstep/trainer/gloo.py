"""Inner gloo groups: made for one generation, cut when it ends.

gloo's abort() does nothing to a blocked collective (pytorch#130345). What frees it is shutdown(2)
on the connected sockets of the group, never on its listener, which would end the process. The
sockets are told by the port of the generation's own gloo device, so that no socket of the user's
is ever touched.

Only the reading side is shut, and the connection is held open for a while: gloo forgets a send whose write
has failed (Pair::write returns without an error for EPIPE and ECONNRESET, and signalException passes over
what stands in the transmit queue), and whoever waits for it waits for ever. So nobody's write may fail
before everybody has cut: what is read ends, what is written goes nowhere.

That is not enough where a message was half-way when its connection ended, as it nearly always is when a peer is
killed while large tensors travel: gloo tells neither the sender of the rest nor the receiver. So a cut group is
*over* once gloo has closed its connections and its threads are at rest: whoever still waits then waits for ever, and is
freed without it (`keepstep.trainer.work`).
"""

from __future__ import annotations

import os
import socket
import threading
import time
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from keepstep.trainer import gloo_threads, hangups
from keepstep.trainer.batch_threads import batch_threads

BACKEND = dist.ProcessGroup.BackendType
OPERATION_TIMEOUT = timedelta(days=7)
# By then every member has heard of the newer generation, or is gone.
HOLD_S = 5.0
LOOK_S = 0.005

# Devices and groups have threads, for which their destructors wait. A forked process (a loader's worker) inherits the
# objects without the threads: it must never free them, not even as garbage.
_with_threads: weakref.WeakSet[Any] = weakref.WeakSet()
_held_in_a_fork: list[Any] = []
os.register_at_fork(
    before=lambda: _held_in_a_fork.extend(_with_threads), after_in_parent=_held_in_a_fork.clear
)


def _descriptors() -> Iterator[tuple[int, int]]:
    """Every file descriptor of this process that is a socket, with the socket's inode."""
    for name in os.listdir("/proc/self/fd"):
        try:
            target = os.readlink(f"/proc/self/fd/{name}")
        except OSError:
            continue  # closed meanwhile
        if target.startswith("socket:["):
            yield int(name), int(target[8:-1])


def _own_sockets() -> list[socket.socket]:
    """Duplicates of every TCP socket of this process; the caller closes them."""
    found = []
    for descriptor, _ in _descriptors():
        try:
            duplicate = socket.socket(fileno=os.dup(descriptor))
        except OSError:
            continue
        if duplicate.family in (socket.AF_INET, socket.AF_INET6) and duplicate.type == socket.SOCK_STREAM:
            found.append(duplicate)
        else:
            duplicate.close()
    return found


def _listening_ports() -> set[int]:
    ports = set()
    for candidate in _own_sockets():
        with candidate:
            if candidate.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                ports.add(int(candidate.getsockname()[1]))
    return ports


def _shut(connection: socket.socket) -> bool:
    """End what is read from it. False: it had ended already, and nothing waits on it."""
    try:
        connection.shutdown(socket.SHUT_RD)
    except OSError:
        return False
    return True


class GlooFabric:
    """The gloo device of one generation, shared by all its groups: one listener, one event loop."""

    def __init__(self, hostname: str) -> None:
        before = _listening_ports()
        with batch_threads():
            self._device = dist.ProcessGroupGloo.create_device(hostname=hostname, lazy_init=False)
        self._hostname = hostname
        self._ports = _listening_ports() - before
        self._peers: set[tuple[str, int]] = set()
        self._held: dict[int, socket.socket] = {}  # by inode
        self._cutting = threading.Lock()
        self.is_cut = False
        self.is_over = False  # cut, and whatever still runs will never end by itself
        self.is_left = False  # a newer one has taken its place: no step waits for this one
        self.on_over: Callable[[], None] = lambda: None
        self.on_hangup: Callable[[str], bool] = lambda host: True  # asked again until it returns True
        self._is_watched = False
        _with_threads.add(self)

    @property
    def endpoints(self) -> list[tuple[str, int]]:
        """This process's listeners as (host, port), to be told to the peers."""
        return [(self._hostname, port) for port in sorted(self._ports)]

    def add_peers(self, endpoints: list[tuple[str, int]]) -> None:
        """Learn the peers' listeners: connections towards them are ours as well."""
        self._peers |= {(host, port) for host, port in endpoints}

    def connect(
        self, store: dist.Store, rank: int, size: int, connect_timeout_s: float, requested: Any = None
    ) -> dist.ProcessGroup:
        """A connected inner group. Raises RuntimeError (gloo's) when a peer does not come in time.

        `requested` is the script's `pg_options`, which only NCCL uses.
        """
        options = dist.ProcessGroupGloo._Options()  # type: ignore[attr-defined]
        options._devices = [self._device]
        options._timeout = timedelta(seconds=connect_timeout_s)
        with batch_threads():
            backend = dist.ProcessGroupGloo(store, rank, size, options)
        backend._set_default_timeout(OPERATION_TIMEOUT)
        group = dist.ProcessGroup(store, rank, size)
        group._register_backend(torch.device("cpu"), BACKEND.GLOO, backend)
        group._set_default_backend(BACKEND.GLOO)
        _with_threads.add(group)
        return group

    def watch(self) -> None:
        """From now on `on_hangup` hears of a peer's end. To be called once the first group is connected: it has all ranks."""
        if not self._is_watched:
            self._is_watched = True
            hangups.watch(self._connections(), self._hung_up)

    def cut(self) -> int:
        """End every connection of this generation; returns how many. May be called twice."""
        with self._cutting:
            before = len(self._held)
            for connection in self._connections():
                inode = os.fstat(connection.fileno()).st_ino
                if inode not in self._held and _shut(connection):
                    self._held[inode] = connection
                else:
                    connection.close()
            if len(self._held) > before or not self.is_cut:
                threading.Thread(target=self._see_the_end, name="keepstep-cut", daemon=True).start()
            self.is_cut = True
            return len(self._held) - before

    def wait_aborted(self) -> None:
        """After `cut`, wait until no device runs work of this generation."""

    def release(self) -> None:
        """Free what the fabric holds of its groups, after they were detached."""

    def _hung_up(self, host: str) -> bool:
        return self.is_cut or self.is_left or self.on_hangup(host)

    def _connections(self) -> list[socket.socket]:
        """Duplicates of this generation's connections; the caller closes them."""
        found = []
        for candidate in _own_sockets():
            try:
                if self._is_connection(candidate):
                    found.append(candidate)
                    continue
            except OSError:
                pass  # not connected
            candidate.close()
        return found

    def _see_the_end(self) -> None:
        """Say when the group is over, then let the connections go."""
        release_s = time.monotonic() + HOLD_S
        while self._is_read() and time.monotonic() < release_s:
            time.sleep(LOOK_S)
        while not (self.is_left or gloo_threads.are_at_rest()) and time.monotonic() < release_s:
            pass
        if not self.is_over:
            self.is_over = True
            self.on_over()
            self.on_over = lambda: None  # it knows this object: as garbage the device would keep its thread
        time.sleep(max(0.0, release_s - time.monotonic()))
        with self._cutting:
            for held in self._held.values():
                held.close()

    def _is_read(self) -> bool:
        """Whether gloo has a connection open besides the duplicate that is held here."""
        counts = Counter(inode for _, inode in _descriptors())
        return any(counts[inode] > 1 for inode in list(self._held))

    def _is_connection(self, candidate: socket.socket) -> bool:
        if candidate.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            return False
        local, peer = candidate.getsockname(), candidate.getpeername()
        return local[1] in self._ports or peer[:2] in self._peers
