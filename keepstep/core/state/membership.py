"""Slots, and the workers that occupy them.

Ranks are assigned by generations, not here. A job can have tens of thousands of workers and is queried many
times per event, so workers are indexed by status and results are cached until a status changes.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Collection, Iterable, Set
from dataclasses import dataclass, field
from itertools import chain

from keepstep.core.state.launch import LaunchState
from keepstep.core.state.nodes import natural


class Standing(enum.StrEnum):
    """The lifecycle stage of a worker."""

    STARTING = "starting"  # requested, but has not reached init()
    PARKED = "parked"  # idle: a spare that can take a rank
    PLAYING = "playing"  # a member of a generation
    ENDING = "ending"  # being killed, or released; still occupies its slot
    EXITED = "exited"


_USEFUL = (Standing.STARTING, Standing.PARKED, Standing.PLAYING)
_ALIVE = (*_USEFUL, Standing.ENDING)


class Worker:
    """One worker process, from its start request until it exits. `status` is its exit status, if known."""

    __slots__ = (
        "_crowd",
        "_standing",
        "finished",
        "node",
        "number",
        "phase",
        "pid",
        "readiness",
        "released",
        "slot",
        "status",
        "step",
        "stood_by",
    )

    def __init__(self, *, number: int, node: str, slot: int) -> None:
        self.number = number
        self.node = node
        self.slot = slot
        self.readiness = ""
        self.pid = 0  # unknown until it is idle
        self.stood_by = False
        self.step = 0
        self.status: int | None = None
        self.phase = ""  # phase of its main thread at exit
        self.finished = False
        self.released = False
        self._standing = Standing.STARTING
        self._crowd: Membership | None = None

    def __repr__(self) -> str:
        return f"Worker({self.number} on {self.node}/{self.slot}, {self._standing})"

    @property
    def standing(self) -> Standing:
        return self._standing

    @standing.setter
    def standing(self, standing: Standing) -> None:
        before, self._standing = self._standing, standing
        if self._crowd is not None and before is not standing:
            self._crowd.moved(self, before)

    @property
    def alive(self) -> bool:
        return self._standing is not Standing.EXITED

    @property
    def useful(self) -> bool:
        """Whether it is alive and not being shut down."""
        return self._standing in _USEFUL

    def join(self, crowd: Membership) -> None:
        """Report all later changes of `standing` to `crowd`."""
        self._crowd = crowd


@dataclass(slots=True)
class Membership:
    """All slots and workers of one job. Worker numbers increase and are never reused.

    `version` changes with any worker's `standing`, and `living_version` when a worker starts or exits.
    """

    slots: dict[str, int] = field(default_factory=dict)
    workers: dict[int, Worker] = field(default_factory=dict)
    next_number: int = 0
    version: int = 0
    living_version: int = 0
    late: set[str] = field(default_factory=set)  # spare-only nodes, whose slots are used last
    ordinals: dict[str, int] = field(default_factory=dict)  # node ranks set by the user
    ranks_per_node: int = 0  # slots from this index on are also used last; 0: no limit
    _by_standing: dict[Standing, dict[int, Worker]] = field(
        default_factory=lambda: {standing: {} for standing in Standing}
    )
    _of_node: dict[str, dict[int, Worker]] = field(default_factory=dict)  # live workers only
    _taken: dict[str, Counter[int]] = field(default_factory=dict)  # node -> slot -> live workers on it
    _shrunk: set[str] = field(default_factory=set)  # nodes that came back with fewer slots
    _offers: int = 0
    _free: tuple[object, list[tuple[str, int]]] = (None, [])
    _names: tuple[object, list[str]] = (None, [])
    failed_checks: Counter[tuple[str, int]] = field(default_factory=Counter)  # node, slot
    quarantined: set[tuple[str, int]] = field(default_factory=set)
    launch: LaunchState = field(default_factory=LaunchState)

    def offer(self, node: str, slots: int) -> None:
        """Register a node's slots."""
        if slots < self.slots.get(node, 0):
            self._shrunk.add(node)
        self.slots[node] = slots
        self._offers += 1

    def withdraw(self, node: str) -> None:
        """Remove a node's slots."""
        self.slots.pop(node, None)
        self._offers += 1

    def start(self, node: str, slot: int) -> Worker:
        """Register a new worker on a free slot."""
        worker = Worker(number=self.next_number, node=node, slot=slot)
        self.adopt(worker)
        return worker

    def adopt(self, worker: Worker) -> None:
        self.workers[worker.number] = worker
        self.next_number = max(self.next_number, worker.number + 1)
        self._by_standing[worker.standing][worker.number] = worker
        self.version += 1
        self._settle(worker)
        worker.join(self)

    def moved(self, worker: Worker, before: Standing) -> None:
        """Update the indexes after a worker's `standing` has changed."""
        self._by_standing[before].pop(worker.number, None)
        self._by_standing[worker.standing][worker.number] = worker
        self.version += 1
        if Standing.EXITED in (before, worker.standing):
            self._settle(worker)

    def _settle(self, worker: Worker) -> None:
        """Update the per-node indexes after a worker has started or exited."""
        self.living_version += 1
        here = self._of_node.setdefault(worker.node, {})
        if worker.alive == (worker.number in here):
            return
        taken = self._taken.setdefault(worker.node, Counter())
        if worker.alive:
            here[worker.number] = worker
            taken[worker.slot] += worker.slot >= 0
        else:
            del here[worker.number]
            taken[worker.slot] -= worker.slot >= 0
        if not taken[worker.slot]:
            del taken[worker.slot]

    def free_slots(self) -> list[tuple[str, int]]:
        """Return the unoccupied slots that are not quarantined, in node order.

        Slots reserved for spares come last. Within each group, slots with failed self-tests come last.
        """
        failed = self.failed_checks
        lost = frozenset(self.quarantined)
        key = (self.living_version, self._offers, len(self.late), sum(failed.values()), lost)
        if self._free[0] != key:
            nothing: Counter[int] = Counter()
            taken = {node: self._taken.get(node, nothing) for node in self.slots}
            having = [n for n, slots in self.slots.items() if len(taken[n]) < slots or n in self._shrunk]
            free = [
                (node, slot)
                for node in sorted(having, key=self._node_key)
                for slot in range(self.slots[node])
                if slot not in taken[node] and (node, slot) not in lost
            ]
            self._free = (key, sorted(free, key=lambda at: (self.for_spares(*at), failed[at])))
        return self._free[1]

    def by_name(self) -> list[str]:
        """Return the nodes in natural order (node2 before node10)."""
        if self._names[0] != self._offers:
            self._names = (self._offers, sorted(self.slots, key=natural))
        return self._names[1]

    def node_order(self) -> list[str]:
        """Return the nodes in rank assignment order: by node rank, then name, with spare-only nodes last."""
        return sorted(self.slots, key=self._node_key)

    def _node_key(self, node: str) -> tuple[object, ...]:
        return (node in self.late, self.ordinals.get(node, len(self.slots)), natural(node))

    def for_spares(self, node: str, slot: int) -> bool:
        return node in self.late or 0 < self.ranks_per_node <= slot

    def of_node(self, node: str) -> list[Worker]:
        """Return the live workers of a node."""
        return sorted(self._of_node.get(node, {}).values(), key=lambda worker: worker.number)

    def useful(self) -> list[Worker]:
        return self._standing_in(_USEFUL)

    def useless(self) -> list[Worker]:
        """Return the workers that have exited or are being shut down."""
        return self._standing_in((Standing.ENDING, Standing.EXITED))

    def useful_count(self) -> int:
        return sum(len(self._by_standing[standing]) for standing in _USEFUL)

    def alive(self) -> list[Worker]:
        return self._standing_in(_ALIVE)

    def alive_count(self) -> int:
        return sum(len(self._by_standing[standing]) for standing in _ALIVE)

    def alive_but(self, those: Set[int]) -> list[Worker]:
        """Return the live workers whose numbers are not in `those`."""
        others = [self._by_standing[standing].keys() - those for standing in _ALIVE]
        return [self.workers[number] for number in sorted(chain(*others))]

    def playing_among(self, numbers: Iterable[int]) -> int:
        """Return how many of these workers run a rank."""
        return len(self._by_standing[Standing.PLAYING].keys() & numbers)

    def starting(self) -> list[Worker]:
        return self._standing_in((Standing.STARTING,))

    def waiting_count(self) -> int:
        """Return the number of starting and idle workers."""
        return len(self._by_standing[Standing.STARTING]) + len(self._by_standing[Standing.PARKED])

    def parked_count(self) -> int:
        return len(self._by_standing[Standing.PARKED])

    def spares(self, fenced: Collection[int] = ()) -> list[Worker]:
        """Return the idle workers that can take a rank: hot before warm, then oldest first."""
        parked = [w for w in self._by_standing[Standing.PARKED].values() if w.number not in fenced]
        return sorted(parked, key=lambda worker: (worker.readiness != "hot", worker.number))

    def in_slot_order(self, workers: Iterable[Worker]) -> list[Worker]:
        nodes = {node: index for index, node in enumerate(self.node_order())}
        return sorted(
            workers,
            key=lambda worker: (
                self.for_spares(worker.node, worker.slot),
                nodes.get(worker.node, len(nodes)),
                worker.slot,
            ),
        )

    def _standing_in(self, standings: Collection[Standing]) -> list[Worker]:
        found = [worker for standing in standings for worker in self._by_standing[standing].values()]
        return sorted(found, key=lambda worker: worker.number) if len(standings) > 1 else found
