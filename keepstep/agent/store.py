"""The in-memory key-value store that workers use to connect their process groups.

`GenerationStore` has the semantics of torch's Store. It does no I/O and replies through callbacks, either
immediately or once the keys exist.

`StoreSession` serves one connection, local (Unix socket) or remote (TCP). A blocked `get` does not delay
later requests, and closing the connection cancels its pending requests.
"""

from __future__ import annotations

import asyncio
import functools
import re
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from keepstep.core.timeouts import MAX_TIMEOUT_S
from keepstep.errors import WireError
from keepstep.wire.codec import decode, encode
from keepstep.wire.messages import StoreReply, StoreRequest
from keepstep.wire.store_batch import batch_key, pack_parts, part_keys, unpack_parts

MAX_VALUE_BYTES = 16 << 20
MAX_KEY_CHARS = 4096
MAX_PARTS = 50_000
# The limits of any job, and what each of its ranks adds to them.
MAX_STORE_BYTES = 512 << 20
MAX_KEYS = 100_000
MAX_WAITS = 10_000
BYTES_PER_RANK = 256 << 10
KEYS_PER_RANK = 256
WAITS_PER_RANK = 32

Answer = Callable[[StoreReply], None]

_CACHED_REPLY_BYTES = range(1 << 10, 4 << 20)
_GENERATION = re.compile(r"g(\d{1,18})/")


class _RejectedError(Exception):
    """The request is invalid. The message is returned to the worker."""


@dataclass(eq=False, slots=True)
class _Wait:
    """A `get` or `wait` that is blocked until `missing` is empty."""

    request: StoreRequest
    answer: Answer
    missing: set[str]
    timer: asyncio.TimerHandle | None = field(default=None)


