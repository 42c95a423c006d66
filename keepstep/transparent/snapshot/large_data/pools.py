"""Pools: large amounts of data that are serialized once, at C speed, and not walked object by object."""

from __future__ import annotations

import contextlib
import copy
import enum
import hashlib
import io
import pickle
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import count, islice
from typing import Any

from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot.images.image import DIGEST_BYTES
from keepstep.transparent.snapshot.images.pages import DATA
from keepstep.transparent.snapshot.large_data.array_guards import MIN_GUARDED_BYTES, ArrayGuard
from keepstep.transparent.snapshot.large_data.parts import PoolParts
from keepstep.transparent.snapshot.large_data.writes import RecordGuard, UnguardableError
from keepstep.transparent.snapshot.modules import per_class, type_name

#: Returns what `reducer_override` would, or raises UnpoolableError.
Reducer = Callable[[Any], Any]

_PROTOCOL = 5
_MIN_FLAT_CHUNK_ITEMS, _MAX_FLAT_CHUNKS = 2048, 64
_RECORD_CHUNK_BYTES = 16 << 10
_SAMPLE_ITEMS = 8
_MAX_SAMPLE_BYTES = 256 << 20
_MAX_FROZEN_BYTES = 1 << 30  # of a larger immutable object, only this much is compared between processes
_MAX_DETACHED_CHUNKS = 16
# Of one pool. A script that keeps writing equal values would otherwise pay for a new one each time.
_MAX_GUARDS = 8

_serials = count()


class UnpoolableError(Exception):
    """The data holds an object that must be tracked on its own."""


class _TooLargeError(Exception):
    pass


class Content(enum.Enum):
    """What a pool holds, and so whether it can change unnoticed."""

    FLAT = "flat"  # immutable items
    RECORDS = "records"  # mutable items that are presumed constant
    FROZEN = "frozen"  # one immutable native object
    SEALED = "sealed"  # one native object that is presumed constant


@dataclass(frozen=True, slots=True)
class PickledChunk:
    """Consecutive items, pickled. `page` is None if only the digest is kept."""

    digest: bytes
    size: int
    page: bytes | None


def data_page(data: bytes) -> PickledChunk:
    """Return a page that holds `data`."""
    digest = hashlib.sha256(data).digest()[:DIGEST_BYTES]
    return PickledChunk(digest, len(data), DATA + digest + data)


def page_data(page: bytes) -> memoryview:
    return memoryview(page)[len(DATA) + DIGEST_BYTES :]


class _Sink:
    """A file that digests what is written to it, and keeps it up to `keep_bytes`."""

    def __init__(self, keep_bytes: int, max_bytes: float) -> None:
        self._hash = hashlib.sha256()
        self._keep_bytes, self._max_bytes = keep_bytes, max_bytes
        self._parts: list[bytes] = []
        self._size = 0

    def write(self, data: Any) -> None:
        view = data.raw() if type(data) is pickle.PickleBuffer else memoryview(data)
        self._size += view.nbytes
        if self._size > self._max_bytes:
            raise _TooLargeError
        self._hash.update(view)
        if self._size <= self._keep_bytes:
            self._parts.append(bytes(data))

    def chunk(self) -> PickledChunk:
        digest = self._hash.digest()[:DIGEST_BYTES]
        kept = self._size <= self._keep_bytes
        return PickledChunk(digest, self._size, b"".join((DATA, digest, *self._parts)) if kept else None)


class _Pickler(pickle.Pickler):
    def __init__(self, sink: Any, reducer: Reducer | None, *, shared: bool) -> None:
        super().__init__(sink, _PROTOCOL)
        self.fast = not shared  # without a memo, equal values give equal bytes
        if reducer is not None:
            self.reducer_override = reducer  # type: ignore[method-assign]


def dumps(obj: object) -> bytes:
    """Pickle a small immutable value."""
    sink = io.BytesIO()
    _Pickler(sink, None, shared=False).dump(obj)
    return sink.getvalue()


def loads(data: bytes | memoryview) -> Any:
    return pickle.loads(data)  # noqa: S301  (snapshots are authenticated before they are decoded)


@per_class
def _is_buffer(cls: type) -> bool:
    return any(type_name(base) in ("numpy.ndarray", "numpy.void", "torch.Tensor") for base in cls.__mro__)


