"""The bounds, rules and state of the model of transparent mode."""

from __future__ import annotations

import copy
from collections import deque
from dataclasses import dataclass
from types import ModuleType
from typing import NamedTuple

from keepstep.core.types import Generation, Vote
from keepstep.core.worker import takeover
from keepstep.core.worker.events import WorkerAction, WorkerMachineEvent
from keepstep.core.worker.machine import WorkerMachine
from keepstep.core.worker.phase import WorkerPhase

# A contribution is the number of its worker, so a replacement never reproduces that of the lost worker.
Result = tuple[int, ...]
Update = tuple[Result, ...]  # the results of a segment that determine its update


class Collective(NamedTuple):
    """One collective of a segment.

    Attributes:
        group: "replica" for the ranks that hold the same shard, or "shard" for a shard group.
        equal: Whether all members get the same result, unlike in a reduce-scatter.
        overlaps: Whether the script issues it without waiting for the previous one.
    """

    group: str
    equal: bool = True
    overlaps: bool = False


ONE_BUCKET = (Collective("replica"),)
TWO_BUCKETS = (Collective("replica"), Collective("replica", overlaps=True))
SHARDED = (Collective("shard"), Collective("shard", equal=False, overlaps=True), Collective("replica"))


@dataclass(frozen=True, kw_only=True)
class World:
    """The bounds of a search: the shard of each rank, the script, and a budget for each kind of fault.

    The script runs `segment` and updates, `steps` times. It then runs `epilogue` and exits. A `timeout` forces
    a planned switch. If `fine`, the training thread's actions at a commit point are separate moves.
    The search starts after the moves in `opening`, for situations that take too many faults to search for.
    """

    shards: str
    segment: tuple[Collective, ...]
    steps: int = 1
    epilogue: tuple[Collective, ...] = ()
    crash: int = 0
    flaky: int = 0
    plan: int = 0
    timeout: int = 0
    fine: bool = False
    opening: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class Rules:
    """The rules of the driver and the collective log. A mutant disables one."""

    takeover: ModuleType = takeover  # the production rules, or a copy from `mutation`
    serve: bool = True  # serve a result that any member has, instead of repeating the collective
    repeat: bool = True  # contribute again to completed entries that another member lacks
    scratch: bool = True  # discard the result of such a repetition
    keep_log: bool = True  # drop the log only after the barrier
    trim_late: bool = True  # keep the newest completed entry of a trimmed channel
    in_order: bool = True  # start an entry only when the previous one of its channel is complete
    store_again: bool = True  # after KEEP, store the snapshot under the new lineage
    check_lineage: bool = True  # enter the barrier only if the stored lineage is still `next_lineage`
    check_phase: bool = True  # a barrier counts only if the phase is still GATE
    own_record: bool = True  # a replacement stores the snapshot that it restored
    record_per_step: bool = True  # storing again replaces the record of that step, not the oldest
    records: int = 3
    exit_barrier: bool = True
    release: bool = True  # the first rank to pass the exit barrier releases the others
    hold_source: bool = True  # a migration source does not start its next segment


class Machines:
    """Interns the states of the production `WorkerMachine`, so that each transition is computed once."""

    def __init__(self) -> None:
        self._states: dict[str, WorkerMachine] = {}
        self._steps: dict[tuple[int, object], tuple[WorkerMachine, list[WorkerAction]]] = {}

    def new(self, worker: int, shard: str) -> WorkerMachine:
        machine = WorkerMachine(worker)
        machine.shard = shard
        return self._intern(machine)

    def step(
        self, machine: WorkerMachine, event: WorkerMachineEvent
    ) -> tuple[WorkerMachine, list[WorkerAction]]:
        """Return the next state and the actions. `machine` is not modified."""
        generation = getattr(event, "generation", None)
        # A generation is not hashable, but the model creates each one only once.
        key = (id(machine), (type(event), id(generation)) if isinstance(generation, Generation) else event)
        if key not in self._steps:
            after = copy.copy(machine)
            after._history = deque(maxlen=1)
            actions = after.step(event)
            self._steps[key] = (self._intern(after), actions)
        return self._steps[key]

    def _intern(self, machine: WorkerMachine) -> WorkerMachine:
        # Votes and the plan matter only until the worker has acted on them.
        settled = machine.phase not in (WorkerPhase.ROLLING_FORWARD, WorkerPhase.RECEIVE)
        ignored = ("_history", "_ahead", *(("_tally", "recovery_plan") if settled else ()))
        key = repr([value for name, value in vars(machine).items() if name not in ignored])
        return self._states.setdefault(key, machine)


