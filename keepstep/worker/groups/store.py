"""A `dist.Store` for one generation, backed by an authenticated connection to an agent.

The dial function selects the local or a remote agent. Each generation has its own client and connection, so
aborting it for a newer generation unblocks all waiters. The caller supplies the generation's key prefix.

All threads and groups of a rank share that connection, since each further one would cost the store's agent a handshake
per rank. A request that blocks does not delay the others: one waiting thread at a time reads the replies for all.
"""

from __future__ import annotations

import contextlib
import itertools
import select
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from keepstep.errors import KeepstepError, ProtectionError, WireError
from keepstep.wire import codec
from keepstep.wire.messages import StoreReply, StoreRequest
from keepstep.wire.store_batch import unpack_parts
from keepstep.wire.transport import framing
from keepstep.worker.groups.gloo import GlooAddresses

DEFAULT_TIMEOUT_S = 60.0
_REPLY_MARGIN_S = 10.0  # beyond the timeout that the agent applies
_CHECK_INTERVAL_S = 0.1
_IDLE_INTERVAL_S = 5.0  # without a check, since a reply or an abort wakes the thread
_TURN_TIMEOUT_S = 5.0

_Dial = Callable[[Callable[[socket.socket], None]], socket.socket]


class StoreAborted(ProtectionError):  # noqa: N818 - reads better at the call sites
    """The store was aborted, or its agent is unreachable."""


