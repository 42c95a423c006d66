"""Slots, and the workers that occupy them.

Ranks are assigned by generations, not here. A job can have tens of thousands of workers and is queried many
times per event, so workers are indexed by status and results are cached until a status changes. Exited
workers, lost nodes and broken slots accumulate for as long as the job runs, so recovery must not scan them.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, KeysView, MutableSet, Set
from dataclasses import dataclass, field
from itertools import chain
from typing import TypeVar

from keepstep.core.state.launch import LaunchState
from keepstep.core.state.nodes import NodeState, natural_key
from keepstep.core.state.ordered import Ordered

Place = tuple[str, int]  # node, slot
_T = TypeVar("_T")


class Quarantine(MutableSet[Place]):
    """A set of slots that iterates in sorted order and calls `changed` with the node of each slot that is added
    or removed.
    """

    def __init__(self, changed: Callable[[str], None]) -> None:
        self._places: Ordered[Place] = Ordered()
        self._changed = changed

    def __repr__(self) -> str:
        return f"Quarantine({list(self)})"

    def __contains__(self, place: object) -> bool:
        return place in self._places

    def __iter__(self) -> Iterator[Place]:
        return iter(self._places)

    def __len__(self) -> int:
        return len(self._places)

    @classmethod
    def _from_iterable(cls, places: Iterable[_T]) -> set[_T]:
        """Make the results of `&`, `|` and `-` plain sets."""
        return set(places)

    def add(self, value: Place) -> None:
        self._places.put(value, value)
        self._changed(value[0])

    def discard(self, value: Place) -> None:
        self._places.discard(value)
        self._changed(value[0])

    def update(self, places: Iterable[Place]) -> None:
        for place in places:
            self.add(place)

    def difference_update(self, places: Iterable[Place]) -> None:
        for place in places:
            self.discard(place)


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
        "is_uncontained",
        "machine_error",
        "node",
        "number",
        "oom_killed",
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
        self.is_uncontained = False  # its native code could change the files of the running job
        self.step = 0
        self.status: int | None = None
        self.phase = ""  # phase of its main thread at exit
        self.machine_error = ""  # see `WorkerExited`
        self.oom_killed = False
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

    `version` changes with any worker's `stage`, and `inactive_version` with the set of workers that are not active.
    """

    slots: dict[str, int] = field(default_factory=dict)
    workers: dict[int, Worker] = field(default_factory=dict)
    next_number: int = 0
    version: int = 0
    inactive_version: int = 0
    spare_nodes: set[str] = field(default_factory=set)  # spare-only nodes, whose slots are used last
    ordinals: dict[str, int] = field(default_factory=dict)  # node ranks set by the user
    ranks_per_node: int = 0  # slots from this index on are also used last; 0: no limit
    whole_nodes: bool = False  # set by `keep_nodes_whole`
    _by_stage: dict[WorkerStage, dict[int, Worker]] = field(
        default_factory=lambda: {stage: {} for stage in WorkerStage}
    )
    _of_node: dict[str, dict[int, Worker]] = field(default_factory=dict)  # live workers only
    _taken: dict[str, Counter[int]] = field(default_factory=dict)  # node -> slot -> live workers on it
    _not_warming: dict[int, Worker] = field(default_factory=dict)  # idle, and not yet told to warm up
    _occupied: Ordered[str] = field(default_factory=Ordered)  # nodes with live workers
    _free: Ordered[Place] = field(default_factory=Ordered)
    _stale: set[str] = field(default_factory=set)  # nodes whose entries in `_free` may be out of date
    _indexed_ordinal: int = 0  # the `_default_ordinal` by which `_free` is ordered
    failed_checks: Counter[Place] = field(default_factory=Counter)  # changed by `count_failed_check`
    quarantined: Quarantine = field(init=False)
    launch: LaunchState = field(default_factory=LaunchState)

    def __post_init__(self) -> None:
        self.quarantined = Quarantine(self._invalidate)

    def offer(self, node: str, slots: int) -> None:
        """Register a node's slots."""
        self._drop_slots(node, keep=slots)
        self.slots[node] = slots
        self._invalidate(node)

    def withdraw(self, node: str) -> None:
        """Remove a node's slots."""
        self._drop_slots(node, keep=0)
        self.slots.pop(node, None)

    def _drop_slots(self, node: str, keep: int) -> None:
        for slot in range(keep, self.slots.get(node, 0)):
            self._free.discard((node, slot))

    def apply_labels(self, node: NodeState) -> None:
        """Record a node's rank and whether it is spare-only."""
        if (place := node.place) is not None:
            self.ordinals[node.name] = place
        (self.spare_nodes.add if node.for_spares else self.spare_nodes.discard)(node.name)
        self._invalidate(node.name)

    def keep_nodes_whole(self) -> None:
        """From now on, order a node last if a slot for its ranks is quarantined. Its gap would shift all later ranks."""
        self.whole_nodes = True
        self._stale |= self.slots.keys()

    def _is_incomplete(self, node: str) -> bool:
        if not self.whole_nodes or not self.quarantined:
            return False
        return any(
            (node, slot) in self.quarantined for slot in range(self.ranks_per_node or self.slots.get(node, 0))
        )

    def quarantine(self, places: Iterable[Place]) -> None:
        self.quarantined.update(places)

    def count_failed_check(self, node: str, slot: int) -> int:
        """Count a failed self-test on a slot, and return how many it has had."""
        self.failed_checks[node, slot] += 1
        self._invalidate(node)
        return self.failed_checks[node, slot]

    def _invalidate(self, node: str) -> None:
        self._stale.add(node)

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
        self.inactive_version += not worker.active
        self._index_warm_up(worker)
        self._settle(worker)
        worker.join(self)

    def moved(self, worker: Worker, before: WorkerStage) -> None:
        """Update the indexes after a worker's `stage` has changed."""
        self._by_stage[before].pop(worker.number, None)
        self._by_stage[worker.stage][worker.number] = worker
        self.version += 1
        self.inactive_version += worker.active != (before in _ACTIVE)
        self._index_warm_up(worker)
        if WorkerStage.EXITED in (before, worker.stage):
            self._settle(worker)

    def set_warm_up_requested(self, worker: Worker, requested: bool) -> None:
        worker.warm_up_requested = requested
        self._index_warm_up(worker)

    def _index_warm_up(self, worker: Worker) -> None:
        if worker.stage is WorkerStage.IDLE and not worker.warm_up_requested:
            self._not_warming[worker.number] = worker
        else:
            self._not_warming.pop(worker.number, None)

    def _settle(self, worker: Worker) -> None:
        """Update the per-node indexes after a worker has started or exited."""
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
        if here:
            self._occupied.put(worker.node, natural_key(worker.node))
        else:
            self._occupied.discard(worker.node)
        self._invalidate(worker.node)

    def free_slots(self) -> list[Place]:
        """Return the unoccupied slots that are not quarantined, in node order.

        Slots reserved for spares come last. Within each group, slots with failed self-tests come last.
        """
        if self._indexed_ordinal != self._default_ordinal:
            self._indexed_ordinal = self._default_ordinal
            self._stale |= self.slots.keys() - self.ordinals.keys()
        while self._stale:
            self._index_free_slots(self._stale.pop())
        return self._free.snapshot()

    def _index_free_slots(self, node: str) -> None:
        taken, node_key = self._taken.get(node, ()), self._node_key(node)
        incomplete = self._is_incomplete(node)
        for slot in range(self.slots.get(node, 0)):
            place = (node, slot)
            if slot in taken or place in self.quarantined:
                self._free.discard(place)
            else:
                self._free.put(
                    place, (incomplete, self.for_spares(*place), self.failed_checks[place], node_key, slot)
                )

    def occupied_nodes(self) -> Iterator[str]:
        """Return the nodes that offer slots and have live workers, in natural order (node2 before node10)."""
        return filter(self.slots.__contains__, self._occupied)

    @property
    def _default_ordinal(self) -> int:
        """The rank of nodes that were given none. It only matters if others were."""
        return len(self.slots) if self.ordinals else 0

    def _node_key(self, node: str) -> tuple[object, ...]:
        """Order nodes for rank assignment: by node rank, then name, with spare-only nodes last."""
        return (node in self.spare_nodes, self.ordinals.get(node, self._default_ordinal), natural_key(node))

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

    def inactive_among(self, numbers: KeysView[int]) -> set[int]:
        """Return those of `numbers` that have exited or are being shut down."""
        # The intersection of two key views iterates over the smaller one.
        ending, exited = self._by_stage[WorkerStage.ENDING], self._by_stage[WorkerStage.EXITED]
        return (ending.keys() & numbers) | (exited.keys() & numbers)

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

    def idle(self) -> Collection[Worker]:
        return self._by_stage[WorkerStage.IDLE].values()

    def not_warming(self) -> Collection[Worker]:
        """Return the idle workers that have not been told to warm up."""
        return self._not_warming.values()

    def in_slot_order(self, workers: Iterable[Worker]) -> list[Worker]:
        """Sort workers for rank assignment. In each group, those on nodes that offer no slots come last."""
        return sorted(
            workers,
            key=lambda worker: (
                self._is_incomplete(worker.node),
                self.for_spares(worker.node, worker.slot),
                (0, self._node_key(worker.node)) if worker.node in self.slots else (1,),
                worker.slot,
            ),
        )

    def _in_stages(self, stages: Collection[WorkerStage]) -> list[Worker]:
        found = [worker for stage in stages for worker in self._by_stage[stage].values()]
        return sorted(found, key=lambda worker: worker.number) if len(stages) > 1 else found
