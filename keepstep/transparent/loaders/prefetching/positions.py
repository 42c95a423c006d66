"""`PositionLog`: the saved positions of a prefetching loader, and the checksums of the batches since the oldest one."""

from __future__ import annotations

import threading
import time
from array import array
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from typing import Any, NamedTuple

import torch

from keepstep import clock
from keepstep.transparent.collectives.groups import collectives_forbidden
from keepstep.transparent.loaders.checksums import batch_checksum
from keepstep.transparent.loaders.packing import pack
from keepstep.transparent.loaders.rereading import Meter
from keepstep.transparent.loaders.worker import BYTES_PER_S, CHECKPOINT_MESSAGES, FREE_COST_S, WORK_PER_COST
from keepstep.worker.process.devices import has_current_context

MAX_POSITION_BYTES = 128 << 20
MAX_POSITIONS = 3
MAX_EARLY_ENTRIES = 8192  # before the first position
MAX_FAILED_SAVES = 3  # in a row. One may only have raced with the loader's thread.
SAVE_TIMEOUT_S = 10.0
LARGE_POSITION_BYTES = 256 << 10
LARGE_POSITION_STEPS = 8  # between saves, however long the steps take
_PIECE_BYTES = 2 << 20  # a first snapshot would hold only the digest of a much longer text

# An entry is the checksum of a batch, or one of these.
END = -1  # `next` has raised StopIteration
NEW_ITERATION = -2
UNSEEN = -3  # the batch during which the loader was found


class SavedPosition(NamedTuple):
    """A loader's pickled state, and the number of earlier entries. `is_given` if the script has loaded it there."""

    count_before: int
    pieces: tuple[bytes, ...]
    is_given: bool


class MethodCalls(NamedTuple):
    """The numbers of entries before the script's last two calls of a method, which a restore does not repeat."""

    previous: int
    last: int


class StoredLog(NamedTuple):
    """A `PositionLog` in a snapshot. It depends on timing, and drills do not compare Keepstep's types."""

    positions: tuple[SavedPosition, ...]
    entries: bytes
    calls: dict[str, MethodCalls]
    epochs: dict[str, int]


class _Probe(NamedTuple):
    """The state of a loader that seems unused. `allowed_changes` are those that filling its queue may still cause."""

    checksum: bytes
    allowed_changes: int
    next_s: float


def entry_of(batch: object) -> int:
    return batch_checksum(batch, with_slots=True) or 0


class PositionLog:
    """What it takes to bring another process's loader to where this one is.

    Attributes:
        count: The number of all entries so far. Those before a position are dropped with the one before it.
        epochs: The last argument of `set_epoch`, by the attribute that has this method. "" is the loader itself.
        has_jumped: The loader was changed otherwise than by taking a batch, so earlier positions may not lead here.
        steps: The commit points since the last save.
        failure: Why the last save has failed, or None.
        moves_unseen: The state has changed without an entry, so the script has another way to take batches.
    """

    def __init__(self, count: int = 0, stored: StoredLog | None = None) -> None:
        self.count = count
        self.positions = list(stored.positions) if stored else []
        self.epochs = dict(stored.epochs) if stored else {}
        self._calls = dict(stored.calls) if stored else {}
        self.has_jumped = False
        self.steps = 0
        self.failure: str | None = None
        self.moves_unseen = False
        self._committed_count = -1
        self._probe: _Probe | None = None  # the last one since the last entry
        self._entries = array("q", stored.entries if stored else b"")
        self._failed_saves = 0
        self._saved_count = self.positions[-1].count_before if self.positions else count
        self._rationed_until_s = 0.0
        self._rationed_steps = 0

    def stored(self) -> StoredLog:
        return StoredLog(tuple(self.positions), self._entries.tobytes(), dict(self._calls), dict(self.epochs))

    def note_call(self, method: str) -> None:
        last = self._calls[method].last if method in self._calls else -1
        if last != self.count:
            self._calls[method] = MethodCalls(previous=last, last=self.count)

    def unchecked_call(self, repeated_from: int) -> str | None:
        """Return a method that was called after the last entry, and may have moved the loader.

        One that was also called among the entries after `repeated_from` has not, since those have repeated without it.
        """
        for method, calls in self._calls.items():
            if calls.last == self.count and calls.previous <= repeated_from:
                return method
        return None

    def add(self, entry: int) -> None:
        if not self.positions and len(self._entries) >= MAX_EARLY_ENTRIES:
            del self._entries[:]
        self.count += 1
        self._entries.append(entry)

    def entries_since(self, count: int) -> Sequence[int] | None:
        """Return the entries after the first `count`, or None if the log does not reach there."""
        start = count - (self.count - len(self._entries))
        return self._entries[start:] if 0 <= start <= len(self._entries) else None

    def entries_after(self, position: SavedPosition) -> Sequence[int]:
        return self.entries_since(position.count_before) or ()

    def batches_after(self, position: SavedPosition) -> list[int]:
        return [entry for entry in self.entries_after(position) if entry >= 0]

    def clear(self) -> None:
        """Forget the positions, after a change of the loader that a restore cannot repeat."""
        self.count += 1
        self.positions.clear()
        del self._entries[:]

    def note_commit(self, read_state: Callable[[], object], may_fill: Callable[[], bool]) -> None:
        """Count a commit point. After a step without entries, check that the state has stood still too."""
        self.steps += 1
        is_used = self.count != self._committed_count and self.count > 0
        self._committed_count = self.count
        if is_used:
            self._probe = None
            self.moves_unseen = False
        last = self._probe
        started_s = time.monotonic()
        is_rationed = last and (started_s < last.next_s or self.steps % (self._rationed_steps or 1))
        if is_used or is_rationed or self.moves_unseen or not self.positions:
            return
        is_filling = may_fill()
        try:
            checksum = _packed_in_thread(lambda: entry_of(read_state()))
        except Exception as error:
            self._note_failure(error)
            return
        self._failed_saves = 0
        allowed = last.allowed_changes - (checksum != last.checksum) if last else CHECKPOINT_MESSAGES
        self.moves_unseen = allowed < 0
        next_s = _end_of_ration_s(started_s, time.monotonic() - started_s)
        self._probe = _Probe(checksum, allowed if is_filling else 0, next_s)

    def is_save_due(self) -> bool:
        if self._failed_saves >= MAX_FAILED_SAVES:
            return False
        if not self.positions:
            return True
        if self.steps < self._rationed_steps or time.monotonic() < self._rationed_until_s:
            return False
        return self.has_jumped or self.count - self._saved_count >= CHECKPOINT_MESSAGES

    def save(self, read_state: Callable[[], object], *, is_given: bool = False) -> None:
        """Add a position, or set `failure`. The state is pickled at once, because it may be the loader's live one."""
        started_s = time.monotonic()
        data = b""
        try:
            data = _packed_in_thread(read_state)
        except Exception as error:
            self._note_failure(error)
        else:
            self.failure = None
            self._failed_saves = 0
            pieces = tuple(data[start : start + _PIECE_BYTES] for start in range(0, len(data), _PIECE_BYTES))
            self._append(SavedPosition(self.count, pieces, is_given))
        cost_s = time.monotonic() - started_s + len(data) / BYTES_PER_S
        self._rationed_until_s = _end_of_ration_s(started_s, cost_s)
        self._rationed_steps = LARGE_POSITION_STEPS if len(data) > LARGE_POSITION_BYTES else 0
        self._saved_count = self.count
        self.has_jumped = False
        self.steps = 0

    def _note_failure(self, error: Exception) -> None:
        self.failure = repr(error)
        self._failed_saves += MAX_FAILED_SAVES if isinstance(error, TimeoutError) else 1
        if self._failed_saves >= MAX_FAILED_SAVES:
            self.clear()

    def _append(self, position: SavedPosition) -> None:
        """A new position has no batches to check it by, so an older one stays."""
        positions = self.positions
        positions.append(position)
        while len(positions) > MAX_POSITIONS or (
            len(positions) > 1 and len(self.entries_after(positions[1])) >= CHECKPOINT_MESSAGES
        ):
            self._entries = array("q", self.entries_after(positions[1]))
            del positions[0]


