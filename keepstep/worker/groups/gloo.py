"""The inner gloo groups of one generation: connecting, aborting and detecting lost peers.

Aborting. gloo's abort() does not unblock a collective (pytorch#130345). Calling shutdown(2) on the group's
connected sockets does; shutting down its listener would kill the process. Sockets are identified by the port
of the generation's gloo device, so the script's own sockets are never touched.

Only the read side is shut down, and the connection stays open for a while. gloo never completes a send whose
write failed: Pair::write returns no error for EPIPE and ECONNRESET, and signalException skips the transmit
queue. So no write may fail until all ranks have aborted.

If a connection ends in the middle of a message, gloo notifies neither the sender nor the receiver. That is
the usual case when a peer is killed during a large collective. An aborted group therefore counts as quiesced
once gloo has closed its connections and its threads are idle. Operations still pending then will never
complete, and `keepstep.model_aware.collectives.work` releases their waiters.

Detecting lost peers. The loss of a rank on another node is only noticed once a survivor reports it, but a
survivor blocked in a partial message or in NCCL gets no error. A thread therefore waits in epoll for a hangup
on gloo's connections, at no cost while they are healthy.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import os
import resource
import select
import socket
import threading
import time
from array import array
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from keepstep import clock
from keepstep.core.open_files import FILES_PER_PEER
from keepstep.system.paths import exists
from keepstep.worker.process.forked_children import keep_in_forks
from keepstep.worker.process.priority import batch_threads
from keepstep.worker.process.torch_internals import BEFORE_2_13

BACKEND = dist.ProcessGroup.BackendType
OPERATION_TIMEOUT = timedelta(days=7)
# By this time every live member has received the new generation.
HOLD_S = 5.0
POLL_S = 0.005
_PROBE_TAG = 0x7D3A_91C6  # arbitrary, so that no script is likely to send a message with it
_TCP_BYTE_COUNTS = slice(120, 136)  # tcpi_bytes_acked and tcpi_bytes_received in struct tcp_info


def _descriptors() -> Iterator[tuple[int, int]]:
    """Yield the descriptor and inode of every socket of this process."""
    for name in os.listdir("/proc/self/fd"):
        try:
            target = os.readlink(f"/proc/self/fd/{name}")
        except OSError:
            continue  # closed meanwhile
        if target.startswith("socket:["):
            yield int(name), int(target[8:-1])


def _own_sockets() -> list[socket.socket]:
    """Return a duplicate of each of this process's TCP sockets. The caller must close them."""
    found = []
    # Other callers hold duplicates too, and duplicating those would double their number with each call.
    duplicated: set[int] = set()
    for descriptor, inode in _descriptors():
        if inode in duplicated:
            continue
        try:
            duplicate = socket.socket(fileno=os.dup(descriptor))
        except OSError:
            continue
        duplicated.add(os.fstat(duplicate.fileno()).st_ino)  # the descriptor may have been reused meanwhile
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


def _shut_down_reads(connection: socket.socket) -> bool:
    """Shut down the read side. Return False if the connection had already ended."""
    try:
        connection.shutdown(socket.SHUT_RD)
    except OSError:
        return False
    return True


def _allow_open_files(count: int) -> None:
    """Raise the soft limit if `count` more files would take most of it. Under torchrun, NCCL groups need no sockets."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(OSError, ValueError):
        needed = 2 * (len(os.listdir("/proc/self/fd")) + count)
        if soft != resource.RLIM_INFINITY and soft < needed:
            wanted = needed if hard == resource.RLIM_INFINITY else min(needed, hard)
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def set_backend_timeout(backend: Any, timeout: timedelta) -> None:
    """Set the timeout of a native backend's later operations."""
    # Older backends have only the private method. The rewritten NCCL backend has only the public one.
    setter = getattr(backend, "_set_default_timeout", None) or backend.set_timeout
    setter(timeout)


def are_connected(group: dist.ProcessGroup, peers: Iterable[int]) -> bool:
    """Return whether a gloo group's connections to `peers` have had no error. Does not wait for the peers.

    gloo keeps a connection's first error, and raises it again when a receive is posted. These receives never end.
    """
    backend: Any = group._get_backend(torch.device("cpu"))
    buffers = [torch.empty(1, device="cpu")]
    try:
        for peer in peers:
            if peer != group.rank():
                backend.recv(buffers, peer, _PROBE_TAG)
    except RuntimeError:
        return False
    return True


