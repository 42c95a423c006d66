"""Adds mirrors to the model of model-aware mode.

Every rank has a mirror with a few tensor groups. In each step a worker sends one group's base in the background,
then the gradients, and enters the barrier when they are acknowledged. A rank with full snapshots sends all groups
and no gradients. The added invariant: unless a rank has reported that it is uncovered, the mirrors alone reach
the published step at every moment, and no recovery loses it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from keepstep.core.types import Course, Generation, Lineage, Vote
from keepstep.core.worker.events import BarrierPassed, BlockEnded, CopyCompleted, UpdateTorn
from keepstep.core.worker.phase import WorkerPhase as P
from keepstep.core.worker.recovery_plan import compute_plan
from tests.model.mirrors.store import Store
from tests.model.model import Model
from tests.model.world import Content, Entry, Move, Process, State, World, lineage_of

TO_LOOK_UP = (Lineage("?"),)  # stands in a vote until all members have connected


@dataclass(frozen=True, kw_only=True)
class MirrorWorld(World):
    """A world with mirrors.

    Attributes:
        groups: The steps in which a mirror's bases are refreshed.
        missed: How often a worker stops waiting for an acknowledgement.
        lost: How often a rank's mirrors are lost.
        blackout: How often all ranks die at once.
        snapshots: The ranks that send full snapshots. Their updates communicate, so a failure can tear them.
        relocate: A rank's new worker writes a new mirror, instead of continuing the old one.
        reassigned: How often a running worker turns to another node, or back to the former. Requires `relocate`.
    """

    groups: int = 2
    missed: int = 0
    lost: int = 0
    blackout: int = 0
    snapshots: tuple[int, ...] = ()
    relocate: bool = False
    reassigned: int = 0


@dataclass(frozen=True, kw_only=True)
class MirrorRules:
    """The rules for writing and reading mirrors. A mutant disables one."""

    acknowledge: bool = True  # enter the barrier only after the acknowledgement
    report: bool = True  # report a missed acknowledgement
    atomic_base: bool = True  # keep a group's base until the next one is complete
    keep_published: bool = True  # keep a step reachable until the next barrier has passed
    keep_gradients: bool = True  # keep gradients as long as a base needs them
    no_gaps: bool = True  # offer a step only if no gradients on the way are missing
    keep_old: bool = True  # delete the predecessor's mirror only when the new one is complete
    whole_first: bool = True  # a new worker's new mirror begins with all groups
    log_after_move: bool = True  # when a move ends the wait for one mirror, wait for the other
    late_lookup: bool = True  # look the mirror up only when all members have connected
    fence: bool = True  # a lookup rejects the writes of earlier generations
    live_vote: bool = True  # live ranks also offer their mirrors


class Mirror(NamedTuple):
    """A rank's mirrors. `owed` lists the groups to send before it may count as covered after a reported outage."""

    stores: tuple[Store, ...]
    fence: int = 0
    owed: frozenset[int] = frozenset()


class Outbox(NamedTuple):
    """What a worker has yet to send. `logged` means that it no longer waits in this step."""

    groups: frozenset[int] = frozenset()
    base: Content = ()
    gradients: Content | None = None
    logged: bool = False


class MirrorState(State):
    mirrors: tuple[Mirror, ...]
    outboxes: tuple[Outbox, ...]
    went_back = False  # a reported outage has cost a step, so the invariant no longer applies

    def key(self) -> int:
        workers = zip(self.processes, self.outboxes, strict=True)
        live = tuple((outbox, p.machine._current) if p.alive else None for p, outbox in workers)
        return hash((super().key(), self.mirrors, live, self.went_back))

    def change(self, rank: int, **changes: Any) -> None:
        self.mirrors = _with(self.mirrors, rank, self.mirrors[rank]._replace(**changes))

    def post(self, x: int, outbox: Outbox) -> None:
        self.outboxes = _with(self.outboxes, x, outbox)

    @property
    def covered(self) -> bool:
        return not self.went_back and not any(mirror.owed for mirror in self.mirrors)


def _with(items: tuple, index: int, item: object) -> tuple:
    return (*items[:index], item, *items[index + 1 :])


