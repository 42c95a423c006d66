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
freed without it (`keepstep.trainer.distributed.work`).

What gloo's ranks tell each other to connect, fetched at once: gloo itself asks for each rank's on its own.

With a request for each pair the store's agent would be busy for 20 minutes at 2,000 ranks. Each rank also numbers
its connections, one for each other rank: they follow each other, so that the first number says all of them. What
does not look like that travels as it is. It lives while one group connects, and is never asked about another.

Whether gloo's threads are at rest: nothing that they do or wake is still to come. Told from outside (Linux).

Two must know. The interpreter's end: a collective is over for its caller a moment before gloo's thread lets go of the
tensors. To free one whose Python object went to it, that thread needs the interpreter; if it is being torn down by then,
C++ calls std::terminate. Destroying the group is no way out where a model holds it. And whoever has cut a group: a thread
that rests after its connections have ended waits for ever (`keepstep.trainer.distributed.gloo`).

Notices when a peer is gone: the kernel says so of its connection, even where gloo forgets those who wait for it.

A rank on another node is missed only once a survivor complains, and a survivor that waits for the rest of a message that
was half-way never hears of its end from gloo (`keepstep.trainer.distributed.gloo`); one in a collective of NCCL hears nothing either.
It costs nothing while all is well: a thread sleeps in the kernel.
"""

from __future__ import annotations

import atexit
import os
import select
import socket
import threading
import time
import weakref
from array import array
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from keepstep.trainer.runtime.priority import batch_threads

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
            watch(self._connections(), self._hung_up)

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
        while not (self.is_left or are_at_rest()) and time.monotonic() < release_s:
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


_FOLDED, _AS_IT_IS = b"\1", b"\0"
_NUMBER_BYTES = 8


class GlooAddresses:
    """The values of `prefix` + rank, for `size` ranks. `gather(timeout_s)` brings all of them when all are there."""

    def __init__(self, prefix: str, size: int, gather: Callable[[float | None], Sequence[bytes]]) -> None:
        self._ranks = {f"{prefix}{rank}": rank for rank in range(size)}
        self._gather = gather
        self._values: Sequence[bytes] = ()

    def covers(self, keys: Sequence[str]) -> bool:
        """Whether all of `keys` are such values."""
        return self._ranks.keys() >= set(keys)

    def load(self, timeout_s: float | None = None) -> None:
        """Wait for all of them, once."""
        if not self._values:
            self._values = self._gather(timeout_s)

    def get(self, key: str) -> bytes:
        """What gloo wrote under `key`."""
        self.load()
        return unfold(self._values[self._ranks[key]], len(self._ranks))

    def folded(self, value: bytes) -> bytes:
        """How this rank's value is kept in the store."""
        return fold(value, len(self._ranks))


def fold(value: bytes, size: int) -> bytes:
    """`value` without the last `size` - 1 of its numbers, if it ends with `size` that follow each other."""
    tail_bytes = _NUMBER_BYTES * size
    if len(value) >= tail_bytes:
        numbers = array("q", value[-tail_bytes:]).tolist()
        if numbers == list(range(numbers[0], numbers[0] + size)):
            return _FOLDED + value[: len(value) - tail_bytes + _NUMBER_BYTES]
    return _AS_IT_IS + value


def unfold(kept: bytes, size: int) -> bytes:
    """What `fold` was given."""
    if kept[:1] == _AS_IT_IS:
        return kept[1:]
    (first,) = array("q", kept[-_NUMBER_BYTES:])
    return kept[1:-_NUMBER_BYTES] + array("q", range(first, first + size)).tobytes()


RUNS = "pt_gloo_runloop"  # collectives
LISTENS = "gloo_tcp_loop"  # to the connections; wakes every 10 ms to see whether it is to end
TASKS = Path("/proc/self/task")
# Who waits for the interpreter wakes every 5 ms to ask for it; who waits for work does not.
QUIET_S = 0.02
DEADLINE_S = 5.0


def keep_until_exit(group: object) -> None:
    """Keep a process group alive until the interpreter exits and gloo's threads are idle.

    After `destroy_process_group()`, DDP's reducer would hold the last reference. Its destructor joins gloo's threads
    while holding the GIL, which deadlocks if one of them still needs the GIL to release its last operation.
    """
    atexit.register(lambda _group: await_rest(), group)


def await_rest() -> None:
    """Return when all of them are at rest, or after DEADLINE_S."""
    deadline_s = time.monotonic() + DEADLINE_S
    while not are_at_rest() and time.monotonic() < deadline_s:
        pass


def are_at_rest() -> bool:
    """Whether every such thread sleeps through the next QUIET_S."""
    if not (before := _look()):
        return True
    time.sleep(QUIET_S)
    return _look() == before and all(state == "S" for state, _ in before.values())


def _look() -> dict[str, tuple[str, str]]:
    """Thread -> its state and, of those that run collectives, how often it has gone to sleep."""
    found = {}
    for task in TASKS.iterdir() if TASKS.exists() else ():
        try:
            if (name := (task / "comm").read_text().strip()) in (RUNS, LISTENS):
                status = dict(line.split(":\t", 1) for line in (task / "status").read_text().splitlines())
                slept = status["voluntary_ctxt_switches"] if name == RUNS else ""
                found[task.name] = status["State"][0], slept
        except (OSError, KeyError):
            continue  # it has ended
    return found


# What gloo does tell comes within milliseconds, and is more exact. A gate that a dead peer has passed ends by then, too.
GRACE_S = 0.3


def watch(connections: list[socket.socket], on_end: Callable[[str], bool]) -> None:
    """Call `on_end(host)` in a thread when the first of them has ended, again and again until it returns True.

    They are to be duplicates, and are closed then: gloo may close its own first, of which nobody would be told.
    """
    if connections:
        threading.Thread(
            target=_wait, args=(connections, on_end), name="keepstep-hangups", daemon=True
        ).start()


def _wait(connections: list[socket.socket], on_end: Callable[[str], bool]) -> None:
    with select.epoll() as ends:
        hosts = {}
        for one in connections:
            ends.register(one, select.EPOLLRDHUP)  # errors are told in any case
            hosts[one.fileno()] = _peer(one)
        [(number, _)] = ends.poll(maxevents=1)
    for one in connections:
        one.close()
    while True:
        time.sleep(GRACE_S)
        if on_end(hosts[number]):
            return


def _peer(connection: socket.socket) -> str:
    try:
        return str(connection.getpeername()[0])
    except OSError:  # it has ended already
        return "an unknown address"