class GlooFabric:
    """The gloo device of one generation, shared by all its groups: one listener, one event loop."""

    def __init__(self, hostname: str) -> None:
        before = _listening_ports()
        with batch_threads(), _naming_threads(EVENT_LOOP_THREAD):
            self._device = dist.ProcessGroupGloo.create_device(hostname=hostname, lazy_init=False)
        self._hostname = hostname
        self._ports = _listening_ports() - before
        self._peers: set[tuple[str, int]] = set()
        self._held: dict[int, socket.socket] = {}  # by inode
        self._abort_lock = threading.Lock()
        self.is_aborted = False
        self.is_quiesced = False  # aborted, and pending operations will never complete
        self.is_replaced = False  # replaced by a newer fabric, so no step waits for this one
        self.on_quiesced: Callable[[], None] = lambda: None
        self.on_hangup: Callable[[str], bool] = lambda host: True  # called repeatedly until it returns True
        self._is_watched = False
        keep_in_forks(self)

    @property
    def endpoints(self) -> list[tuple[str, int]]:
        """This process's listeners as (host, port), to share with the peers."""
        return [(self._hostname, port) for port in sorted(self._ports)]

    def add_peers(self, endpoints: list[tuple[str, int]]) -> None:
        """Add the peers' listeners, so that outgoing connections to them are recognized too."""
        self._peers |= {(host, port) for host, port in endpoints}

    def connect(self, store: dist.Store, rank: int, size: int, connect_timeout_s: float) -> dist.ProcessGroup:
        """Return a connected gloo group. gloo raises RuntimeError if a peer does not connect in time."""
        _allow_open_files(FILES_PER_PEER * size)
        options = dist.ProcessGroupGloo._Options()  # type: ignore[attr-defined]
        options._devices = [self._device]
        options._timeout = timedelta(seconds=connect_timeout_s)
        with batch_threads(), _naming_threads(WORKER_THREAD):
            backend = dist.ProcessGroupGloo(store, rank, size, options)
        set_backend_timeout(backend, OPERATION_TIMEOUT)
        group = dist.ProcessGroup(store, rank, size)
        group._register_backend(torch.device("cpu"), BACKEND.GLOO, backend)
        group._set_default_backend(BACKEND.GLOO)
        keep_in_forks(group)
        if self.is_aborted:
            self.abort()  # the first abort may have missed these connections
        return group

    def watch(self) -> None:
        """Start reporting lost peers to `on_hangup`. Call once the first group, which has all ranks, is
        connected.
        """
        if not self._is_watched:
            self._is_watched = True
            watch(self._connections(), self._hung_up)

    def is_held_up_locally(self) -> bool:
        """Return whether this rank has issued a collective that it is not yet ready to run."""
        return False

    def activity(self) -> Hashable:
        """Return a value that changes whenever a collective advances, or None while gloo is computing."""
        threads = {task: state for task, state in thread_states().items() if state[1]}  # not the event loop
        if any(state != "S" for state, _ in threads.values()):
            return None
        counts = {}
        for descriptor, inode in _descriptors():
            with contextlib.suppress(OSError):
                # With this type, Python does not apply the script's default timeout to the borrowed descriptor.
                borrowed = socket.socket(
                    socket.AF_INET6, socket.SOCK_STREAM | socket.SOCK_NONBLOCK, 0, descriptor
                )
                try:
                    info = borrowed.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_BYTE_COUNTS.stop)
                    if self._is_connection(borrowed):
                        counts[inode] = info[_TCP_BYTE_COUNTS]
                finally:
                    borrowed.detach()
        return frozenset(threads.items()), frozenset(counts.items())

    def abort(self) -> int:
        """Shut down this generation's connections, and return how many were open. Safe to call again."""
        with self._abort_lock:
            before = len(self._held)
            for connection in self._connections():
                inode = os.fstat(connection.fileno()).st_ino
                if inode not in self._held and _shut_down_reads(connection):
                    self._held[inode] = connection
                else:
                    connection.close()
            if len(self._held) > before or not self.is_aborted:
                threading.Thread(target=self._await_quiescence, name="keepstep-cut", daemon=True).start()
            self.is_aborted = True
            return len(self._held) - before

    @contextlib.contextmanager
    def unless_aborted(self) -> Iterator[None]:
        """Delay an abort until the end of the block, which must not wait. Raises RuntimeError after an abort."""
        with self._abort_lock:
            if self.is_aborted:
                raise RuntimeError("the group was aborted")
            yield

    def wait_aborted(self) -> None:
        """After `abort`, wait until no device runs work of this generation."""

    def release(self) -> None:
        """Release the fabric's references to its groups, after they were detached."""

    def _hung_up(self, host: str) -> bool:
        return self.is_aborted or self.is_replaced or self.on_hangup(host)

    def _connections(self) -> list[socket.socket]:
        """Return duplicates of this generation's connections. The caller must close them."""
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

    def _await_quiescence(self) -> None:
        """Wait until the fabric has quiesced and report it, then close the held connections."""
        release_s = clock.running_s() + HOLD_S
        while self._gloo_has_connections() and clock.running_s() < release_s:
            time.sleep(POLL_S)
        while not (self.is_replaced or threads_are_idle()) and clock.running_s() < release_s:
            pass
        if not self.is_quiesced:
            self.is_quiesced = True
            self.on_quiesced()
            self.on_quiesced = lambda: None  # break the cycle, which would keep the device's thread alive
        time.sleep(max(0.0, release_s - clock.running_s()))
        with self._abort_lock:
            for held in self._held.values():
                held.close()

    def _gloo_has_connections(self) -> bool:
        """Return whether gloo still has its own descriptor open for any held connection."""
        counts = Counter(inode for _, inode in _descriptors())
        return any(counts[inode] > 1 for inode in list(self._held))

    def _is_connection(self, candidate: socket.socket) -> bool:
        if candidate.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            return False
        local, peer = candidate.getsockname(), candidate.getpeername()
        return local[1] in self._ports or peer[:2] in self._peers