class AgentStore(dist.Store):
    """A key-value store on an agent. Raises `StoreAborted` after `abort()` or a disconnect, and TimeoutError.

    Connecting is a separate step, so that another thread can get a reference first and abort the attempt.
    """

    def __init__(self, prefix: str) -> None:
        super().__init__()
        self._prefix = prefix
        self._timeout_s = DEFAULT_TIMEOUT_S
        self._requests = itertools.count(1)
        self._lock = threading.Lock()  # guards the socket's I/O: TLS cannot read and write at the same time
        self._replied = threading.Condition()  # guards the next two
        self._replies: dict[int, StoreReply | None] = {}  # by the number of each pending request
        self._reader: object | None = None  # the request whose thread reads the socket
        self._aborted = False
        self._lost_reason: str | None = None
        self._dial: _Dial | None = None
        self._successors: list[AgentStore] = []  # torch's C++ side does not keep them alive
        self._successor_lock = threading.Lock()
        self._socket_lock = threading.Lock()  # guards which socket an abort shuts down
        self._socket: socket.socket | None = None
        self._addresses: dict[str, GlooAddresses] = {}  # of the connecting gloo groups, by key prefix
        self._numbering = threading.Lock()

    def connect(self, dial: _Dial) -> None:
        """Connect using `dial`, which registers its socket before blocking. Raises `StoreAborted`."""
        with self._lock:
            self._dial = dial
            try:
                dial(self._set_socket)
            except (OSError, KeepstepError) as error:
                raise self._lose(f"the generation's store cannot be reached: {error}") from error

    def reconnected(self) -> AgentStore:
        """Return this store, or another client if the agent has closed the connection. Raises `StoreAborted`.

        A generation outlives the restart of an agent, but its keys do not. So this only suits a new exchange.
        """
        with self._successor_lock:
            current = (self, *self._successors)[-1]
            with contextlib.suppress(StoreAborted):
                if not current._poll(select.POLLRDHUP, 0.0):
                    return current
            with self._socket_lock:
                if self._aborted or self._dial is None:
                    raise StoreAborted("the store of this generation was aborted")
                successor = AgentStore(self._prefix)
                self._successors.append(successor)
            successor.connect(self._dial)
            return successor

    def _set_socket(self, sock: socket.socket) -> None:
        with self._socket_lock:
            if self._aborted:
                raise StoreAborted("the store of this generation was aborted")
            self._socket = sock

    def abort(self) -> None:
        """Abort the store permanently, and unblock all threads that wait for a request or the connection."""
        with self._socket_lock:
            self._aborted = True
            if self._socket is not None:
                try:
                    socket.socket.shutdown(self._socket, socket.SHUT_RDWR)  # below TLS, from any thread
                except OSError:
                    pass
        for successor in self._successors:
            successor.abort()

    def close(self) -> None:
        """Abort the connection and close its descriptor."""
        self.abort()
        with self._replied:  # a reader would miss the abort if its descriptor were reused
            self._replied.wait_for(lambda: self._reader is None, _IDLE_INTERVAL_S)
        with self._lock:
            if self._socket is not None:
                self._socket.close()
        for successor in self._successors:
            successor.close()

    # ---- requests -------------------------------------------------------------------------------

    def _request(self, op: str, keys: Sequence[str], **fields: Any) -> StoreReply:
        with self._pending(op, keys, **fields) as request:
            return self._await_reply(request, None)

    @contextlib.contextmanager
    def _pending(
        self, op: Any, keys: Sequence[str], *, timeout_s: float | None = None, **fields: Any
    ) -> Iterator[StoreRequest]:
        """Send a request. A reply that arrives after the block is dropped."""
        request = StoreRequest(
            request=next(self._requests),
            op=op,
            keys=tuple(self._prefix + key for key in keys),
            timeout_s=self._timeout_s if timeout_s is None else timeout_s,
            **fields,
        )
        try:
            self._replies[request.request] = None
            with self._lock:
                try:
                    sock = self._open_socket()
                    sock.settimeout(DEFAULT_TIMEOUT_S)  # for one frame, in either direction
                    framing.send_frame(sock, codec.encode(request))
                except OSError as error:
                    raise self._lose(f"the store's connection broke: {error}") from error
            yield request
        finally:
            with self._replied:
                self._replies.pop(request.request, None)
                if self._reader is request:
                    self._reader = None
                    self._replied.notify_all()

    def _await_reply(self, request: StoreRequest, check: Callable[[], None] | None) -> StoreReply:
        interval_s = _IDLE_INTERVAL_S if check is None else _CHECK_INTERVAL_S
        # Counting intervals leaves out the time in which this process was paused.
        remaining_s = request.timeout_s + _REPLY_MARGIN_S
        while (reply := self._replies[request.request]) is None:
            if check is not None:
                check()
            if remaining_s <= 0:
                raise self._lose("the store's connection broke: timed out")
            began_s = time.monotonic()
            self._read_or_wait(request, interval_s)
            remaining_s -= min(time.monotonic() - began_s, interval_s)
        if reply.ok:
            return reply
        keys = ", ".join(key.removeprefix(self._prefix) for key in request.keys)
        if reply.detail == "timeout":
            missing = f"{keys}{reply.number}" if request.op == "gather" else keys
            raise TimeoutError(f"{request.op} {missing}: timed out after {request.timeout_s:.1f} s")
        raise StoreAborted(f"{request.op} {keys}: {reply.detail}")

    def _read_or_wait(self, request: StoreRequest, limit_s: float) -> None:
        """Read one reply, or wait for the thread that is doing so. Returns after `limit_s` without one."""
        with self._replied:
            if self._replies[request.request] is not None:
                return
            if self._reader is not None:
                self._replied.wait(limit_s)
                return
            self._reader = request
        reply = self._read_reply(limit_s)
        with self._replied:
            if reply is not None and reply.request in self._replies:
                self._replies[reply.request] = reply
            self._reader = None
            self._replied.notify_all()

    def _read_reply(self, limit_s: float) -> StoreReply | None:
        with self._lock:
            sock = self._open_socket()
            is_buffered = isinstance(sock, ssl.SSLSocket) and sock.pending() > 0
        if not (is_buffered or self._poll(select.POLLIN, limit_s)):
            return None
        with self._lock:
            try:
                frame = framing.recv_frame(self._open_socket())
                reply = None if frame is None else codec.decode(frame)
            except (OSError, WireError) as error:
                raise self._lose(f"the store's connection broke: {error}") from error
        if reply is None:
            raise self._lose("the store's connection was closed")
        if not isinstance(reply, StoreReply):
            raise self._lose(f"unexpected reply from the store: {type(reply).__name__}")
        return reply

    def _poll(self, event: int, timeout_s: float) -> bool:
        poller = select.poll()
        with self._lock:
            poller.register(self._open_socket(), event)
        return bool(poller.poll(1000 * timeout_s))

    def _open_socket(self) -> socket.socket:
        if self._aborted or self._lost_reason is not None or self._socket is None:
            raise StoreAborted(self._lost_reason or "the store of this generation was aborted")
        return self._socket

    def _lose(self, reason: str) -> StoreAborted:
        """Give up the connection, and return the error to raise."""
        self._lost_reason = reason
        return StoreAborted(reason)

    def _addresses_of(self, keys: Sequence[str]) -> GlooAddresses | None:
        addresses = self._addresses.get(keys[0].rpartition("/")[0] + "/") if keys else None
        return addresses if addresses is not None and addresses.covers(keys) else None

    # ---- dist.Store interface -------------------------------------------------------------------

    def set(self, key: str, value: bytes | str) -> None:
        plain = value.encode() if isinstance(value, str) else bytes(value)
        if (addresses := self._addresses_of([key])) is not None:
            addresses.on_numbered()
            plain = addresses.folded(plain)
        self._request("set", [key], value=plain)

    def get(self, key: str) -> bytes:
        if (addresses := self._addresses_of([key])) is not None:
            return addresses.get(key)
        return self._request("get", [key]).values[0]

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        timeout_s = None if timeout is None else timeout.total_seconds()
        if (addresses := self._addresses_of(keys)) is not None:
            addresses.load(timeout_s)
        else:
            self._request("wait", keys, timeout_s=timeout_s)

    def check(self, keys: list[str]) -> bool:
        return bool(self._request("check", keys).number)

    def add(self, key: str, amount: int) -> int:
        return self._request("add", [key], amount=amount).number

    def compare_set(self, key: str, expected: bytes | str, desired: bytes | str) -> bytes:
        old = expected.encode() if isinstance(expected, str) else bytes(expected)
        new = desired.encode() if isinstance(desired, str) else bytes(desired)
        return self._request("compare_set", [key], value=new, expected=old).values[0]

    def delete_key(self, key: str) -> bool:
        return bool(self._request("delete", [key]).number)

    def num_keys(self) -> int:
        return self._request("num_keys", []).number

    def set_timeout(self, timeout: timedelta) -> None:
        self._timeout_s = timeout.total_seconds()

    # ---- extensions -----------------------------------------------------------------------------

    def gather(
        self, prefix: str, count: int, timeout_s: float | None = None, *, discard: bool = False
    ) -> tuple[bytes, ...]:
        """Wait for the write-once keys `prefix` + 0 to `count` - 1, and return their values in one request.

        Args:
            discard: Each writer calls this once, after its write, and the keys are deleted after the last.
        """
        reply = self._request("gather", [prefix], amount=count, timeout_s=timeout_s, discard=discard)
        return unpack_parts(reply.values[0])

    def meet(
        self,
        counts: Mapping[str, int],
        timeout_s: float,
        check: Callable[[], None] | None = None,
        *,
        discard: bool = False,
    ) -> None:
        """Arrive at all keys of `counts`, and then wait until that many members have arrived at each.

        Args:
            check: Called regularly, and raises to end the wait.
            discard: Each member arrives only once, and the keys are deleted after the last.
        """
        with contextlib.ExitStack() as stack:
            requests = [
                stack.enter_context(
                    self._pending("meet", [key], amount=count, timeout_s=timeout_s, discard=discard)
                )
                for key, count in counts.items()
                if count > 1
            ]
            for request in requests:
                self._await_reply(request, check)

    def of_group(self, name: str, size: int) -> dist.Store:
        """Return the store for the backends of one group. A single rank has nothing to exchange."""
        return dist.HashStore() if size == 1 else dist.PrefixStore(name, self)

    @contextlib.contextmanager
    def connecting(self, name: str, size: int) -> Iterator[dist.Store]:
        """Yield the store for connecting one gloo group of `size` ranks."""
        prefix = f"{name}/0/"  # gloo prefixes its keys with the device index; there is one device
        addresses = GlooAddresses(
            prefix, size, lambda limit_s: self.gather(prefix, size, limit_s, discard=True)
        )
        # An address is only short if its connection numbers are consecutive. So groups take turns until they have
        # written theirs, which needs no peer.
        with contextlib.ExitStack() as turn:
            if self._numbering.acquire(timeout=_TURN_TIMEOUT_S):
                turn.callback(self._numbering.release)
            addresses.on_numbered = turn.close
            self._addresses[prefix] = addresses
            try:
                yield self.of_group(name, size)
            finally:
                del self._addresses[prefix]

    def set_once(self, key: str, value: bytes) -> None:
        """Set a value that many ranks have. Only the first caller sends it, so it is visible after a barrier."""
        if self.add(f"{key}/writers", 1) == 1:
            self.set(key, value)

    def delete_set_once(self, keys: Iterable[str]) -> None:
        """Delete keys of `set_once`, with their counts of writers."""
        self._request("delete", [name for key in keys for name in (key, f"{key}/writers")])

    def delete_gathered(self, prefix: str, count: int) -> None:
        """Delete the keys of a `gather`, complete or not, and the batch that the agent has made of them."""
        self._request("delete", [f"{prefix}*{count}", *(f"{prefix}{part}" for part in range(count))])

    def get_within(self, key: str, timeout_s: float) -> bytes:
        """Return the value of `key`. Raises TimeoutError if it is not set within `timeout_s` seconds."""
        return self._request("get", [key], timeout_s=timeout_s).values[0]
