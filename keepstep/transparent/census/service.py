"""Schedules the census's comparisons, adopts what they find, and reports the verdict."""

from __future__ import annotations

import contextlib
import gc
import time
from collections.abc import Callable, Iterable, Iterator

from keepstep.transparent.census.inventory import Inventory
from keepstep.transparent.census.watches import ABSENT, Change, Variable
from keepstep.transparent.snapshot import Heap

FULL_PASSES = frozenset({1, 2, 4, 16})  # commit points after the baseline; most state starts to change early
SLICE_S = 0.0001  # per step, plus a share of the segment, so that a full pass follows a long evaluation
SLICE_SHARE = 0.002
MAX_CREDIT_S = 1.0
FIX = "Keep this state in the script's own objects"

_prepared: Inventory | None = None


def prepare() -> None:
    """Walk the installed libraries while a spare is idle, so that its baseline only has to add what is new."""
    global _prepared
    with contextlib.suppress(Exception), _without_collections():  # the baseline then starts over
        inventory = Inventory(lambda obj: False)
        inventory.add_new_modules(installed_only=True)
        _prepared = inventory


@contextlib.contextmanager
def _without_collections() -> Iterator[None]:
    """A walk allocates many containers and no garbage. Collections would double its time and run finalizers."""
    enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if enabled:
            gc.enable()


class Census:
    """The census of one rank. Use it on the training thread. No method raises.

    Attributes:
        passed: Whether a full comparison has run, and the snapshot holds all state that was seen to change.
    """

    def __init__(self, heap: Heap, report: Callable[[bool, str], None]) -> None:
        """`report` receives `passed` and the reason if it is False, whenever they change."""
        self.passed = False
        self._heap, self._report = heap, report
        self._inventory: Inventory | None = None
        self._age = 0  # commit points since the baseline
        self._compared = False
        self._cursor = 0
        self._credit_s = 0.0
        self._left_s = 0.0
        self._unconfirmed: list[Change] = []
        self._failure = ""
        self._reported: tuple[bool, str] | None = None

    def at_commit_point(self, step: int) -> None:
        """Look for changes and adopt them. Call just before each capture."""
        if (inventory := self._inventory) is None:
            return
        with self._guarded():
            self._age += 1
            self._adopt(inventory.compare_globals())
            inventory.add_new_modules()
            if self._age in FULL_PASSES:
                self._adopt(self._compare_all(inventory))
            else:
                self._adopt(self._compare_slice(inventory))
            self._left_s = time.perf_counter()

    def after_capture(self) -> None:
        """Take the baseline, or confirm that the snapshot holds what was adopted. Then report."""
        if self._inventory is None and not self._failure:
            self._take_baseline()
        elif self._unconfirmed or self._heap.abandoned:
            with self._guarded():
                self._confirm()
        self.passed = self._compared and not self._failure
        verdict = self.passed, self._failure
        if verdict != self._reported and (self.passed or self._failure):
            self._reported = verdict
            self._report(*verdict)

    def restored(self) -> None:
        """Take a replacement's baseline, after its last restore. Adoptions have arrived with the snapshot."""
        self._take_baseline()

    def scan(self) -> list[str]:
        """Return the variables whose changes earlier snapshots may lack, and adopt them.

        A survivor calls this at the first commit point after a recovery, before `at_commit_point`.
        """
        if (inventory := self._inventory) is None:
            return []
        late: list[Change] = []
        with self._guarded():
            # These changed in this segment, which the replacement has run as well.
            self._adopt(inventory.compare_globals())
            late = [
                change for change in self._compare_all(inventory) if not self._is_adopted(change.variable)
            ]
            self._adopt(late)
        return sorted({str(change.variable) for change in late}) if self._age else []

    @contextlib.contextmanager
    def _guarded(self) -> Iterator[None]:
        try:
            with _without_collections():
                yield
        except Exception as error:
            self._inventory = None
            self._fail(f"the census has stopped: {type(error).__name__}: {error}")

    def _fail(self, reason: str) -> None:
        """Keep the first reason. The census continues, since other adoptions still make recoveries exact."""
        self._failure = self._failure or reason

    def _take_baseline(self) -> None:
        global _prepared
        inventory, _prepared = _prepared, None
        with self._guarded():
            if inventory is None:
                inventory = Inventory(self._heap.covers)
            else:
                inventory.refresh(self._heap.covers)
            inventory.add_new_modules()
            inventory.compare_globals()
            self._inventory, self._age, self._left_s = inventory, 0, time.perf_counter()

    def _compare_all(self, inventory: Inventory) -> list[Change]:
        changes = [change for watch in inventory.watches for change in inventory.compare(watch)]
        inventory.watch_released()
        self._compared = True
        return changes

    def _compare_slice(self, inventory: Inventory) -> list[Change]:
        now_s = time.perf_counter()
        earned_s = SLICE_S + SLICE_SHARE * (now_s - self._left_s)
        end_s = now_s + min(self._credit_s + earned_s, MAX_CREDIT_S)
        changes: list[Change] = []
        watches = inventory.watches
        for _ in watches:
            if now_s >= end_s:
                break
            if self._cursor >= len(watches):
                self._cursor = 0
                inventory.watch_released()
            changes += inventory.compare(watches[self._cursor])
            self._cursor += 1
            now_s = time.perf_counter()
        self._credit_s = min(end_s - now_s, 0.0)  # an overrun is paid back
        return changes

    def _is_adopted(self, variable: Variable) -> bool:
        return variable in self._heap.adopted

    def _adopt(self, changes: Iterable[Change]) -> None:
        for change in changes:
            variable = change.variable
            if variable in self._heap.abandoned:
                continue
            if not self._is_adopted(variable):
                if reason := self._heap.can_adopt(*variable):
                    self._fail(f"{variable} changes, but cannot be captured: {reason}. {FIX}")
                    continue
                self._heap.adopt(*variable)
            if change.obj is not ABSENT:
                self._unconfirmed.append(change)

    def _confirm(self) -> None:
        """A snapshot only names some objects, such as an `lru_cache`, so adopting one does not cover its contents."""
        changes, self._unconfirmed = self._unconfirmed, []
        for (module, name), reason in self._heap.abandoned.items():
            self._fail(f"{module}.{name} changes, but cannot be captured: {reason}. {FIX}")
        for change in changes:
            if self._inventory is not None and self._inventory.leads_to(change.variable, change.obj):
                self._fail(f"{change.variable} changes inside an object that a snapshot cannot enter. {FIX}")