_FOLDED, _UNFOLDED = b"\1", b"\0"
_NUMBER_BYTES = 8


class GlooAddresses:
    """Exchanges the addresses of all ranks of one connecting group in a single store request.

    gloo requests each rank's address separately, which would keep the store busy for 20 minutes at 2,000
    ranks. An address ends with one connection number per rank. These are normally consecutive, so only the
    first is stored. Other values are stored unchanged.

    The keys are `prefix` + rank, for `size` ranks. `exchange(key, value, timeout_s)` stores this rank's value, and
    returns those of all ranks.
    """

    def __init__(
        self, prefix: str, size: int, exchange: Callable[[str, bytes, float | None], Sequence[bytes]]
    ) -> None:
        self._ranks = {f"{prefix}{rank}": rank for rank in range(size)}
        self._exchange = exchange
        self._own_key = ""
        self._own_value = b""
        self._values: Sequence[bytes] = ()
        self.on_numbered: Callable[[], None] = lambda: None  # gloo has numbered this rank's connections

    def covers(self, keys: Sequence[str]) -> bool:
        """Return whether all `keys` are address keys of this group."""
        return self._ranks.keys() >= set(keys)

    def load(self, timeout_s: float | None = None) -> None:
        """Wait for all addresses, unless they are already loaded."""
        if not self._values:
            self._values = self._exchange(self._own_key, self._own_value, timeout_s)

    def get(self, key: str) -> bytes:
        """Return the value that gloo wrote under `key`."""
        self.load()
        return unfold(self._values[self._ranks[key]], len(self._ranks))

    def set(self, key: str, value: bytes) -> None:
        """Keep this rank's address for `load`. gloo asks for the others' next, since it connects all pairs at once."""
        self._own_key = key
        self._own_value = fold(value, len(self._ranks))
        self.on_numbered()


def fold(value: bytes, size: int) -> bytes:
    """Compress `value`: if it ends with `size` consecutive numbers, keep only the first of them."""
    tail_bytes = _NUMBER_BYTES * size
    if len(value) >= tail_bytes:
        numbers = array("q", value[-tail_bytes:]).tolist()
        if numbers == list(range(numbers[0], numbers[0] + size)):
            return _FOLDED + value[: len(value) - tail_bytes + _NUMBER_BYTES]
    return _UNFOLDED + value


def unfold(kept: bytes, size: int) -> bytes:
    """Invert `fold`."""
    if kept[:1] == _UNFOLDED:
        return kept[1:]
    (first,) = array("q", kept[-_NUMBER_BYTES:])
    return kept[1:-_NUMBER_BYTES] + array("q", range(first, first + size)).tobytes()