class Record(NamedTuple):
    step: int
    lineage: str
    update: Update | None  # what the snapshot saw of the segment before it


class Worker(NamedTuple):
    """A worker's state machine, and what the worker really holds.

    `stage` is the position of the training thread: "warm" (a replacement without state), "segment",
    "stored", "barrier", "returned" (from the barrier, not yet dispatched), "held" (after the update) or
    "finished".
    """

    machine: WorkerMachine
    stage: str = "warm"
    updates: tuple[Update, ...] = ()  # applied to its tensors
    log: tuple[Result, ...] = ()  # the results of the current segment
    stored: str = ""  # the lineage under which the snapshot of this commit point was last stored
    signal: int = 0  # the planned generation that it gives to the barrier, or gets from it
    launched: int | None = None  # the generation in which this segment has launched direct collectives
    is_exposed: bool | None = None  # to an early abort; known from a failure until the replay
    is_script_held: bool = False  # for good, before an early abort
    is_damaged: bool = False  # an early abort has let invalid data into its tensors
    serving: bool = False
    stale: bool = False  # it has voted as a donor from within a segment
    settled: int | None = None  # the last generation in which it could train, if the model has early restarts
    has_voted: bool = False  # as a replacement, in a generation whose members had all connected
    round: int | None = None  # of the survivors' reports, while it waits for them
    knows_sets: bool = True  # the replica sets


_WORKER_FIELDS = {name: index for index, name in enumerate(Worker._fields)}


class Post(NamedTuple):
    """A contribution to a collective. The barrier follows the segment's last collective."""

    step: int
    index: int
    rank: int
    value: Result


class Exchange(NamedTuple):
    """What the members of one generation have sent each other."""

    votes: frozenset[Vote] = frozenset()
    logs: frozenset[tuple[int, int]] = frozenset()  # (rank, completed collectives)
    posts: frozenset[Post] = frozenset()
    replaced: frozenset[int] | None = None  # according to the first survivor to connect
    reports: frozenset[tuple[int, int, object]] = frozenset()  # (round, worker, its `SurvivorReport` or None)
    has_sets: bool = False  # a member has published the replica sets
    published: frozenset[str] = frozenset()  # the results, if the model has a combining member


class State:
    """A node of the search. `bad` describes a violation found during a move."""

    def __init__(self, world: World) -> None:
        self.workers: list[Worker | None] = []  # None once it has exited
        self.records: list[tuple[Record, ...]] = []  # by worker; they outlive it
        self.ledger: list[Generation] = []
        self.exchanges: list[Exchange] = []
        self.announced: frozenset[int] = frozenset()  # the generations that interrupt their members
        self.retired: frozenset[int] = frozenset()
        self.budget = {
            "crash": world.crash,
            "flaky": world.flaky,
            "plan": world.plan,
            "timeout": world.timeout,
        }
        self.outcome = ""  # "finished" or "rollback"
        self.bad = ""

    def copy(self) -> State:
        other = object.__new__(type(self))
        other.__dict__.update(self.__dict__)
        other.workers, other.records, other.ledger = self.workers[:], self.records[:], self.ledger[:]
        other.exchanges, other.budget = self.exchanges[:], dict(self.budget)
        return other

    def worker(self, x: int) -> Worker:
        """Return worker `x`, which must be alive."""
        worker = self.workers[x]
        assert worker is not None
        return worker

    def change(self, x: int, **changes: object) -> None:
        # Every move calls this several times, and `_replace` would look up each field.
        values = list(self.workers[x])
        for name, value in changes.items():
            values[_WORKER_FIELDS[name]] = value
        self.workers[x] = tuple.__new__(Worker, values)

    def live(self) -> list[tuple[int, Worker]]:
        return [(x, worker) for x, worker in enumerate(self.workers) if worker is not None]

    def key(self) -> int:
        if self.outcome:
            return hash(self.outcome)
        parts = (self.workers, self.records, map(id, self.ledger), self.exchanges, self.budget.values())
        return hash((*map(tuple, parts), self.announced, self.retired))