class ItemPool:
    """Items and their serialized form.

    Attributes:
        items: The objects themselves. The list is the pool's own.
        parts: The mutable objects of a pool of records, once it is encoded or rebased.
        serial: Orders the pools by their age.
        checks: How many more captures will check the whole pool, whatever that costs.
        detached: The chunks whose items are walked like other objects, because one of them has changed.
        is_checked: Whether the last capture has found all items unchanged.
        cost_s: How long a check of the whole pool takes.
    """

    def __init__(self, content: Content, items: list[Any], step: int, reducer: Reducer | None = None) -> None:
        self.content, self.items, self.step = content, items, step
        self.chunks: list[PickledChunk] = []
        self.parts = PoolParts([], step)
        self.serial = next(_serials)
        self.checks = 0
        self.detached: tuple[int, ...] = ()
        self.is_checked = True
        self.cost_s = float("inf")
        self._guard: RecordGuard | ArrayGuard | None = None
        self._guards_left = _MAX_GUARDS if content in (Content.RECORDS, Content.SEALED) else 0
        self._reducer = reducer
        self._sealed_buffers: list[Any] = []  # in the pickle's order
        self._baseline: list[PickledChunk] = []

    @property
    def digest(self) -> bytes:
        return hashlib.sha256(b"".join(chunk.digest for chunk in self.chunks)).digest()[:DIGEST_BYTES]

    @property
    def size(self) -> int:
        return sum(chunk.size for chunk in self.chunks)

    @property
    def is_truncated(self) -> bool:
        """Whether the digest covers only the beginning."""
        return self.content is Content.FROZEN and self.chunks[0].size > _MAX_FROZEN_BYTES

    @property
    def pages(self) -> tuple[bytes, ...]:
        """The pages of the chunks. Empty if only digests are kept."""
        pages = tuple(chunk.page for chunk in self.chunks if chunk.page is not None)
        return pages if len(pages) == len(self.chunks) else ()

    def encode(self, keep_bytes: int, previous: ItemPool | None = None) -> ItemPool:
        """Serialize the items, and keep the result if it is at most `keep_bytes`.

        Args:
            previous: A flat pool whose chunks are reused where it has the same items.
        """
        reusable = previous.chunks if previous is not None and previous.step == self.step else []
        for number, start in enumerate(range(0, len(self.items), self.step)):
            if (
                previous is not None
                and number < len(reusable)
                and (reusable[number].page or previous.size > keep_bytes)
            ):
                end = start + self.step
                same = cpython.same_items(previous.items[start:end], self.items[start:end])
            else:
                same = False
            self.chunks.append(reusable[number] if same else self._encode_first(number, keep_bytes))
            keep_bytes -= self.chunks[-1].size
        if keep_bytes < 0:
            self.chunks = [PickledChunk(chunk.digest, chunk.size, None) for chunk in self.chunks]
        self._watch_items()
        return self

    def rebase(self) -> None:
        """Take the items as unchanged. Those of a decoded pool may not give the very bytes that they came from."""
        if self.content in (Content.RECORDS, Content.SEALED):
            self._baseline = [self._encode_first(number, 0) for number in range(len(self.chunks))]
            self._watch_items()

    def _watch_items(self) -> None:
        if self.content is Content.RECORDS:
            self.parts = PoolParts(self.items, self.step)
        self._renew_guard()

    def _renew_guard(self) -> None:
        """Guard the items as they are now, which must be as they were serialized."""
        left, self._guard, self._guards_left = self._guards_left, None, 0
        if left:
            with contextlib.suppress(UnguardableError):
                self._guard = self._new_guard()
                self.cost_s, self._guards_left = self._guard.cost_s, left - 1

    def _new_guard(self) -> RecordGuard | ArrayGuard:
        if self.content is Content.SEALED and self.size >= MIN_GUARDED_BYTES:
            return ArrayGuard(self.items[0])
        if self._reducer is None:
            raise UnguardableError
        items = list(self.items)
        for position in self.detached_positions():
            items[position] = None
        return RecordGuard(items, self._reducer)

    def forgo_guards(self) -> None:
        """Save the cost of a guard, for a pool that is never checked. Call it before `encode`."""
        self._guards_left = 0

    def changed_chunks(self) -> list[int]:
        """Return the chunks that have changed, up to one more than can be detached.

        If there are any, the pool must not be checked again.
        """
        if self._guard is not None and not self._guard.has_fired():
            return []
        began_s = time.thread_time()
        if changed := list(islice(filter(self.chunk_has_changed, range(len(self.chunks))), self.room + 1)):
            return changed
        spent_s = time.thread_time() - began_s
        self.cost_s = min(self.cost_s, spent_s) if self._guard is None else spent_s
        self._renew_guard()
        return []

    @property
    def room(self) -> int:
        """How many more chunks may be detached."""
        return min(_MAX_DETACHED_CHUNKS, len(self.chunks) // 4) - len(self.detached)

    def detached_positions(self) -> list[int]:
        """Return the positions of the items in the detached chunks."""
        positions = range(len(self.items))
        return [
            i for number in self.detached for i in positions[number * self.step : (number + 1) * self.step]
        ]

    def detach(self, numbers: Iterable[int]) -> ItemPool:
        """Return a copy in which these chunks are detached too. All others must be unchanged."""
        pool = copy.copy(self)
        pool.detached = tuple(sorted({*self.detached, *numbers}))
        pool.guard_again()
        return pool

    def guard_again(self) -> None:
        """Guard the items after Keepstep has exchanged or detached some, which does not count against the script."""
        self._guards_left += self._guard is not None
        self._renew_guard()

    def chunk_has_changed(self, number: int) -> bool:
        """Return whether the items of a chunk have other values or another sharing, and are not detached."""
        if number in self.detached:
            return False
        try:
            digest = self._encode_chunk(number, 0, self._reducer).digest
            if digest not in (self.chunks[number].digest, (self._baseline or self.chunks)[number].digest):
                return True
            return self.content is Content.RECORDS and not self.parts.follow_equal_replacements(number)
        except Exception:  # it now holds something that cannot be pooled
            return True

    def attached_buffers(self) -> Iterator[tuple[int, Any]]:
        """Yield the arrays and tensors outside the detached chunks, with positions that a decoded pool has too."""
        yield from ((position, obj) for position, obj in enumerate(self._sealed_buffers) if obj is not None)
        for position, obj in self.parts.instances(_is_buffer):
            if self.parts.chunk_of(position) not in self.detached:
                yield position, obj

    def _encode_first(self, number: int, keep_bytes: int) -> PickledChunk:
        """Encode a chunk. Of a sealed object, note the arrays and tensors."""
        if self.content is not Content.SEALED:
            return self._encode_chunk(number, keep_bytes, self._reducer)
        found = []

        def note(obj: Any) -> Any:
            if _is_buffer(type(obj)) and type(obj).__weakrefoffset__:
                found.append(weakref.ref(obj))  # pickling may make copies, which must not stay alive
            return NotImplemented

        chunk = self._encode_chunk(number, keep_bytes, note)
        self._sealed_buffers = [reference() for reference in found]
        return chunk

    def _encode_chunk(self, number: int, keep_bytes: int, reducer: Reducer | None) -> PickledChunk:
        frozen = self.content is Content.FROZEN
        sink = _Sink(keep_bytes, _MAX_FROZEN_BYTES if frozen else float("inf"))
        pickler = _Pickler(sink, reducer, shared=frozen or self.content is Content.SEALED)
        try:
            pickler.dump(self.items[number * self.step : (number + 1) * self.step])
        except _TooLargeError:
            pass
        return sink.chunk()


def flat_pool(items: list[Any]) -> ItemPool:
    """Return a pool of immutable items. Its chunks stay the same while items are appended."""
    step = max(_MIN_FLAT_CHUNK_ITEMS, 1 << (len(items) // _MAX_FLAT_CHUNKS).bit_length())
    return ItemPool(Content.FLAT, items, step)


def record_pool(items: list[Any], reducer: Reducer) -> ItemPool:
    """Return a pool of mutable items.

    Raises:
        UnpoolableError: If the items share a large object, which would be serialized once for each.
    """
    sample = items[:: max(1, len(items) // _SAMPLE_ITEMS)]
    sizes: list[int] = []
    for shared in (True, False):
        sink = _Sink(0, 4 * sizes[0] + 4096 if sizes else _MAX_SAMPLE_BYTES)
        try:
            _Pickler(sink, reducer, shared=shared).dump(sample)
        except _TooLargeError:
            raise UnpoolableError from None
        sizes.append(sink.chunk().size)
    return ItemPool(Content.RECORDS, items, max(1, _RECORD_CHUNK_BYTES * len(sample) // sizes[1]), reducer)