WORKER_THREAD = "pt_gloo_runloop"  # runs collectives
EVENT_LOOP_THREAD = "gloo_tcp_loop"  # polls the connections; wakes every 10 ms to check for shutdown
_PR_SET_NAME, _PR_GET_NAME = 15, 16
_THREAD_NAME_BYTES = 16
TASKS = Path("/proc/self/task")
# A thread waiting for the GIL wakes every 5 ms. A thread waiting for work does not.
QUIET_S = 0.02
DEADLINE_S = 5.0


@contextlib.contextmanager
def _naming_threads(name: str) -> Iterator[None]:
    """Name the threads that the block starts, if PyTorch does not. A thread inherits the name of its creator."""
    if not BEFORE_2_13:
        yield
        return
    prctl = ctypes.CDLL(None).prctl
    own_name = ctypes.create_string_buffer(_THREAD_NAME_BYTES)
    prctl(_PR_GET_NAME, own_name)
    prctl(_PR_SET_NAME, name.encode())
    try:
        yield
    finally:
        prctl(_PR_SET_NAME, own_name)


def keep_until_exit(group: object) -> None:
    """Keep a process group alive until the interpreter exits and gloo's threads are idle.

    After `destroy_process_group()`, DDP's reducer would hold the last reference. Its destructor joins gloo's threads
    while holding the GIL, which deadlocks if one of them still needs the GIL to release its last operation.
    """
    atexit.register(lambda _group: wait_until_idle(), group)
    keep_in_forks(group)  # a child of `multiprocessing` clears the exit hooks


def wait_until_idle() -> None:
    """Wait until gloo's threads are idle, for at most DEADLINE_S.

    This must precede interpreter teardown. A collective completes shortly before gloo's thread releases its
    tensors, which can require the GIL. During teardown that calls std::terminate. Destroying the group does
    not help if a model still references it.
    """
    deadline_s = clock.running_s() + DEADLINE_S
    while not threads_are_idle() and clock.running_s() < deadline_s:
        pass


def threads_are_idle() -> bool:
    """Return whether all of gloo's threads sleep through the next QUIET_S, according to /proc."""
    if not (before := thread_states()):
        return True
    time.sleep(QUIET_S)
    return thread_states() == before and all(state == "S" for state, _ in before.values())


def thread_states() -> dict[str, tuple[str, str]]:
    """Return each gloo thread's state and, for those that run collectives, its voluntary context switches."""
    found = {}
    for task in TASKS.iterdir() if exists(TASKS) else ():
        try:
            if (name := (task / "comm").read_text().strip()) in (WORKER_THREAD, EVENT_LOOP_THREAD):
                status = dict(line.split(":\t", 1) for line in (task / "status").read_text().splitlines())
                slept = status["voluntary_ctxt_switches"] if name == WORKER_THREAD else ""
                found[task.name] = status["State"][0], slept
        except (OSError, KeyError):
            continue  # the thread has exited
    return found


# Gives gloo time to raise its own, more precise error, and lets a commit barrier that the dead peer had
# already passed complete.
GRACE_S = 0.3


def watch(connections: list[socket.socket], on_end: Callable[[str], bool]) -> None:
    """Start a thread that, after the first hangup, calls `on_end(host)` repeatedly until it returns True.

    `connections` must be duplicates, since epoll would report nothing if gloo closed its own descriptor
    first. They are closed after the hangup.
    """
    if connections:
        threading.Thread(
            target=_wait, args=(connections, on_end), name="keepstep-hangups", daemon=True
        ).start()


def _wait(connections: list[socket.socket], on_end: Callable[[str], bool]) -> None:
    with select.epoll() as poller:
        hosts = {}
        for one in connections:
            poller.register(one, select.EPOLLRDHUP)  # errors are always reported
            hosts[one.fileno()] = _peer(one)
        [(number, _)] = poller.poll(maxevents=1)
    for one in connections:
        one.close()
    while True:
        time.sleep(GRACE_S)
        if on_end(hosts[number]):
            return


def _peer(connection: socket.socket) -> str:
    try:
        return str(connection.getpeername()[0])
    except OSError:  # already disconnected
        return "an unknown address"