class MirrorModel(Model):
    """Generates the states of a job whose ranks are all mirrored."""

    world: MirrorWorld

    def __init__(self, world: MirrorWorld, mirror_rules: MirrorRules | None = None, **options: Any) -> None:
        super().__init__(world, **options)
        self.mirror_rules = mirror_rules or MirrorRules()
        self.groups = frozenset(range(world.groups))
        self._offers: dict[tuple[Store, ...], frozenset[Content]] = {}

    def empty_state(self) -> MirrorState:
        world, state = self.world, MirrorState()
        state.mirrors = tuple(Mirror((Store.whole(x, world.groups),)) for x in range(len(world.shards)))
        state.outboxes = (Outbox(),) * (len(world.shards) + world.spares)
        state.budget = {
            "missed": world.missed,
            "lost": world.lost,
            "blackout": world.blackout,
            "reassigned": world.reassigned,
        }
        return state

    # ---- moves ----------------------------------------------------------------------------------

    def moves(self, state: MirrorState) -> Iterator[Move]:
        yield from super().moves(state)
        if state.budget["lost"]:
            for rank in range(len(state.mirrors)):
                yield self.move(
                    state, f"MIRROR of rank {rank} is lost", lambda s, r=rank: self.lose(s, r), True
                )
        if state.budget["blackout"]:
            yield self.move(state, "ALL RANKS CRASH", self.blackout, True)

    def worker_moves(self, state: MirrorState, x: int, process: Process) -> Iterator[Move]:
        yield from super().worker_moves(state, x, process)
        outbox, generation = state.outboxes[x], process.machine.generation
        if state.budget["reassigned"] and process.machine.phase is P.RUN and not outbox.logged:
            yield self.move(state, f"the mirror of w{x} MOVES", lambda s: self.reassign(s, x), True)
        if outbox.groups:
            yield self.move(state, f"the base of w{x} arrives", lambda s: self.send_base(s, x))
        elif outbox.gradients is not None:
            yield self.move(state, f"the gradients of w{x} arrive", lambda s: self.send_gradients(s, x))
        if self.world.snapshots and process.machine.phase is P.IN_BARRIER and generation is not None:
            entry, step = state.ledger[generation.number], process.machine.step_count
            passes = all(entry.position.get(y, 0) >= 2 * step + 2 for y in generation.ranks)
            if passes and any(self.has_left(state, y, generation) for y in generation.ranks):
                yield self.move(state, f"the update of w{x} is torn", lambda s: self.tear(s, x))

    def gradient_moves(self, state: MirrorState, x: int, go: Callable) -> Iterator[Move]:
        outbox = state.outboxes[x]
        if outbox.logged or not self.mirror_rules.acknowledge:
            yield from super().gradient_moves(state, x, go)
            return
        if not outbox.groups:
            yield go(f"w{x} logs its gradients", lambda s: self.log(s, x))
        if state.budget["missed"]:
            yield go(f"w{x} MISSES an acknowledgement", lambda s: self.miss(s, x), True)

    def copy_moves(self, state: MirrorState, x: int, entry: Entry, go: Callable) -> Iterator[Move]:
        plan = self.decide(tuple(entry.votes.values()))
        if plan.courses[x] is Course.REBUILD and state.processes[x].torn:
            yield go(f"w{x} replays its mirror", lambda s: self.replay(s, x, plan.lineage))
        else:
            yield from super().copy_moves(state, x, entry, go)

    def start_worker(self, state: MirrorState) -> int:
        state.outboxes = (*state.outboxes, Outbox())
        return super().start_worker(state)

    def restart_all_ranks(self, state: MirrorState) -> None:
        """Also drop every mirror and reject its earlier writers, as the agents do."""
        super().restart_all_ranks(state)
        state.mirrors = (Mirror((), fence=state.known, owed=self.groups),) * len(state.mirrors)

    # ---- writing --------------------------------------------------------------------------------

    def rank_of(self, state: State, x: int) -> int:
        generation = state.processes[x].machine.generation
        assert generation is not None
        return generation.rank_of(x) or 0

    def write(
        self, state: MirrorState, x: int, edit: Callable[[tuple[Store, ...]], tuple[Store, ...]]
    ) -> bool:
        """Change the mirrors of a worker's rank, unless the worker is fenced off. Return whether it was done."""
        rank, generation = self.rank_of(state, x), state.processes[x].machine.generation
        assert generation is not None
        mirror = state.mirrors[rank]
        if generation.number < mirror.fence and self.mirror_rules.fence:
            return False
        state.change(rank, stores=edit(mirror.stores))
        return True

    def write_own(self, state: MirrorState, x: int, edit: Callable[[Store], Store]) -> bool:
        """Change the mirror that worker `x` writes. It is created if it does not exist."""

        def edit_all(stores: tuple[Store, ...]) -> tuple[Store, ...]:
            own = self.own_store(stores, x) or Store(x, self.groups)
            return (*(one for one in stores if one is not own), edit(own))

        return self.write(state, x, edit_all)

    def own_store(self, stores: tuple[Store, ...], x: int) -> Store | None:
        return next((one for one in stores if one.creator == x or not self.world.relocate), None)

    def begin(self, state: MirrorState, x: int) -> None:
        super().begin(state, x)
        process, rules = state.processes[x], self.mirror_rules
        if not process.alive or process.machine.phase is not P.RUN or process.content is None:
            return
        rank, content = self.rank_of(state, x), process.content
        own = self.own_store(state.mirrors[rank].stores, x)
        is_new = own is None and not state.mirrors[rank].owed
        whole = rank in self.world.snapshots or (is_new and rules.whole_first)
        groups = self.groups if whole else frozenset({len(content) % len(self.groups)})
        if own is not None and not state.mirrors[rank].owed:
            groups = frozenset(group for group in groups if (group, content) not in own.bases)
        if is_new and not rules.keep_old:
            self.write(state, x, lambda stores: ())
        if groups and not rules.atomic_base:
            self.write_own(
                state, x, lambda s: s._replace(bases=frozenset(b for b in s.bases if b[0] not in groups))
            )
        state.post(x, Outbox(groups, content, state.outboxes[x].gradients) if groups else Outbox())

    def reassign(self, state: MirrorState, x: int) -> None:
        """Abandon what is queued. Continue the worker's former mirror if that still exists, or begin a new one."""
        state.budget["reassigned"] -= 1
        content = state.processes[x].content
        assert content is not None
        swapped = {x: ~x, ~x: x}  # ~x marks the former mirror
        self.write(
            state,
            x,
            lambda stores: tuple(
                store._replace(creator=swapped.get(store.creator, store.creator)) for store in stores
            ),
        )
        own = self.own_store(state.mirrors[self.rank_of(state, x)].stores, x)
        groups = frozenset() if own is not None and own.reaches(content) else self.groups
        state.post(x, Outbox(groups, content, logged=not self.mirror_rules.log_after_move))

    def send_base(self, state: MirrorState, x: int) -> None:
        outbox, rank = state.outboxes[x], self.rank_of(state, x)
        state.post(x, outbox._replace(groups=frozenset(), base=()))
        if not self.write_own(state, x, lambda store: store.with_bases(outbox.groups, outbox.base)):
            return
        if not state.processes[x].fenced:
            state.change(rank, owed=state.mirrors[rank].owed - outbox.groups)
        if not self.mirror_rules.keep_published:
            self.write_own(state, x, lambda store: store.pruned(outbox.base))

    def log(self, state: MirrorState, x: int) -> None:
        self.queue_gradients(state, x)
        self.send_gradients(state, x)
        state.post(x, Outbox(logged=True))

    def queue_gradients(self, state: MirrorState, x: int) -> None:
        process = state.processes[x]
        assert process.content is not None and process.machine.generation is not None
        if self.rank_of(state, x) not in self.world.snapshots:
            gradients = (*process.content, process.machine.generation.number)
            state.post(x, state.outboxes[x]._replace(gradients=gradients))

    def send_gradients(self, state: MirrorState, x: int) -> None:
        gradients = state.outboxes[x].gradients
        state.post(x, state.outboxes[x]._replace(gradients=None))
        if gradients is not None:
            if not self.mirror_rules.keep_gradients:
                self.write_own(state, x, lambda store: store._replace(gradients=frozenset()))
            self.write_own(state, x, lambda store: store.with_gradients(gradients))

    def complete(self, state: MirrorState, x: int) -> None:
        if not self.mirror_rules.acknowledge:
            self.queue_gradients(state, x)
        super().complete(state, x)

    def pass_gate(self, state: MirrorState, x: int) -> None:
        self.prune(state, x)
        super().pass_gate(state, x)

    def prune(self, state: MirrorState, x: int) -> None:
        """Drop what the step that this barrier publishes does not need, including a predecessor's mirror."""
        floor = state.processes[x].content
        assert floor is not None
        own = self.own_store(state.mirrors[self.rank_of(state, x)].stores, x)
        if own is not None and own.reaches(floor):
            self.write(state, x, lambda stores: (own.pruned(floor),))

    # ---- faults ---------------------------------------------------------------------------------

    def miss(self, state: MirrorState, x: int) -> None:
        state.budget["missed"] -= 1
        state.post(x, Outbox(logged=True))
        if self.mirror_rules.report:
            state.change(self.rank_of(state, x), owed=self.groups)

    def lose(self, state: MirrorState, rank: int) -> None:
        state.budget["lost"] -= 1
        state.change(rank, stores=(), owed=self.groups)

    def blackout(self, state: MirrorState) -> None:
        state.budget["blackout"] -= 1
        for x in state.ledger[state.known].generation.members:
            process = state.process(x)
            process.alive, process.content, process.destroyed = False, None, False

    def tear(self, state: MirrorState, x: int) -> None:
        self.prune(state, x)
        self.take(state, x, BarrierPassed())
        process = state.process(x)
        process.content, process.gradients, process.stage = None, -1, ""
        self.take(state, x, UpdateTorn(reason="closed"))
        self.take(state, x, BlockEnded())

    # ---- reading --------------------------------------------------------------------------------

    def offers(self, mirror: Mirror) -> frozenset[Content]:
        """Return the states that a lookup lists."""
        if mirror.stores not in self._offers:
            gaps = not self.mirror_rules.no_gaps
            found = (one for store in mirror.stores for one in store.named() if gaps or store.reaches(one))
            self._offers[mirror.stores] = frozenset(found)
        return self._offers[mirror.stores]

    def look_up(self, state: MirrorState, rank: int, generation: Generation) -> tuple[Lineage, ...]:
        state.change(rank, fence=max(state.mirrors[rank].fence, generation.number))
        return tuple(map(lineage_of, sorted(self.offers(state.mirrors[rank]))))

    def connect(self, state: MirrorState, x: int, generation: Generation) -> None:
        machine, rules = state.process(x).machine, self.mirror_rules
        state.post(x, Outbox())
        if not generation.fresh and (machine.needs_mirror or (machine._current and rules.live_vote)):
            rank = self.rank_of(state, x)
            machine.mirrored = TO_LOOK_UP if rules.late_lookup else self.look_up(state, rank, generation)
        super().connect(state, x, generation)

    def vote(self, state: MirrorState, x: int, vote: Vote) -> None:
        generation = state.processes[x].machine.generation
        assert generation is not None
        votes = state.entry(generation.number).votes
        votes[x] = vote
        if len(votes) == len(generation.members):
            for y, cast in votes.items():
                if cast.mirrored == TO_LOOK_UP:
                    votes[y] = replace(cast, mirrored=self.look_up(state, cast.rank, generation))
        super().vote(state, x, votes[x])

    def replay(self, state: MirrorState, x: int, lineage: Lineage | None) -> str:
        assert lineage is not None
        mirror = state.mirrors[self.rank_of(state, x)]
        found = sorted(one for one in self.offers(mirror) if len(one) == lineage.step)
        if self._decide is compute_plan:  # a mutant may ignore the lineage
            found = [one for one in found if lineage_of(one) == lineage]
        if not found:
            self.fail(state, x)
            return "it is gone"
        process = state.process(x)
        intact = any(store.reaches(found[0]) for store in mirror.stores)
        process.content, process.shard, process.torn = found[0], process.machine.shard, not intact
        self.take(state, x, CopyCompleted())
        self.begin(state, x)
        return str(found[0])

    # ---- invariants -----------------------------------------------------------------------------

    def check_rollback(self, state: MirrorState, entry: Entry) -> None:
        super().check_rollback(state, entry)
        target = self.decide(tuple(entry.votes.values())).target
        if target is not None and target >= state.published:
            return
        if state.covered and entry.generation.number == state.known:
            state.bad = f"step {state.published} is lost although every rank was covered"
        state.went_back = True

    def violation(self, state: MirrorState) -> str:
        if found := super().violation(state):
            return found
        if state.covered:
            common = frozenset.intersection(*map(self.offers, state.mirrors))
            if all(len(content) < state.published for content in common):
                return f"every rank counts as covered, but the mirrors do not reach step {state.published}"
        return ""
