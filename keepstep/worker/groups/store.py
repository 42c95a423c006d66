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
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import timedelta
from typing import Any, NamedTuple

import torch.distributed as dist

from keepstep import clock
from keepstep.errors import KeepstepError, ProtectionError, WireError
from keepstep.wire import codec
from keepstep.wire.messages import StoreReply, StoreRequest
from keepstep.wire.store_batch import batch_key, pack_parts, part_keys, unpack_parts
from keepstep.wire.transport import framing
from keepstep.worker.groups.gloo import GlooAddresses

DEFAULT_TIMEOUT_S = 60.0
_REPLY_MARGIN_S = 10.0  # beyond the timeout that the agent applies
_CHECK_INTERVAL_S = 0.1
_IDLE_INTERVAL_S = 5.0  # without a check, since a reply or an abort wakes the thread
_TURN_TIMEOUT_S = 5.0
_REDIAL_INTERVAL_S = 0.25
# A silent agent makes each attempt slow. Requests then fail at once for this multiple of the time that it took.
_RETRY_FACTOR = 20
_MAX_RETRY_S = 1800.0
_MAX_NAMED_KEYS = 16  # in an error
_ABORTED = "the store of this generation was aborted"

_Dial = Callable[[Callable[[socket.socket], None]], socket.socket]


class OwnPart(NamedTuple):
    """A key that a member of an exchange sets with the request in which it waits for the others."""

    key: str
    value: bytes


class StoreAborted(ProtectionError):  # noqa: N818 - reads better at the call sites
    """The store was aborted, or its agent is unreachable."""


class _Disconnected(StoreAborted):
    """The request failed with its connection, and was not rejected by the agent."""


class _StoreConnection:
    """One socket to the store's agent, shared by all threads. Once it has failed, it stays failed.

    Attributes:
        retry_at_s: Before this time of `clock`, another connection is not worth a step's delay.
    """

    def __init__(self) -> None:
        self.retry_at_s = 0.0
        self._lock = threading.Lock()  # guards the socket's I/O: TLS cannot read and write at the same time
        self._replied = threading.Condition()  # guards the next two
        self._replies: dict[int, StoreReply | None] = {}  # by the number of each pending request
        self._reader: object | None = None  # the request whose thread reads the socket
        self._aborted = False
        self._lost_reason: str | None = None
        self._socket_lock = threading.Lock()  # guards which socket an abort shuts down
        self._socket: socket.socket | None = None

    def open(self, dial: _Dial) -> None:
        began_s = clock.running_s()
        with self._lock:
            try:
                dial(self._set_socket)
            except (OSError, KeepstepError) as error:
                self._postpone_retry(clock.running_s() - began_s)
                raise self._lose(f"the generation's store cannot be reached: {error}") from error

    def is_broken(self) -> bool:
        """Return whether a request has failed, or the agent has closed its end."""
        try:
            return self._poll(select.POLLRDHUP, 0.0)
        except StoreAborted:
            return True

    def _set_socket(self, sock: socket.socket) -> None:
        with self._socket_lock:
            if self._aborted:
                raise StoreAborted(_ABORTED)
            self._socket = sock

    def abort(self) -> None:
        """Unblock all threads that wait for a request or the connection."""
        with self._socket_lock:
            self._aborted = True
            if self._socket is not None:
                try:
                    socket.socket.shutdown(self._socket, socket.SHUT_RDWR)  # below TLS, from any thread
                except OSError:
                    pass

    def close(self) -> None:
        """Abort the connection and close its descriptor."""
        self.abort()
        with self._replied:  # a reader would miss the abort if its descriptor were reused
            self._replied.wait_for(lambda: self._reader is None, _IDLE_INTERVAL_S)
        with self._lock:
            if self._socket is not None:
                self._socket.close()

    @contextlib.contextmanager
    def pending(self, request: StoreRequest) -> Iterator[StoreRequest]:
        """Send a request. A reply that arrives after the block is dropped."""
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

    def await_reply(self, request: StoreRequest, check: Callable[[], None] | None) -> StoreReply:
        """Wait for the reply to a pending request. `check` is called regularly, and raises to end the wait."""
        interval_s = _IDLE_INTERVAL_S if check is None else _CHECK_INTERVAL_S
        deadline_s = clock.running_s() + request.timeout_s + _REPLY_MARGIN_S
        while (reply := self._replies[request.request]) is None:
            if check is not None:
                check()
            if clock.running_s() >= deadline_s:
                self._postpone_retry(request.timeout_s + _REPLY_MARGIN_S)
                raise self._lose("the store's connection broke: timed out")
            self._read_or_wait(request, interval_s)
        return reply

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
            raise _Disconnected(self._lost_reason or _ABORTED)
        return self._socket

    def _lose(self, reason: str) -> StoreAborted:
        """Give up the connection, and return the error to raise."""
        self._lost_reason = reason
        return _Disconnected(reason)

    def _postpone_retry(self, wasted_s: float) -> None:
        self.retry_at_s = clock.running_s() + min(_RETRY_FACTOR * wasted_s, _MAX_RETRY_S)