class GenerationStore:
    """One node's store. Keys start with `g<generation>/`; those of past generations are dropped.

    Attributes:
        world_size: The job's number of ranks, with which the limits grow.
    """

    def __init__(self) -> None:
        self.world_size = 0
        self._values: dict[str, bytes] = {}
        self._bytes = 0
        self._oldest = 0
        # The previous generation stays for ranks that have yet to leave it, but must not take a recovery's room.
        self._previous_keys = 0
        self._previous_bytes = 0
        self._waits: dict[str, set[_Wait]] = {}
        self._wait_count = 0
        self._gathering: dict[str, _Wait] = {}  # combined key -> the wait for its parts

    def announce(self, generation: int) -> None:
        """Drop all generations before the previous one and fail their pending requests."""
        self._oldest = max(self._oldest, generation - 1)
        for key in [key for key in self._values if self._is_past(key)]:
            self._drop(key)
        for wait in {wait for key, waits in self._waits.items() if self._is_past(key) for wait in waits}:
            self._fail(wait, "this generation is over")
        prefix = f"g{self._oldest}/"
        sizes = [len(value) for key, value in self._values.items() if key.startswith(prefix)]
        self._previous_keys = min(len(sizes), self._max_keys)
        self._previous_bytes = min(sum(sizes), self._max_bytes)

    @property
    def _max_keys(self) -> int:
        return MAX_KEYS + KEYS_PER_RANK * self.world_size

    @property
    def _max_bytes(self) -> int:
        return MAX_STORE_BYTES + BYTES_PER_RANK * self.world_size

    def serve(self, request: StoreRequest, answer: Answer) -> Callable[[], None] | None:
        """Serve a request. If it blocks, return a function that cancels it."""
        try:
            self._check(request)
            if request.own_key:
                self._set(request.own_key, request.value)
            if request.op in ("gather", "meet"):
                reply = self._serve_member(request, answer)
            elif request.op in ("get", "wait"):
                reply = self._blocking(request, answer)
            else:
                reply = self._do(request)
        except _RejectedError as error:
            reply = StoreReply(request=request.request, ok=False, detail=str(error))
        if isinstance(reply, _Wait):
            wait = reply
            return lambda: self._forget(wait)
        answer(reply)
        return None

    def _check(self, request: StoreRequest) -> None:
        one_key = request.op in ("set", "add", "compare_set", "gather", "meet")
        if one_key and len(request.keys) != 1:
            raise _RejectedError(f"{request.op} takes one key, not {len(request.keys)}")
        if not request.keys and request.op != "num_keys":
            raise _RejectedError(f"{request.op} needs a key")
        if request.op in ("gather", "meet") and not 1 <= request.amount <= MAX_PARTS:
            raise _RejectedError(f"{request.op} takes 1 to {MAX_PARTS} parts, not {request.amount}")
        if len(request.value) > MAX_VALUE_BYTES:
            raise _RejectedError(f"value of {len(request.value)} bytes is larger than {MAX_VALUE_BYTES}")
        for key in (*request.keys, request.own_key) if request.own_key else request.keys:
            if not key or len(key) > MAX_KEY_CHARS:
                raise _RejectedError(f"a key has 1 to {MAX_KEY_CHARS} characters, not {len(key)}")
            if self._is_past(key) and request.op not in ("delete", "num_keys"):
                raise _RejectedError("this generation is over")

    def _do(self, request: StoreRequest) -> StoreReply:
        number = 0
        values: tuple[bytes, ...] = ()
        key = request.keys[0] if request.keys else ""
        match request.op:
            case "set":
                self._set(key, request.value)
            case "multi_set":
                self._multi_set(request.keys, request.value)
            case "check":
                number = int(all(key in self._values for key in request.keys))
            case "add":
                number = self._add(key, request.amount)
            case "compare_set":
                values = (self._compare_set(key, request.expected, request.value),)
            case "delete":
                number = sum(self._drop(key) for key in request.keys)
            case "num_keys":
                number = sum(existing.startswith(key) for existing in self._values)
        return StoreReply(request=request.request, ok=True, number=number, values=values)

    def _blocking(self, request: StoreRequest, answer: Answer) -> StoreReply | _Wait:
        missing = {key for key in request.keys if key not in self._values}
        if not missing:
            return self._found(request)
        if request.timeout_s <= 0:
            raise _RejectedError("timeout")
        max_waits = MAX_WAITS + WAITS_PER_RANK * self.world_size
        if self._wait_count >= max_waits:
            raise _RejectedError(f"more than {max_waits} requests are waiting")
        wait = _Wait(request, answer, missing)
        wait.timer = asyncio.get_running_loop().call_later(
            min(request.timeout_s, MAX_TIMEOUT_S), self._fail, wait, "timeout"
        )
        self._wait_count += 1
        for key in missing:
            self._waits.setdefault(key, set()).add(wait)
        return wait

    def _serve_member(self, request: StoreRequest, answer: Answer) -> StoreReply | _Wait:
        """Serve a `gather` or `meet`, which each of `amount` members sends."""
        key = request.keys[0]
        counter = f"{key}*requests"
        is_meeting = request.op == "meet"
        is_last = (is_meeting or request.discard) and self._add(counter, 1) == request.amount
        if is_meeting and is_last:
            self._set(key, b"")
        blocking = request if is_meeting else self._gather(request)
        reply = self._blocking(blocking, answer)
        if is_last and request.discard and isinstance(reply, StoreReply):
            parts = () if is_meeting else part_keys(key, request.amount)
            for used in (counter, *blocking.keys, *parts):
                self._drop(used)
        return reply

    def _gather(self, request: StoreRequest) -> StoreRequest:
        """Convert a `gather` into a `get` of one key that combines all parts.

        The combined value is built once. Looking up every part for every rank would be quadratic.
        """
        prefix, count = request.keys[0], request.amount
        combined = batch_key(prefix, count)
        if combined not in self._values and combined not in self._gathering:
            keys = part_keys(prefix, count)

            def gathered(reply: StoreReply) -> None:
                self._gathering.pop(combined, None)
                if reply.ok:
                    self._set(combined, pack_parts(reply.values))

            parts = self._blocking(replace(request, op="get", keys=keys, timeout_s=MAX_TIMEOUT_S), gathered)
            if isinstance(parts, _Wait):
                self._gathering[combined] = parts
            else:
                gathered(parts)
        return replace(request, op="get", keys=(combined,))

    def _set(self, key: str, value: bytes) -> None:
        old = self._values.get(key)
        if old is None and len(self._values) - self._previous_keys >= self._max_keys:
            raise _RejectedError(f"the store has reached its limit of {self._max_keys} keys")
        grown = self._bytes + len(value) - len(old or b"")
        if grown - self._previous_bytes > self._max_bytes:
            raise _RejectedError(f"the store would hold more than {self._max_bytes} bytes")
        self._values[key] = value
        self._bytes = grown
        for wait in list(self._waits.get(key, ())):
            wait.missing.discard(key)
            self._unlink(wait, key)
            if not wait.missing:
                self._forget(wait)
                wait.answer(self._found(wait.request))

    def _multi_set(self, keys: tuple[str, ...], packed: bytes) -> None:
        try:
            values = unpack_parts(packed)
        except WireError as error:
            raise _RejectedError(str(error)) from None
        if len(values) != len(keys):
            raise _RejectedError(f"multi_set has {len(keys)} keys, but {len(values)} values")
        if (largest := max(map(len, values))) > MAX_VALUE_BYTES:
            raise _RejectedError(f"value of {largest} bytes is larger than {MAX_VALUE_BYTES}")
        for key, value in zip(keys, values, strict=True):
            self._set(key, value)

    def _add(self, key: str, amount: int) -> int:
        text = self._values.get(key, b"0")
        try:
            number = int(text) + amount
        except ValueError:
            raise _RejectedError(f"{key} holds {len(text)} bytes that are not a number") from None
        if not -(1 << 63) <= number < 1 << 63:
            raise _RejectedError(f"{key} would overflow 64 bits")
        self._set(key, str(number).encode())
        return number

    def _compare_set(self, key: str, expected: bytes, desired: bytes) -> bytes:
        """Compare and set like torch's Store: a missing key is set if `expected` is empty, else `expected` is
        returned.
        """
        current = self._values.get(key)
        if current == expected or (current is None and not expected):
            self._set(key, desired)
            return desired
        return expected if current is None else current

    def _drop(self, key: str) -> bool:
        value = self._values.pop(key, None)
        self._bytes -= len(value or b"")
        return value is not None

    def _is_past(self, key: str) -> bool:
        found = _GENERATION.match(key)
        return found is not None and int(found[1]) < self._oldest

    def _found(self, request: StoreRequest) -> StoreReply:
        values = tuple(self._values.get(key, b"") for key in request.keys) if request.op == "get" else ()
        return StoreReply(request=request.request, ok=True, values=values)

    def _fail(self, wait: _Wait, detail: str) -> None:
        self._forget(wait)
        number = 0
        if (parts := self._gathering.get(wait.request.keys[0])) is not None:
            number = next(part for part, key in enumerate(parts.request.keys) if key in parts.missing)
        wait.answer(StoreReply(request=wait.request.request, ok=False, number=number, detail=detail))

    def _forget(self, wait: _Wait) -> None:
        if wait.timer is None:
            return
        wait.timer.cancel()
        wait.timer = None
        self._wait_count -= 1
        for key in list(wait.missing):
            self._unlink(wait, key)

    def _unlink(self, wait: _Wait, key: str) -> None:
        waits = self._waits.get(key)
        if waits is not None:
            waits.discard(wait)
            if not waits:
                del self._waits[key]


