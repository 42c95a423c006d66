"""Tracks large containers as selections from pools, and checks that the pools stay constant.

A container's own length and items are compared at every capture. Pools of immutable items are therefore exact.
Mutable items are checked whole at every capture if that is cheap enough, which a guard makes it for most data. Others
are checked in rotation, and the snapshot lists them as unchecked. Once an item has changed, its chunk is detached:
the chunk's items are walked like any other objects. A pool with many such chunks is given up, and walked whole.
"""

from __future__ import annotations

import gc
import sys
import time
from array import array
from collections import deque
from collections.abc import Iterator, Set
from dataclasses import dataclass, replace
from types import BuiltinMethodType
from typing import Any

from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot.large_data.addresses import addresses_among
from keepstep.transparent.snapshot.large_data.histories import ContainerHistory, Histories
from keepstep.transparent.snapshot.large_data.pools import (
    Content,
    ItemPool,
    PickledChunk,
    Reducer,
    data_page,
    flat_pool,
    record_pool,
)
from keepstep.transparent.snapshot.large_data.shared_parts import SharedParts
from keepstep.transparent.snapshot.layout import InstanceLayout

#: Containers with fewer items are always walked.
LARGE = 1024
_ATOMS = frozenset({type(None), bool, int, float, complex, str, bytes})
_MAX_FLAT_DEPTH = 4
_SAMPLE_ITEMS = 32
#: A new pool is checked whole by this many captures.
FULL_CHECKS = 2
# The allowance for whole checks: a time per capture, plus a share of the step's time.
_CHECK_S = 0.001
_CHECK_SHARE = 0.01
# Unchecked data makes the job unverified, so the allowance must not follow the noise of the step time. A short step
# counts as a usual one, and a job whose data was all checked may exceed the allowance a little before that ends.
_USUAL_STEPS = 16
_HYSTERESIS = 1.25
# In place of `_CHECK_S`. Histories have their own allowance, which pools cannot use up.
_HISTORY_CHECK_S = 0.00025
_ROTATION_BYTES_PER_CAPTURE = 32 << 10
# Beyond these sizes a snapshot has only the digest, and a replacement must have built the same data itself.
_MAX_STORED_SETUP_BYTES, _MAX_STORED_BYTES = 4 << 20, 64 << 20


@dataclass(frozen=True, slots=True)
class Column:
    """A sequence of items. `order` has their positions in the pool, unless they are the pool's, in order."""

    items: list[Any]
    pool: ItemPool
    order: PickledChunk | None = None


@dataclass(slots=True)
class Tracked:
    """The columns of a container (one, or a mapping's keys and values), a dict's version tag, and `Layout.shape`."""

    columns: list[Column]
    version: int = 0
    shape: Any = None


def _is_flat(items: list[Any]) -> bool:
    for _ in range(_MAX_FLAT_DEPTH):
        types = set(map(type, items))
        if types <= _ATOMS:
            return True
        if types - _ATOMS != {tuple}:
            return False
        items = gc.get_referents(*items)
    return False


def compacted(obj: Any) -> Any:
    """Copy Arrow data that a snapshot can store, because the pickle of a slice has all that it was cut from."""
    arrow = sys.modules.get("pyarrow.lib")
    if arrow is None or not isinstance(
        obj, arrow.Array | arrow.ChunkedArray | arrow.RecordBatch | arrow.Table
    ):
        return obj
    try:
        if not 0 < obj.nbytes <= _MAX_STORED_BYTES:
            return obj
        if isinstance(obj, arrow.Array):
            return arrow.concat_arrays([obj])
        if isinstance(obj, arrow.ChunkedArray):
            return arrow.chunked_array(list(map(compacted, obj.chunks)), obj.type)
        return obj.from_arrays(list(map(compacted, obj.columns)), schema=obj.schema)
    except arrow.ArrowException:  # not implemented for every type
        return obj