def _end_of_ration_s(started_s: float, cost_s: float) -> float:
    return started_s + WORK_PER_COST * cost_s if cost_s > FREE_COST_S else 0.0


def _packed_in_thread(read_state: Callable[[], object]) -> bytes:
    """The script has not asked for this call, so it must neither hang in it nor get out of step with its peers."""
    outcome: list[bytes | Exception] = []
    gpu = torch.cuda.current_device() if has_current_context() else None

    def run() -> None:
        try:
            if gpu is not None:
                torch.cuda.set_device(gpu)
            with collectives_forbidden():
                outcome.append(pack(read_state()))
        except Exception as error:
            outcome.append(error.with_traceback(None))

    thread = threading.Thread(target=run, name="keepstep-loader-position", daemon=True)
    thread.start()
    if not clock.join(thread, SAVE_TIMEOUT_S):
        raise TimeoutError(f"no result within {SAVE_TIMEOUT_S:g} s")
    if isinstance(result := outcome.pop(), Exception):
        raise result
    if len(result) > MAX_POSITION_BYTES:
        raise ValueError(f"the state is larger than {MAX_POSITION_BYTES >> 20} MiB")
    return result


def repeat_entries(
    entries: Sequence[int],
    iterator: Iterator[Any] | None,
    iterate: Callable[[], Iterator[Any]],
    name: str,
    on_entry: Callable[[int], None] = lambda entry: None,
) -> bool:
    """Make a loader's calls again, and return whether the last iteration that gave batches has given the same.

    Earlier iterations do not count, because they depend on what the script has since changed, such as an epoch.
    """
    is_same = True
    with Meter(name, sum(entry != NEW_ITERATION for entry in entries)) as meter:
        for starts_iteration, group in groupby(entries, NEW_ITERATION.__eq__):
            if starts_iteration:
                for _ in group:
                    iterator = iterate()
            else:
                expected = list(group)
                batches = iterate() if iterator is None else iterator
                has_matched = _read_through(batches, expected, meter, on_entry)
                is_same = has_matched and (is_same or max(expected) >= 0)
    return is_same


def _read_through(
    iterator: Iterator[Any], expected: list[int], meter: Meter, on_entry: Callable[[int], None]
) -> bool:
    """Read up to the last of the expected entries, and return whether they have come.

    A state that counts prefetched batches leads to a later entry than the first. The checksums tell which.
    """
    offsets = [offset for offset, entry in enumerate(expected) if entry != END or not offset]
    for taken in range(len(expected)):
        try:
            entry = entry_of(next(iterator))
        except StopIteration:
            entry = END
        on_entry(entry)
        meter.show(meter.done + 1)
        offsets = [offset for offset in offsets if offset + taken < len(expected)]
        offsets = [offset for offset in offsets if expected[offset + taken] in (entry, UNSEEN)]
        if offsets and offsets[0] + taken + 1 == len(expected):
            return True
        if not offsets and entry == END:  # another `next` might wait for a thread that has ended
            break
    return False
