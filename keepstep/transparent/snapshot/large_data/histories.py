"""Histories: large containers that the script appends to, whose old entries are sealed in blocks and not walked.

Each capture checks that the last sealed entry is in its place, which shows any insertion or removal before it. It
checks all blocks if that is cheap enough, or if the script has ever changed one. Otherwise they are checked now and
then, and the snapshots list the history as unchecked.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Iterable, Sequence, Set
from itertools import chain, islice
from typing import Any

from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot.images.fields import HistoryState
from keepstep.transparent.snapshot.large_data.blocks import (
    HistoryBlock,
    OversizedBlockError,
    Surroundings,
    encode_block,
)
from keepstep.transparent.snapshot.large_data.pools import ItemPool, Reducer
from keepstep.transparent.snapshot.layout import InstanceLayout

# Positions and sizes count items, of which an entry of a mapping has two.
_MIN_BLOCK_ITEMS = 16  # at least as many of the newest items are walked
_MAX_BLOCK_ITEMS = 16_384
_MERGED_BLOCKS = 4
# Estimates, so that the load of the machine does not decide what is checked.
_ITEM_S = {"list": 1e-9, "dict": 2e-9, "defaultdict": 2e-9, "deque": 1e-8}
_CREDIT_S = 5e-5  # per capture, towards a check that exceeds the allowance
# Sealing an item costs several walks of it. So a history is given up if changes keep undoing this share of it per capture.
_TOLERATED_SHARE = 1 / 16
_MAX_DEBT = 3.0  # in whole histories


class ContainerHistory:
    """A container and its blocks.

    Attributes:
        blocks: By the position of their first item. Between captures, those that have changed are missing.
        shared: The addresses of the objects that the next blocks must leave out.
        is_edited: Whether the script has changed a sealed entry.
        is_checked: Whether the last capture has checked all blocks, and not just because it was their turn.
        debt: The share of the items that had to be sealed again recently.
    """

    def __init__(self, container: Any, layout: InstanceLayout) -> None:
        self.container = container
        self.layout = layout
        self.blocks: dict[int, HistoryBlock] = {}
        self.sealed_items = 0
        self.max_block_items = _MAX_BLOCK_ITEMS
        self.shared: set[int] = set()
        self.has_gaps = False
        self.is_edited = False
        self.is_checked = True
        self.debt = 0.0
        self.cost_s = 0.0
        self.credit_s = 0.0

    @property
    def state(self) -> HistoryState:
        return HistoryState(len(self.blocks), self.sealed_items, self.max_block_items, self.is_edited)

    def item_count(self) -> int:
        return self.layout.length(self.container) * (2 if self.layout.is_mapping else 1)

    def items_from(self, start: int) -> list[Any]:
        """Return the items from an even position on, without reading the earlier ones."""
        container, layout = self.container, self.layout
        if layout.base is list:
            return list.__getitem__(container, slice(start, None))
        count = self.item_count()
        wanted = max(0, count - start)
        try:
            if layout.is_mapping:
                pairs = list(islice(reversed(dict.items(container)), wanted // 2))
                items = list(chain.from_iterable(reversed(pairs)))
            else:
                items = list(islice(deque.__reversed__(container), wanted))[::-1]
            if count == self.item_count():
                return items
        except RuntimeError:
            pass
        return layout.items(container)[start:]  # another thread has appended meanwhile

    def has_shifted(self) -> bool:
        """Return whether the last sealed items have left their place."""
        last = next(reversed(self.blocks.values())).items[-2:]
        return not cpython.holds_items_at(self.items_from(self.sealed_items - 2), 0, last)

    def changed_blocks(self) -> list[int]:
        """Return the positions of the blocks that have changed. These must not be checked again."""
        items = self.container if self.layout.base is list else None
        changed = []
        for start, block in self.blocks.items():
            if block.guard is not None and block.guard.has_fired():
                changed.append(start)
            elif not (self.layout.is_mapping and self._has_same_entries(start, block)):
                if items is None:
                    items = self.layout.items(self.container)
                if not cpython.holds_items_at(items, start, block.items):
                    changed.append(start)
        return changed

    def _has_same_entries(self, start: int, block: HistoryBlock) -> bool:
        """Compare a dict's memory with a block, ten times faster than by iterating. False is inconclusive."""
        entries = cpython.dict_entries(self.container, start // 2, len(block.items) // 2)
        if entries is None:
            return False
        if entries == block.dict_entries:
            return True
        if cpython.are_entries_of(entries, block.items):
            block.dict_entries = entries
        return block.dict_entries is entries

    def block_sizes(self) -> dict[int, int]:
        """Return the sizes that the blocks should have, by position. They merge like the digits of a counter."""
        sizes = {}
        start = 0
        size = self.max_block_items
        while start < self.sealed_items:
            while start + size > self.sealed_items:
                size //= _MERGED_BLOCKS
            sizes[start] = size
            start += size
        return sizes


class Histories:
    """The histories of a heap.

    Attributes:
        tracked: By the address of the container.
        rejected: The containers that have grown, but hold other objects than plain data or keep changing.
    """

    def __init__(self, reducer: Reducer | None, walked: Container[int]) -> None:
        self.tracked: dict[int, ContainerHistory] = {}
        self.rejected: set[int] = set()
        self._owners: dict[int, tuple[int, int]] = {}  # the container and block of each sealed object
        self._heap = None if reducer is None else Surroundings(reducer, walked, self._owners)
        self._ends: dict[int, tuple[int, int]] = {}  # the item count and last item of other large containers
        self._new_blocks: list[HistoryBlock] = []
        self._known_pools: Sequence[ItemPool] = ()

    def forget(self, keys: set[int]) -> None:
        self.rejected -= keys
        for key in self._ends.keys() & keys:
            del self._ends[key]
        for key in self.tracked.keys() & keys:
            history = self.tracked.pop(key)
            self._drop(history, list(history.blocks))

    def follow(self, container: Any, layout: InstanceLayout) -> ContainerHistory | None:
        """Seal the old entries of a large container. Returns None unless the script has appended to it."""
        key = id(container)
        if self._heap is None or key in self.rejected or layout.base.__name__ not in _ITEM_S:
            return None
        history = self.tracked.get(key) or ContainerHistory(container, layout)
        if key not in self.tracked and not self._has_grown(history):
            return None
        self.tracked[key] = history
        while history.debt <= _MAX_DEBT and history.max_block_items >= _MIN_BLOCK_ITEMS:
            try:
                self._seal(history, self._heap)
                return history
            except OversizedBlockError:
                history.max_block_items //= _MERGED_BLOCKS
            except Exception:  # an entry that cannot be captured is reported when it is walked
                break
        self.forget({key})
        self.rejected.add(key)
        return None

    def restore(self, history: ContainerHistory, state: HistoryState, blocks: Iterable[HistoryBlock]) -> None:
        """Track a container that has been filled from `blocks`."""
        self.tracked[id(history.container)] = history
        history.max_block_items = state.max_block_items
        history.is_edited = state.is_edited
        for block in blocks:
            self._add(history, history.sealed_items, block)
            history.sealed_items += len(block.items)

    def check_some(self, allowance_s: float) -> list[int]:
        """Check the histories that are due, before a capture describes them. Returns those that changed late."""
        late = []
        for key, history in sorted(self.tracked.items(), key=lambda pair: pair[1].cost_s):
            history.debt = max(0.0, history.debt - _TOLERATED_SHARE)
            history.credit_s += _CREDIT_S
            allowance_s -= history.cost_s
            was_checked = history.is_checked
            history.is_checked = allowance_s >= 0 or history.is_edited
            is_due = history.is_checked or history.credit_s >= history.cost_s or history.has_gaps
            if (is_due or history.has_shifted()) and self._drop_changed(history) and not was_checked:
                history.is_checked = True
                late.append(key)
        return late

    def check_all(self) -> list[int]:
        """Check the histories that the last capture has not. Returns those that have changed."""
        return [key for key in self.unchecked() if self._drop_changed(self.tracked[key])]

    def unchecked(self) -> list[int]:
        return [key for key, history in self.tracked.items() if not history.is_checked]

    def new_addresses(self) -> set[int]:
        """Return the addresses of the objects that have been sealed since the last `release_shared`."""
        return set(map(id, chain.from_iterable(block.parts for block in self._new_blocks)))

    def release_shared(self, keys: Set[int], added: set[int], pools: Sequence[ItemPool]) -> bool:
        """After a walk: drop the blocks with objects that other paths lead to. Returns whether to walk again.

        Args:
            keys: The addresses that the walk has reached, of which `added` are new.
            pools: All pools of mutable items.
        """
        sealed = self._owners.keys()
        shared = {key for key in sealed & added if key in keys}
        for block in self._new_blocks:
            for others in (keys, *(pool.parts.index for pool in pools)):
                shared.update(filter(others.__contains__, map(id, block.parts)))
        for pool in pools:
            if sealed:
                shared |= sealed & (
                    pool.parts.exchanged if pool in self._known_pools else pool.parts.index.keys()
                )
        self._new_blocks = []
        self._known_pools = pools
        places = {self._owners[key] for key in sealed & shared}
        for key in {key for key, _ in places}:
            history = self.tracked[key]
            starts = [start for owner, start in places if owner == key]
            history.shared.update(shared, *(map(id, history.blocks[start].children) for start in starts))
            self._undo(history, starts)
        return bool(places)

    def _has_grown(self, history: ContainerHistory) -> bool:
        """Return whether the container has been appended to since the last call."""
        key, count = id(history.container), history.item_count()
        old_count, old_last = self._ends.get(key, (count, 0))
        items = history.items_from(min(old_count, count) - 2)
        if len(items) < 2 or history.layout.shape(history.container) is not None:  # a deque's `maxlen`
            return False
        self._ends[key] = count, id(items[-1])
        return count > old_count and id(items[1]) == old_last

    def _seal(self, history: ContainerHistory, heap: Surroundings) -> None:
        if history.blocks and not history.has_gaps and history.has_shifted():
            self._drop_changed(history)  # by another thread, or before a restore
        wanted_items = (history.item_count() // _MIN_BLOCK_ITEMS - 1) * _MIN_BLOCK_ITEMS
        if wanted_items <= history.sealed_items and not history.has_gaps:
            return
        history.sealed_items = wanted_items
        sizes = history.block_sizes()
        blocks = history.blocks
        self._drop(history, [start for start in blocks if sizes.get(start) != len(blocks[start].items)])
        missing = [start for start in sizes if start not in blocks]
        items = history.items_from(missing[0]) if missing else []
        for start in missing:
            offset = start - missing[0]
            block = encode_block(items[offset : offset + sizes[start]], history.shared, heap)
            self._add(history, start, block)
            self._new_blocks.append(block)
        history.blocks = dict(sorted(blocks.items()))
        history.shared = set()
        history.has_gaps = False

    def _drop_changed(self, history: ContainerHistory) -> bool:
        history.credit_s = 0.0
        if changed := history.changed_blocks():
            history.is_edited = True
            self._undo(history, changed)
        return bool(changed)

    def _undo(self, history: ContainerHistory, starts: list[int]) -> None:
        history.debt += sum(len(history.blocks[start].items) for start in starts) / history.sealed_items
        self._drop(history, starts)

    def _add(self, history: ContainerHistory, start: int, block: HistoryBlock) -> None:
        history.blocks[start] = block
        history.cost_s += _check_cost_s(history, block)
        self._owners.update(dict.fromkeys(map(id, block.parts), (id(history.container), start)))

    def _drop(self, history: ContainerHistory, starts: list[int]) -> None:
        history.has_gaps = True
        for block in map(history.blocks.pop, starts):
            history.cost_s -= _check_cost_s(history, block)
            for key in map(id, block.parts):
                del self._owners[key]


def _check_cost_s(history: ContainerHistory, block: HistoryBlock) -> float:
    guard_s = 0.0 if block.guard is None else block.guard.cost_s
    return guard_s + len(block.items) * _ITEM_S[history.layout.base.__name__]
