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
from keepstep.core.state.nodes import natural_key


class WorkerStage(enum.StrEnum):
    """The lifecycle stage of a worker. The values appear in `status` output as "standing"."""

    STARTING = "starting"  # requested, but has not reached init()
    IDLE = "parked"  # idle: a spare that can take a rank
    RUNNING = "playing"  # a member of a generation
    ENDING = "ending"  # being killed, or released; still occupies its slot
    EXITED = "exited"


_ACTIVE = (WorkerStage.STARTING, WorkerStage.IDLE, WorkerStage.RUNNING)
_ALIVE = (*_ACTIVE, WorkerStage.ENDING)


class Worker:
    """One worker process, from its start request until it exits. `status` is its exit status, if known."""

    __slots__ = (
        "_membership",
        "_stage",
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
        "warm_up_requested",
    )

    def __init__(self, *, number: int, node: str, slot: int) -> None:
        self.number = number
        self.node = node
        self.slot = slot
        self.readiness = ""
        self.pid = 0  # unknown until it is idle
        self.warm_up_requested = False
        self.step = 0
        self.status: int | None = None
        self.phase = ""  # phase of its main thread at exit
        self.finished = False
        self.released = False
        self._stage = WorkerStage.STARTING
        self._membership: Membership | None = None

    def __repr__(self) -> str:
        return f"Worker({self.number} on {self.node}/{self.slot}, {self._stage})"

    @property
    def stage(self) -> WorkerStage:
        return self._stage

    @stage.setter
    def stage(self, stage: WorkerStage) -> None:
        before, self._stage = self._stage, stage
        if self._membership is not None and before is not stage:
            self._membership.moved(self, before)

    @property
    def alive(self) -> bool:
        return self._stage is not WorkerStage.EXITED

    @property
    def active(self) -> bool:
        """Whether it is alive and not being shut down."""
        return self._stage in _ACTIVE

    def join(self, membership: Membership) -> None:
        """Report all later changes of `stage` to `membership`."""
        self._membership = membership


@dataclass(slots=True)
class Membership:
    """All slots and workers of one job. Worker numbers increase and are never reused.

    `version` changes with any worker's `stage`, and `alive_version` when a worker starts or exits.
    """

    slots: dict[str, int] = field(default_factory=dict)
    workers: dict[int, Worker] = field(default_factory=dict)
    next_number: int = 0
    version: int = 0
    alive_version: int = 0
    spare_nodes: set[str] = field(default_factory=set)  # spare-only nodes, whose slots are used last
    ordinals: dict[str, int] = field(default_factory=dict)  # node ranks set by the user
    ranks_per_node: int = 0  # slots from this index on are also used last; 0: no limit
    _by_stage: dict[WorkerStage, dict[int, Worker]] = field(
        default_factory=lambda: {stage: {} for stage in WorkerStage}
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
        self._by_stage[worker.stage][worker.number] = worker
        self.version += 1
        self._settle(worker)
        worker.join(self)

    def moved(self, worker: Worker, before: WorkerStage) -> None:
        """Update the indexes after a worker's `stage` has changed."""
        self._by_stage[before].pop(worker.number, None)
        self._by_stage[worker.stage][worker.number] = worker
        self.version += 1
        if WorkerStage.EXITED in (before, worker.stage):
            self._settle(worker)

    def _settle(self, worker: Worker) -> None:
        """Update the per-node indexes after a worker has started or exited."""
        self.alive_version += 1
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
        key = (self.alive_version, self._offers, len(self.spare_nodes), sum(failed.values()), lost)
        if self._free[0] != key:
            empty: Counter[int] = Counter()
            taken = {node: self._taken.get(node, empty) for node in self.slots}
            with_room = [n for n, slots in self.slots.items() if len(taken[n]) < slots or n in self._shrunk]
            free = [
                (node, slot)
                for node in sorted(with_room, key=self._node_key)
                for slot in range(self.slots[node])
                if slot not in taken[node] and (node, slot) not in lost
            ]
            self._free = (key, sorted(free, key=lambda at: (self.for_spares(*at), failed[at])))
        return self._free[1]

    def by_name(self) -> list[str]:
        """Return the nodes in natural order (node2 before node10)."""
        if self._names[0] != self._offers:
            self._names = (self._offers, sorted(self.slots, key=natural_key))
        return self._names[1]

    def node_order(self) -> list[str]:
        """Return the nodes in rank assignment order: by node rank, then name, with spare-only nodes last."""
        return sorted(self.slots, key=self._node_key)

    def _node_key(self, node: str) -> tuple[object, ...]:
        return (node in self.spare_nodes, self.ordinals.get(node, len(self.slots)), natural_key(node))

    def for_spares(self, node: str, slot: int) -> bool:
        return node in self.spare_nodes or 0 < self.ranks_per_node <= slot

    def of_node(self, node: str) -> list[Worker]:
        """Return the live workers of a node."""
        return sorted(self._of_node.get(node, {}).values(), key=lambda worker: worker.number)

    def active(self) -> list[Worker]:
        return self._in_stages(_ACTIVE)

    def inactive(self) -> list[Worker]:
        """Return the workers that have exited or are being shut down."""
        return self._in_stages((WorkerStage.ENDING, WorkerStage.EXITED))

    def active_count(self) -> int:
        return sum(len(self._by_stage[stage]) for stage in _ACTIVE)

    def alive(self) -> list[Worker]:
        return self._in_stages(_ALIVE)

    def alive_count(self) -> int:
        return sum(len(self._by_stage[stage]) for stage in _ALIVE)

    def alive_except(self, those: Set[int]) -> list[Worker]:
        """Return the live workers whose numbers are not in `those`."""
        others = [self._by_stage[stage].keys() - those for stage in _ALIVE]
        return [self.workers[number] for number in sorted(chain(*others))]

    def count_running(self, numbers: Iterable[int]) -> int:
        """Return how many of these workers run a rank."""
        return len(self._by_stage[WorkerStage.RUNNING].keys() & numbers)

    def starting(self) -> list[Worker]:
        return self._in_stages((WorkerStage.STARTING,))

    def waiting_count(self) -> int:
        """Return the number of starting and idle workers."""
        return len(self._by_stage[WorkerStage.STARTING]) + len(self._by_stage[WorkerStage.IDLE])

    def idle_count(self) -> int:
        return len(self._by_stage[WorkerStage.IDLE])

    def spares(self, fenced: Collection[int] = ()) -> list[Worker]:
        """Return the idle workers that can take a rank: hot before warm, then oldest first."""
        idle = [w for w in self._by_stage[WorkerStage.IDLE].values() if w.number not in fenced]
        return sorted(idle, key=lambda worker: (worker.readiness != "hot", worker.number))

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

    def _in_stages(self, stages: Collection[WorkerStage]) -> list[Worker]:
        found = [worker for stage in stages for worker in self._by_stage[stage].values()]
        return sorted(found, key=lambda worker: worker.number) if len(stages) > 1 else found
