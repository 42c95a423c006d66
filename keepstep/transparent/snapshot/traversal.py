"""`HeapTraversal`, which finds the reachable addresses without handling each quiet object.

Quiet objects are in batches, and the batches are in a fixed order. When it is a batch's turn, all its members must be
known to be alive. Most are, because an earlier batch refers to them and has passed its check. Only the others, its
entrances, have to be looked up. So a walk's set operations grow with the objects outside of batches, not with the heap.

These invariants hold between walks:

1. Each member of a batch is one of its `entrances`, or among the `dependents` of one earlier batch.
2. Each link of a batch is one of its `exits`, or a member of some batch.

A batch that fails is dissolved. Its members are visited singly, and the unchanged ones form a new batch at once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import chain, filterfalse
from typing import NamedTuple

MIN_BATCH_OBJECTS = 4
MAX_BATCH_OBJECTS = 128
_MAX_NEW_SMALL_BATCHES = 16


class Batch:
    """Objects that have not changed for some time, and are checked together. All objects are given by address.

    Attributes:
        check: Returns whether all members are unchanged. They must be alive. None has the next walk dissolve the batch.
        links: The objects that the members refer to.
        entrances: The members that a walk must have reached before the check.
        exits: The links that a walk follows after the check.
        dependents: The members of later batches that the check shows to be alive.
    """

    def __init__(self, members: Iterable[int], links: Iterable[int], check: Callable[[], bool]) -> None:
        self.members = dict.fromkeys(members).keys()
        self.check: Callable[[], bool] | None = check
        self.links = frozenset(links)
        self.entrances = set(self.members)
        self.exits = set(self.links)
        self.dependents: set[int] = set()


class Visited(NamedTuple):
    """The objects that some visited objects refer to, and the batches that the quiet ones now form."""

    links: list[int]
    batches: list[Batch]


class HeapTraversal:
    """The batches of a heap, in an early and a late phase. It must not be used again after `walk` has raised.

    Args:
        known: The addresses that earlier walks have reached.
    """

    def __init__(self, known: Iterable[int] = ()) -> None:
        self._early: list[Batch] = []
        self._late: list[Batch] = []
        self._batched: set[int] = set()
        self._unbatched = set(known)
        self._lasting_small_batches = 0  # as many as the last merge has left
        self._is_merging = False

    def batches(self) -> list[Batch]:
        """Return the batches in the order of their checks."""
        return self._early + self._late

    def walk(
        self, root: int, visit: Callable[[list[int]], Visited], begin_late_phase: Callable[[], list[int]]
    ) -> set[int]:
        """Check or visit each object that `root` leads to. Without batches, each phase is breadth first.

        Args:
            visit: Handles live objects that are in no batch. It must keep alive what they refer to, as must a check.
            begin_late_phase: Returns the objects that `visit` has postponed, which it then gets again.

        Returns:
            The addresses that are no longer reachable.
        """
        before = self.batches()
        walk = _Walk(self._batched, visit)
        walk.reach([root])
        walk.run_phase(self._early)
        self._early = list(walk.passed)
        walk.unvisited += begin_late_phase()
        walk.run_phase(self._late)
        self._late = walk.passed[len(self._early) :]
        unreachable = (self._unbatched | walk.released) - walk.reached
        self._unbatched = walk.reached - self._batched
        if walk.passed != before:
            self._connect_batches()
            self._merge_small_batches()
        return unreachable

    def invalidate(self, keys: set[int]) -> None:
        """Have the next walk visit the objects at `keys`."""
        for batch in self.batches():
            if not batch.members.isdisjoint(keys):
                batch.check = None

    def _connect_batches(self) -> None:
        """Turn each entrance that is an exit of an earlier batch into a dependent of that batch."""
        batches = self.batches()
        later_entrances = set(chain.from_iterable(batch.entrances for batch in batches))
        for batch in batches:
            batch.entrances &= later_entrances
            later_entrances -= batch.entrances
            dependents = batch.exits & later_entrances
            later_entrances -= dependents
            batch.dependents |= dependents
            batch.exits &= self._unbatched

    def _merge_small_batches(self) -> None:
        """Dissolve the small batches that a growing container leaves behind, so that their members form large ones."""
        small = [batch for batch in self.batches() if len(batch.members) < MAX_BATCH_OBJECTS // 2]
        if self._is_merging or len(small) < self._lasting_small_batches:
            self._lasting_small_batches = len(small)
        self._is_merging = len(small) > self._lasting_small_batches + _MAX_NEW_SMALL_BATCHES
        if self._is_merging:
            for batch in small:
                batch.check = None


class _Walk:
    """The state of one walk. It keeps `batched`, the members of all batches, up to date.

    Attributes:
        reached: The root, the links of visited objects, the exits of passed batches, and released objects that live.
        unvisited: Reached objects that are in no batch. They are visited as late as possible, to form large batches.
        passed: The batches that have passed their checks or are new, in order.
        released: The members of the dissolved batches.
    """

    def __init__(self, batched: set[int], visit: Callable[[list[int]], Visited]) -> None:
        self.reached: set[int] = set()
        self.unvisited: list[int] = []
        self.passed: list[Batch] = []
        self.released: set[int] = set()
        self._orphans: set[int] = set()  # the dependents of the dissolved batches
        self._batched = batched
        self._visit = visit

    def reach(self, keys: Iterable[int]) -> None:
        new = dict.fromkeys(filterfalse(self.reached.__contains__, keys))
        self.reached.update(new)
        self.unvisited += filterfalse(self._batched.__contains__, new)

    def run_phase(self, batches: list[Batch]) -> None:
        for batch in batches:
            if self._orphans:
                batch.entrances |= batch.members & self._orphans
            if batch.check is not None and self._reaches(batch.entrances) and batch.check():
                self.passed.append(batch)
                if batch.exits:
                    self.reach(batch.exits)
            else:
                self._dissolve(batch)
        if self.released:
            self._follow_links_to_released()
        self._visit_all()

    def _reaches(self, keys: set[int]) -> bool:
        if keys <= self.reached:
            return True
        self._visit_all()
        return keys <= self.reached

    def _visit_all(self) -> None:
        while self.unvisited:
            visited = self._visit(self.unvisited)
            self.unvisited = []
            for batch in visited.batches:
                self._batched.update(batch.members)
                self.passed.append(batch)
            self.reach(visited.links)

    def _dissolve(self, batch: Batch) -> None:
        self._batched.difference_update(batch.members)
        self.released.update(batch.members)
        self._orphans |= batch.dependents
        possibly_dead = batch.entrances - self.reached
        alive = list(filterfalse(possibly_dead.__contains__, batch.members))
        self.reached.update(alive)
        self.unvisited += alive

    def _follow_links_to_released(self) -> None:
        """Restore the second invariant. A link that was no exit may be the only way left to a released object."""
        for batch in self.passed:
            if links := batch.links & self.released:
                batch.dependents -= links
                batch.exits |= links
                self.reach(links)