class AgentStore(dist.Store):
    """A key-value store on an agent. Raises `StoreAborted` after `abort()` or without an agent, and TimeoutError.

    Connecting is a separate step, so that another thread can get a reference first and abort the attempt.

    A generation outlives the restart of an agent, so each request replaces a broken connection. Only `meet` waits
    for the new agent. That agent has none of the earlier keys.

    Attributes:
        reconnects: Counts the attempts. A missing key means that nobody has set it only while this is unchanged.
    """

    def __init__(self, prefix: str) -> None:
        super().__init__()
        self.reconnects = 0
        self._prefix = prefix
        self._timeout_s = DEFAULT_TIMEOUT_S
        self._requests = itertools.count(1)
        self._aborted = threading.Event()
        self._dial: _Dial | None = None
        self._may_reconnect: Callable[[], bool] = lambda: False
        self._dialing = threading.Lock()
        self._connection = _StoreConnection()
        self._addresses: dict[str, GlooAddresses] = {}  # of the connecting gloo groups, by key prefix
        self._numbering = threading.Lock()

    def connect(self, dial: _Dial, may_reconnect: Callable[[], bool] = lambda: True) -> None:
        """Connect using `dial`, which registers its socket before blocking. Raises `StoreAborted`.

        Args:
            may_reconnect: Returns False while lost keys must be an error, as in a recovery.
        """
        with self._dialing:
            self._dial = dial
            self._may_reconnect = may_reconnect
            self._connection.open(dial)

    def abort(self) -> None:
        """Abort the store permanently, and unblock all threads that wait for a request or the connection."""
        self._aborted.set()
        self._connection.abort()

    def close(self) -> None:
        """Abort the connection and close its descriptor."""
        self.abort()
        self._connection.close()

    def _current_connection(self, *, is_needed: bool = False) -> _StoreConnection:
        """Return the connection, after replacing a broken one. With `is_needed`, earlier failures do not delay that."""
        with self._dialing:
            old = self._connection
            is_due = is_needed or clock.running_s() >= old.retry_at_s
            if self._dial is not None and old.is_broken() and is_due and self._may_reconnect():
                old.close()
                self._connection = _StoreConnection()
                # An abort after this check finds the new connection.
                if self._aborted.is_set():
                    raise StoreAborted(_ABORTED)
                self.reconnects += 1
                self._connection.open(self._dial)
            return self._connection

    # ---- requests -------------------------------------------------------------------------------

    def _request(self, op: str, keys: Sequence[str], **fields: Any) -> StoreReply:
        connection = self._current_connection()
        with connection.pending(self._new_request(op, keys, **fields)) as request:
            return self._accepted(request, connection.await_reply(request, None))

    def _new_request(
        self,
        op: Any,
        keys: Sequence[str],
        *,
        timeout_s: float | None = None,
        own: OwnPart | None = None,
        **fields: Any,
    ) -> StoreRequest:
        if own is not None:
            fields.update(own_key=self._prefix + own.key, value=own.value)
        return StoreRequest(
            request=next(self._requests),
            op=op,
            keys=tuple(self._prefix + key for key in keys),
            timeout_s=self._timeout_s if timeout_s is None else timeout_s,
            **fields,
        )

    def _accepted(self, request: StoreRequest, reply: StoreReply) -> StoreReply:
        """Return the reply, or raise its error."""
        if reply.ok:
            return reply
        keys = ", ".join(key.removeprefix(self._prefix) for key in request.keys[:_MAX_NAMED_KEYS])
        if len(request.keys) > _MAX_NAMED_KEYS:
            keys += ", ..."
        if reply.detail == "timeout":
            missing = f"{keys}{reply.number}" if request.op == "gather" else keys
            raise TimeoutError(f"{request.op} {missing}: timed out after {request.timeout_s:.1f} s")
        raise StoreAborted(f"{request.op} {keys}: {reply.detail}")

    def _addresses_of(self, keys: Sequence[str]) -> GlooAddresses | None:
        addresses = self._addresses.get(keys[0].rpartition("/")[0] + "/") if keys else None
        return addresses if addresses is not None and addresses.covers(keys) else None

    # ---- dist.Store interface -------------------------------------------------------------------

    def set(self, key: str, value: bytes | str) -> None:
        plain = value.encode() if isinstance(value, str) else bytes(value)
        if (addresses := self._addresses_of([key])) is not None:
            addresses.set(key, plain)
        else:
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
        self,
        prefix: str,
        count: int,
        timeout_s: float | None = None,
        *,
        discard: bool = False,
        own: OwnPart | None = None,
    ) -> tuple[bytes, ...]:
        """Wait for the write-once keys `prefix` + 0 to `count` - 1, and return their values in one request.

        Args:
            discard: Each writer calls this once, after its write, and the keys are deleted after the last.
        """
        reply = self._request("gather", [prefix], amount=count, timeout_s=timeout_s, discard=discard, own=own)
        return unpack_parts(reply.values[0])

    def first_missing(self, prefix: str, count: int) -> int | None:
        """Return the first part that a `gather` would have to wait for, if any."""
        connection = self._current_connection()
        request = self._new_request("gather", [prefix], amount=count, timeout_s=_CHECK_INTERVAL_S)
        with connection.pending(request):
            reply = connection.await_reply(request, None)
        if reply.detail == "timeout":
            return reply.number
        self._accepted(request, reply)
        return None

    def set_all(self, values: Mapping[str, bytes]) -> None:
        """Set several keys in one request."""
        self._request("multi_set", list(values), value=pack_parts(list(values.values())))

    def set_and_get(self, own: OwnPart, keys: Sequence[str], timeout_s: float) -> tuple[bytes, ...]:
        """Set one key and wait for the values of `keys`, in one request."""
        return self._request("get", keys, timeout_s=timeout_s, own=own).values

    def meet(
        self,
        counts: Mapping[str, int],
        timeout_s: float,
        check: Callable[[], None] | None = None,
        *,
        discard: bool = False,
    ) -> None:
        """Arrive at all keys of `counts`, and then wait until that many members have arrived at each.

        If the agent restarts meanwhile, the waiting members arrive again at the new one.

        Args:
            check: Called regularly, and raises to end the wait.
            discard: Each member arrives only once, and the keys are deleted after the last.
        """
        unmet = {key: count for key, count in counts.items() if count > 1}
        deadline_s = clock.running_s() + timeout_s
        while unmet:
            try:
                self._meet_once(unmet, timeout_s, check, discard=discard)
            except _Disconnected:
                if not self._may_reconnect() or self._aborted.wait(_REDIAL_INTERVAL_S):
                    raise
                if check is not None:
                    check()
                if (timeout_s := deadline_s - clock.running_s()) <= 0:
                    raise

    def _meet_once(
        self, unmet: dict[str, int], timeout_s: float, check: Callable[[], None] | None, *, discard: bool
    ) -> None:
        """Meet over one connection, and remove each key from `unmet` once its members have arrived."""
        connection = self._current_connection(is_needed=True)
        with contextlib.ExitStack() as stack:
            requests = {}
            for key, count in unmet.items():
                request = self._new_request("meet", [key], amount=count, timeout_s=timeout_s, discard=discard)
                requests[key] = stack.enter_context(connection.pending(request))
            for key, request in requests.items():
                self._accepted(request, connection.await_reply(request, check))
                del unmet[key]

    def of_group(self, name: str, size: int) -> dist.Store:
        """Return the store for the backends of one group. A single rank has nothing to exchange."""
        return dist.HashStore() if size == 1 else dist.PrefixStore(name, self)

    @contextlib.contextmanager
    def connecting(self, name: str, size: int) -> Iterator[dist.Store]:
        """Yield the store for connecting one gloo group of `size` ranks."""
        prefix = f"{name}/0/"  # gloo prefixes its keys with the device index; there is one device

        def exchange(key: str, address: bytes, limit_s: float | None) -> tuple[bytes, ...]:
            return self.gather(prefix, size, limit_s, discard=True, own=OwnPart(key, address))

        addresses = GlooAddresses(prefix, size, exchange)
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
        """Delete the keys of a `gather`, complete or not, and the batch that the agent has made of them.

        `discard` cannot do this if only one rank gathers, or if none does because a part is missing.
        """
        self._request("delete", [batch_key(prefix, count), *part_keys(prefix, count)])

    def get_within(self, key: str, timeout_s: float) -> bytes:
        """Return the value of `key`. Raises TimeoutError if it is not set within `timeout_s` seconds."""
        return self._request("get", [key], timeout_s=timeout_s).values[0]