class Bulk:
    """The large containers and sealed objects of a heap, by address.

    Attributes:
        exact: Containers that are walked although they are large, and sealed objects that keep changing.
        in_setup: Whether this is the first capture, whose data a replacement builds itself.
        unstored: How many later pools were too large to be stored.
        stores_all: Whether no pool is too large for that.
    """

    def __init__(self, reducer: Reducer | None, histories: Histories) -> None:
        self.histories = histories
        self.shared_parts = SharedParts()
        self.tracked: dict[int, Tracked] = {}
        self.exact: set[int] = set()
        self.in_setup = True
        self.unstored = 0
        self.stores_all = False
        self.reducer = reducer  # None: presume nothing constant
        self._rotation: Iterator[tuple[ItemPool, int]] = iter(())
        self._credit_bytes = 0
        self._checked_s = time.perf_counter()
        self._steps_s: deque[float] = deque(maxlen=_USUAL_STEPS)
        self._was_all_checked = True

    def _encode(self, pool: ItemPool, previous: ItemPool | None = None) -> ItemPool:
        limit_bytes = _MAX_STORED_SETUP_BYTES if self.in_setup else _MAX_STORED_BYTES
        pool.encode(sys.maxsize if self.stores_all else limit_bytes, previous)
        self.unstored += not (self.in_setup or pool.pages)
        return pool

    def pools(self, *contents: Content) -> list[ItemPool]:
        """Return the pools in use that have one of `contents`."""
        pools = (column.pool for tracked in self.tracked.values() for column in tracked.columns)
        return list({id(pool): pool for pool in pools if pool.content in contents}.values())

    def forget(self, keys: set[int]) -> None:
        self.histories.forget(keys)
        self.exact -= keys
        for key in self.tracked.keys() & keys:
            del self.tracked[key]

    def history_of(self, container: Any, layout: InstanceLayout) -> ContainerHistory | None:
        """Return the container as a history that is up to date, or None if it is none."""
        key = id(container)
        if layout.length(container) < LARGE:
            if key in self.histories.tracked:
                self.histories.forget({key})
            return None
        # A history is stored whole, which a large corpus must not be because it has gained an item.
        pools = [column.pool for column in self.tracked[key].columns] if key in self.tracked else []
        if any(pool.content is Content.FLAT and pool.size > _MAX_STORED_BYTES for pool in pools):
            return None
        if (history := self.histories.follow(container, layout)) is not None:
            self.tracked.pop(key, None)
            self.exact.discard(key)
        return history

    def release_shared(self, keys: Set[int], added: set[int]) -> bool:
        """See `Histories.release_shared`."""
        return self.histories.release_shared(keys, added, self.pools(Content.RECORDS))

    def track(self, key: int, sequences: list[list[Any]], *, has_grown: bool) -> Tracked | None:
        """Return the container's columns, or None if it must be walked.

        Args:
            sequences: New lists of its items.
            has_grown: Whether it has become large bit by bit, which shows that it is not constant.
        """
        before = self.tracked.pop(key, None)
        olds: list[Column | None] = [None] * len(sequences)
        if before is not None and len(before.columns) == len(sequences):
            olds = list(before.columns)
        columns = []
        for items, old in zip(sequences, olds, strict=True):
            column = self._column(items, old, may_pool=not has_grown and old is None)
            if column is None:
                self.exact.add(key)
                return None
            columns.append(column)
        self.tracked[key] = Tracked(columns)
        return self.tracked[key]

    def _column(self, items: list[Any], old: Column | None, *, may_pool: bool) -> Column | None:
        if old is not None and cpython.same_items(items, old.items):
            return old
        sample = items[:: len(items) // _SAMPLE_ITEMS + 1]
        if addresses_among(sample + gc.get_referents(*(item for item in sample if type(item) is tuple))):
            return None
        if _is_flat(items):
            previous = old.pool if old is not None and old.pool.content is Content.FLAT else None
            return Column(items, self._encode(flat_pool(items), previous))
        for pool in self.pools(Content.RECORDS) + ([old.pool] if old is not None else []):
            if pool.content is Content.RECORDS and (column := _select(pool, items)) is not None:
                return column
        if not may_pool or self.reducer is None:
            return None
        try:
            pool = self._encode(record_pool(items, self.reducer))
        except Exception:  # any item that cannot be pooled is reported when it is walked
            return None
        if _has_hidden_references(pool):
            return None
        pool.checks = FULL_CHECKS
        return Column(items, pool)

    def single(self, obj: object, content: Content) -> ItemPool:
        """Return a pool that holds only `obj`."""
        key = id(obj)
        if not self.holds(obj) or key in self.exact:
            # The digests of a rank's setup data are in stored checkpoints, so its pickles must stay as they are.
            is_setup_data = self.in_setup and self.reducer is not None
            pool = ItemPool(content, [obj if is_setup_data else compacted(obj)], 1)
            if content is Content.SEALED and self.reducer is None:
                self.exact.add(key)
            if key in self.exact:
                pool.forgo_guards()
            self._encode(pool)
            pool.items[0] = obj
            pool.checks = FULL_CHECKS
            self.tracked[key] = Tracked([Column(pool.items, pool)])
        return self.tracked[key].columns[0].pool

    def holds(self, obj: object) -> bool:
        """Return whether `single` has been called for `obj`."""
        tracked = self.tracked.get(id(obj))
        return tracked is not None and tracked.columns[0].items[0] is obj

    def check_some(self) -> list[int]:
        """Check whole what the step's time allows, and a part of the rest. Returns the containers that changed late."""
        share_s = _CHECK_SHARE * self._step_s() * (_HYSTERESIS if self._was_all_checked else 1.0)
        late = self.histories.check_some(_HISTORY_CHECK_S + share_s)
        allowance_s = _CHECK_S + share_s
        rest: list[ItemPool] = []
        for pool in sorted(self._presumed_constant(), key=lambda pool: pool.cost_s):
            if pool.checks or pool.cost_s <= allowance_s:
                allowance_s -= 0 if pool.checks else pool.cost_s
                pool.checks = max(0, pool.checks - 1)
                late += self._check(pool)
            else:
                pool.is_checked = False
                rest.append(pool)
        late += self._check_in_rotation(rest)
        self._was_all_checked = not rest and not self.histories.unchecked()
        self._checked_s = time.perf_counter()
        return late

    def _step_s(self) -> float:
        """Return the time since the last checks, or the median of such times if that is longer."""
        elapsed_s = time.perf_counter() - self._checked_s
        self._steps_s.append(elapsed_s)
        return max(elapsed_s, sorted(self._steps_s)[(len(self._steps_s) - 1) // 2])

    def _check(self, pool: ItemPool) -> list[int]:
        """Check a pool whole. Returns its containers if the last snapshot may lack a change in them."""
        was_checked, pool.is_checked = pool.is_checked, True
        changed = self._follow_changes(pool)
        return [] if was_checked else changed

    def _check_in_rotation(self, pools: list[ItemPool]) -> list[int]:
        remaining = sum(len(pool.chunks) for pool in pools)
        self._credit_bytes = min(self._credit_bytes, 0) + _ROTATION_BYTES_PER_CAPTURE
        while remaining > 0 and self._credit_bytes > 0:
            turn = next(self._rotation, None)
            if turn is None:
                self._rotation = ((pool, number) for pool in pools for number in range(len(pool.chunks)))
            elif turn[0] in pools:
                pool, number = turn
                remaining -= 1
                self._credit_bytes -= pool.chunks[number].size
                if pool.chunk_has_changed(number):
                    return self._check(pool)
        if not pools:
            self._rotation = iter(())
        return []

    def check_all(self) -> list[int]:
        """Check the pools that the last capture has not checked whole. Returns the containers that have changed."""
        unchecked = [pool for pool in self._presumed_constant() if not pool.is_checked]
        return [key for pool in unchecked for key in self._follow_changes(pool)] + self.histories.check_all()

    def unchecked(self) -> tuple[int, ...]:
        """Return the containers that the last capture has assumed to be what their digests say."""
        return tuple(self.histories.unchecked()) + tuple(
            key
            for key, tracked in self.tracked.items()
            if any(not column.pool.is_checked or column.pool.is_truncated for column in tracked.columns)
        )

    def new_addresses(self) -> list[Set[int]]:
        """After a walk: return the addresses of the objects that pools and histories have just taken in."""
        return [*self.shared_parts.new_addresses(self.pools(Content.RECORDS)), self.histories.new_addresses()]

    def update_shared_parts(self, keys: Set[int], added: set[int]) -> None:
        """See `SharedParts.update`."""
        self.shared_parts.update(
            [pool for pool in self.pools(Content.RECORDS) if id(pool) in keys], keys, added
        )

    def _presumed_constant(self) -> list[ItemPool]:
        pools = self.pools(Content.RECORDS, Content.SEALED)
        return [
            pool for pool in pools if pool.content is Content.RECORDS or id(pool.items[0]) not in self.exact
        ]

    def _follow_changes(self, pool: ItemPool) -> list[int]:
        """Check a pool whole, and have its changed items walked. Returns its containers if there are any."""
        if not (changed := pool.changed_chunks()):
            return []
        keys = [
            key for key, one in self.tracked.items() if any(column.pool is pool for column in one.columns)
        ]
        if len(changed) > pool.room:
            self.exact.update(keys)
            for key in keys:
                del self.tracked[key]
            return keys
        # A pool's node is never described again, so another pool takes its place.
        successor = pool.detach(changed)
        for key in keys:
            columns = self.tracked[key].columns
            columns[:] = [
                replace(column, pool=successor) if column.pool is pool else column for column in columns
            ]
        return keys


def _has_hidden_references(pool: ItemPool) -> bool:
    """Return whether a pool refers to objects by `id()` or through bound methods, where a restore cannot put them back."""
    methods = pool.parts.instances(lambda cls: cls is BuiltinMethodType)
    if any(type(method.__self__).__hash__ is None for _, method in methods):
        return True
    dicts = [part for _, part in pool.parts.instances(lambda cls: cls is dict)]
    return bool(addresses_among(gc.get_referents(*dicts)))


def _select(pool: ItemPool, items: list[Any]) -> Column | None:
    """Return `items` as a selection from `pool`, if they are one."""
    if cpython.same_items(items, pool.items):
        return Column(pool.items, pool)
    try:
        order = array("I", map(pool.parts.index.__getitem__, map(id, items)))
    except (KeyError, OverflowError):  # the position of an object within an item is too large
        return None
    return Column(items, pool, data_page(order.tobytes()))