def encode_reply(reply: StoreReply) -> bytes:
    """Like `encode`, but encode a large value once for all the ranks that read it, since it grows with the job."""
    if len(reply.values) != 1 or len(reply.values[0]) not in _CACHED_REPLY_BYTES:
        return encode(reply)
    return _encoded(replace(reply, request=0)).replace(b'"request":0', b'"request":%d' % reply.request, 1)


@functools.lru_cache(maxsize=8)
def _encoded(reply: StoreReply) -> bytes:
    return encode(reply)


class StoreSession:
    """One worker's connection to the store. `send` receives each reply."""

    def __init__(self, store: GenerationStore, send: Callable[[StoreReply], None]) -> None:
        self._store = store
        self._send = send
        self._waiting: dict[int, Callable[[], None]] = {}

    def received(self, data: bytes) -> None:
        """Handle one frame. Raises WireError unless it is a valid store request."""
        request = decode(data)
        if not isinstance(request, StoreRequest):
            raise WireError(f"{type(request).__name__} is not allowed on a store connection")
        if request.request in self._waiting:
            raise WireError(f"store request {request.request} is still pending")
        cancel = self._store.serve(request, self._answer)
        if cancel is not None:
            self._waiting[request.request] = cancel

    def closed(self) -> None:
        """Cancel the pending requests."""
        for cancel in self._waiting.values():
            cancel()
        self._waiting.clear()

    def _answer(self, reply: StoreReply) -> None:
        self._waiting.pop(reply.request, None)
        self._send(reply)
