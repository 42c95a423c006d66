"""A `dist.Store` for one generation, backed by an authenticated connection to an agent.

The dial function selects the local or a remote agent. Each generation has its own client and connection, so
aborting it for a newer generation unblocks all waiters. The caller supplies the generation's key prefix.
"""

from __future__ import annotations

import contextlib
import itertools
import socket
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import timedelta

import torch.distributed as dist

from keepstep.errors import KeepstepError, ProtectionError
from keepstep.wire import codec, framing
from keepstep.wire.messages import StoreReply, StoreRequest
from keepstep.wire.store_batch import unpack_parts
from keepstep.worker.groups.gloo import GlooAddresses

DEFAULT_TIMEOUT_S = 60.0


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
        self._lock = threading.Lock()
        self._aborted = False
        self._socket_lock = threading.Lock()  # guards which socket an abort shuts down
        self._socket: socket.socket | None = None
        self._addresses: GlooAddresses | None = None  # of the gloo group that is connecting

    def connect(self, dial: Callable[[Callable[[socket.socket], None]], socket.socket]) -> None:
        """Connect using `dial`, which registers its socket before blocking. Raises `StoreAborted`."""
        with self._lock:
            try:
                dial(self._set_socket)
            except (OSError, KeepstepError) as error:
                self._aborted = True
                raise StoreAborted(f"the generation's store cannot be reached: {error}") from error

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

    def close(self) -> None:
        """Abort the connection and close its descriptor."""
        self.abort()
        with self._lock:
            if self._socket is not None:
                self._socket.close()

    def _request(
        self,
        op: str,
        keys: Sequence[str],
        *,
        value: bytes = b"",
        expected: bytes = b"",
        amount: int = 0,
        timeout_s: float | None = None,
    ) -> StoreReply:
        limit_s = self._timeout_s if timeout_s is None else timeout_s
        request = StoreRequest(
            request=next(self._requests),
            op=op,  # type: ignore[arg-type]
            keys=tuple(self._prefix + key for key in keys),
            value=value,
            expected=expected,
            amount=amount,
            timeout_s=limit_s,
        )
        with self._lock:
            if self._aborted or self._socket is None:
                raise StoreAborted("the store of this generation was aborted")
            try:
                self._socket.settimeout(limit_s + 10.0)
                framing.send_frame(self._socket, codec.encode(request))
                frame = framing.recv_frame(self._socket)
            except OSError as error:
                self._aborted = True
                raise StoreAborted(f"the store's connection broke: {error}") from error
            if frame is None:
                self._aborted = True
                raise StoreAborted("the store's connection was closed")
            reply = codec.decode(frame)
        if not isinstance(reply, StoreReply) or reply.request != request.request:
            raise StoreAborted(f"unexpected reply from the store: {type(reply).__name__}")
        if not reply.ok:
            if reply.detail == "timeout":
                missing = f"{keys[0]}{reply.number}" if op == "gather" else ", ".join(keys)
                raise TimeoutError(f"{op} {missing}: timed out after {limit_s:.1f} s")
            raise StoreAborted(f"{op} {', '.join(keys)}: {reply.detail}")
        return reply

    # ---- dist.Store interface -------------------------------------------------------------------

    def set(self, key: str, value: bytes | str) -> None:
        plain = value.encode() if isinstance(value, str) else bytes(value)
        if self._addresses is not None and self._addresses.covers([key]):
            plain = self._addresses.folded(plain)
        self._request("set", [key], value=plain)

    def get(self, key: str) -> bytes:
        if self._addresses is not None and self._addresses.covers([key]):
            return self._addresses.get(key)
        return self._request("get", [key]).values[0]

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        timeout_s = None if timeout is None else timeout.total_seconds()
        if self._addresses is not None and self._addresses.covers(keys):
            self._addresses.load(timeout_s)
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

    def gather(self, prefix: str, count: int, timeout_s: float | None = None) -> tuple[bytes, ...]:
        """Wait for the write-once keys `prefix` + 0 to `count` - 1, and return their values in one request."""
        reply = self._request("gather", [prefix], amount=count, timeout_s=timeout_s)
        return unpack_parts(reply.values[0])

    @contextlib.contextmanager
    def connecting(self, name: str, size: int) -> Iterator[dist.Store]:
        """Yield the store for connecting one gloo group of `size` ranks."""
        prefix = f"{name}/0/"  # gloo prefixes its keys with the device index; there is one device
        self._addresses = GlooAddresses(prefix, size, lambda limit_s: self.gather(prefix, size, limit_s))
        try:
            yield dist.PrefixStore(name, self)
        finally:
            self._addresses = None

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
