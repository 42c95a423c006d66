"""Schedules the census's comparisons, adopts what they find, and reports the verdict."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Set

from keepstep.transparent import sandbox
from keepstep.transparent.census.inventory import LibraryInventory
from keepstep.transparent.census.setup_values import CandidateIds, find_setup_values
from keepstep.transparent.census.sharing import SharedObjects
from keepstep.transparent.census.streams import StandardStreams
from keepstep.transparent.census.watches import ABSENT, LibraryChange, Variable
from keepstep.transparent.problems import library_fix
from keepstep.transparent.process.collector import collector_paused
from keepstep.transparent.snapshot import Heap
from keepstep.transparent.snapshot.interpreter.compiler import count_compilations

FULL_PASSES = frozenset({1, 2, 4, 16})  # commit points after the baseline; most state starts to change early
SLICE_S = 0.0001  # per step, plus a share of the segment, so that a full pass follows a long evaluation
SLICE_SHARE = 0.002
MAX_CREDIT_S = 1.0
WITHHELD_STEPS = 10  # keeps a reason that comes and goes from changing the status at every step
#: What an incident calls the state that is compared in slices.
LIBRARY_STATE = "objects deep inside the globals of libraries"

_prepared: LibraryInventory | None = None


def prepare() -> None:
    """Walk the installed libraries while a spare is idle, so that its baseline only has to add what is new."""
    global _prepared
    with contextlib.suppress(Exception), collector_paused():  # the baseline then starts over
        inventory = LibraryInventory(lambda obj: False)
        inventory.add_new_modules(installed_only=True)
        _prepared = inventory


class Census:
    """The census of one rank. Use it on the training thread. No method raises.

    Attributes:
        passed: Whether a full comparison has run, and the snapshot holds all state that was seen to change.
    """

    def __init__(self, heap: Heap, report: Callable[[bool, str], None]) -> None:
        """`report` receives `passed` and the reason if it is False, whenever they change."""
        self.passed = False
        self._heap, self._report = heap, report
        self._streams = StandardStreams(heap)
        self._inventory: LibraryInventory | None = None
        self._shared: SharedObjects | None = None
        self._candidates = CandidateIds(())
        self._step = 0  # of the last capture
        self._baseline_step = 0
        self._complete_step = 0  # of the last full pass
        self._lacking: dict[Variable, range] = {}  # the snapshots that may lack a variable's change
        self._compared = False
        self._compilations = 0
        self._cursor = 0
        self._credit_s = 0.0
        self._left_s = 0.0
        # With whether the contents have stayed equal.
        self._unconfirmed: list[tuple[LibraryChange, bool]] = []
        self._optional: dict[Variable, list[LibraryChange]] = {}  # just adopted, for equal replacements only
        self._failure = ""
        self._withheld_reason, self._withheld_until_step = "", 0
        self._reported: tuple[bool, str] | None = None

    def note_write(self, path: str) -> None:
        """Call with each path that the script writes, which may show a library's id. Any thread."""
        self._candidates.note_write(path)

    def at_commit_point(self, step: int) -> None:
        """Look for changes and adopt them. Call just before each capture."""
        self._step = step
        with self._guarded():
            self._streams.before_capture()
        if (inventory := self._inventory) is None:
            return
        with self._guarded():
            self._compare_written(inventory, first_holder=step)
            old_watches = len(inventory.watches)
            inventory.add_new_modules()
            if (values := self._candidates.update(inventory, old_watches)) is not None:
                self._heap.carry(values)
            # A compilation takes much longer than a full pass, and sets up state all over PyTorch.
            before, self._compilations = self._compilations, count_compilations()
            is_due = step - self._baseline_step in FULL_PASSES or before != self._compilations
            if is_due and self._complete_step != step:  # or else `scan` has just made one
                self._compare_all(inventory, step, first_holder=step)
            else:
                self._adopt(inventory, self._compare_slice(inventory), first_holder=step)
            self._left_s = time.perf_counter()

    def after_capture(self) -> None:
        """Take the baseline, or confirm that the snapshot holds what was adopted. Then report."""
        self._streams.after_capture()
        if self._inventory is not None:
            with self._guarded():
                self._inventory.watch_released()
                self._check_sharing()
                self._confirm(self._inventory)
                self._inventory.index()
        elif not self._failure:
            self._take_baseline()
        if self._step >= self._withheld_until_step:
            self._withheld_reason = ""
        self._report_changes()

    def close(self) -> None:
        """Free the inventory. No capture follows."""
        self._inventory = None
        self._shared = None

    def withhold(self, reason: str) -> None:
        """Fail for the next few steps, because a recovery from the latest snapshot would be unverified."""
        self._withheld_reason, self._withheld_until_step = reason, self._step + WITHHELD_STEPS
        self._report_changes()

    def _report_changes(self) -> None:
        reason = self._failure or self._withheld_reason
        self.passed = self._compared and not reason
        verdict = self.passed, reason
        if verdict != self._reported and (self._compared or self._failure):
            self._reported = verdict
            self._report(*verdict)

    def restored(self, step: int) -> None:
        """Take a replacement's baseline, once it has restored commit point `step` with the rank's adoptions."""
        self._step = step
        self._take_baseline()

    def scan(self, step: int) -> list[str]:
        """Return the variables whose changes the snapshot before commit point `step` may lack.

        A survivor calls this at the first commit point after a recovery, before or after its capture.
        """
        if (inventory := self._inventory) is not None:
            with self._guarded():
                self._compare_written(inventory, first_holder=self._step + 1)
                self._compare_all(inventory, step, first_holder=self._step + 1)
        return self._lacked_by(step - 1)

    def missed_by(self, step: int) -> list[str]:
        """Right after the capture of commit point `step`, return the variables whose changes it may lack."""
        self.scan(step)
        return self._lacked_by(step)

    def _lacked_by(self, step: int) -> list[str]:
        return sorted(str(variable) for variable, steps in self._lacking.items() if step in steps)

    @contextlib.contextmanager
    def _guarded(self) -> Iterator[None]:
        try:
            with collector_paused():
                yield
        except Exception as error:
            self.close()
            self._fail(f"the census has stopped: {type(error).__name__}: {error}")

    def _fail(self, reason: str) -> None:
        """Keep the first reason. The census continues, since other adoptions still make recoveries exact."""
        self._failure = self._failure or reason

    def _take_baseline(self) -> None:
        global _prepared
        inventory, _prepared = _prepared, None
        with self._guarded():
            if inventory is None:
                inventory = LibraryInventory(self._heap.covers)
            else:
                inventory.refresh(self._heap.covers)
            inventory.add_new_modules()
            inventory.index()
            self._inventory, self._left_s = inventory, time.perf_counter()
            self._baseline_step = self._complete_step = self._step
            self._shared = SharedObjects(self._heap, inventory)
            self._heap.after_walk = self._after_walk
            # A replacement has taken these values from the snapshot.
            if (history := sandbox.own_history()) is not None:
                self._heap.carry(find_setup_values(inventory, history))
            self._candidates = CandidateIds(self._heap.carried())

    def _after_walk(self, new_addresses: list[Set[int]]) -> None:
        if self._shared is not None:
            with self._guarded():
                self._shared.after_walk(new_addresses)

    def _check_sharing(self) -> None:
        if self._shared is not None and (found := self._shared.unrestorable()) is not None:
            variable, reason = found
            finding = f"shares an object with the script, but cannot be captured: {reason}"
            self.withhold(_with_advice(variable, finding))

    def _compare_written(self, inventory: LibraryInventory, *, first_holder: int) -> None:
        recent, older = inventory.compare_written()
        self._adopt(inventory, older, first_holder=first_holder)
        self._adopt(inventory, recent)  # made in this segment, which a replacement runs too

    def _compare_all(self, inventory: LibraryInventory, step: int, *, first_holder: int) -> None:
        changes = [change for watch in inventory.watches for change in inventory.compare(watch)]
        self._adopt(inventory, changes, first_holder=first_holder)
        self._compared, self._complete_step = True, step

    def _compare_slice(self, inventory: LibraryInventory) -> list[LibraryChange]:
        now_s = time.perf_counter()
        earned_s = SLICE_S + SLICE_SHARE * (now_s - self._left_s)
        end_s = now_s + min(self._credit_s + earned_s, MAX_CREDIT_S)
        changes: list[LibraryChange] = []
        watches = inventory.watches
        for _ in watches:
            if now_s >= end_s:
                break
            self._cursor %= len(watches)
            changes += inventory.compare(watches[self._cursor])
            self._cursor += 1
            now_s = time.perf_counter()
        self._credit_s = min(end_s - now_s, 0.0)  # an overrun is paid back
        return changes

    def _adopt(
        self, inventory: LibraryInventory, changes: list[LibraryChange], *, first_holder: int | None = None
    ) -> None:
        """Adopt changes.

        Args:
            first_holder: The first snapshot that holds them, if they may be as old as the last full pass.
        """
        if not changes:
            return
        heap, adopted = self._heap, set(self._heap.adopted)
        for change in changes:
            variable = change.variable
            if self._shared is not None:
                self._shared.note_change(variable)
            if variable in adopted and change.obj is ABSENT:
                continue
            # No snapshot lacks such a change. It is adopted all the same, in case the script holds the new object.
            is_equal = change.is_first_use or inventory.is_equal_replacement(change)
            if first_holder is not None and variable not in adopted and not is_equal:
                self._lacking[variable] = range(self._complete_step + 1, first_holder)
            if variable in heap.abandoned:
                continue
            if variable not in heap.adopted and (reason := heap.why_not_adoptable(*variable)):
                if is_equal:
                    inventory.watch_new(change)
                else:
                    self._fail_for(variable, f"changes, but cannot be captured: {reason}")
                continue
            if not is_equal:
                self._optional.pop(variable, None)
            elif variable not in heap.adopted or variable in self._optional:
                self._optional.setdefault(variable, []).append(change)
            heap.adopt(*variable)
            if change.obj is not ABSENT:
                self._unconfirmed.append((change, is_equal))

    def _confirm(self, inventory: LibraryInventory) -> None:
        """A snapshot only names some objects, such as an `lru_cache`, so adopting one does not cover its contents."""
        changes, self._unconfirmed = self._unconfirmed, []
        # `why_not_adoptable` does not enter a new object that has the address of a captured one,
        # so a capture may still refuse.
        while self._optional:
            variable, replacements = self._optional.popitem()
            if self._heap.abandoned.pop(variable, None) is not None:
                for change in replacements:
                    inventory.watch_new(change)
        for abandoned, reason in self._heap.abandoned.items():
            self._fail_for(abandoned, f"changes, but cannot be captured: {reason}")
        for change, is_equal in changes:
            if not inventory.leads_to(change.variable, change.obj):
                continue
            if is_equal:
                inventory.watch_new(change)
            else:
                self._fail_for(change.variable, "changes inside an object that a snapshot cannot enter")
        for variable in inventory.too_large[:1]:
            self._fail_for(variable, "holds more data than the census can watch")

    def _fail_for(self, variable: tuple[str, str], finding: str) -> None:
        self._fail(_with_advice(variable, finding))


def _with_advice(variable: tuple[str, str], finding: str) -> str:
    """Return the report on a library's global, given as (module, name)."""
    module, name = variable
    fix = library_fix(module.partition(".")[0], f"the module {module}")
    return f"{module}.{name} {finding}. {fix.removesuffix('.')}"
