"""The worlds with mirrors (quick and full), and mutants, which show that each rule is necessary."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from keepstep.core.types import RecoveryPlan, Vote
from keepstep.core.worker import nccl_abort
from keepstep.core.worker.events import UpdateTorn
from keepstep.core.worker.machine import WorkerMachine
from keepstep.core.worker.recovery_plan import compute_plan
from tests.model.mirrors.blocked import BlockedModel, BlockedRules, BlockedWorld
from tests.model.mirrors.direct import DirectModel, DirectRules, DirectWorld
from tests.model.mirrors.model import MirrorModel, MirrorRules, MirrorWorld
from tests.model.mirrors.one_queue import OneQueueModel, OneQueueRules, OneQueueWorld
from tests.model.mirrors.parking import ParkingModel, ParkingRules, ParkingWorld
from tests.model.mirrors.shared import SharedModel, SharedRules, SharedWorld
from tests.model.mirrors.transparent import TransparentMirrorModel, TransparentMirrorRules
from tests.model.suite import Mutant, Suite
from tests.model.transparent.mutation import mutated
from tests.model.transparent.world import World as TransparentWorld
from tests.model.transparent.worlds import SMALL, UNREPLICATED

ONE = MirrorWorld(shards="a", spares=1, steps=3, crash=1)
TWO = MirrorWorld(shards="ab", spares=1, steps=2, crash=1)
BLACKOUT = MirrorWorld(shards="ab", spares=2, steps=2, blackout=1)
MISSED = replace(ONE, steps=4, missed=1)
RELOCATED = replace(ONE, spares=2, crash=2, relocate=True)
SNAPSHOTS = replace(TWO, snapshots=(0,))
RETRIED = replace(TWO, steps=1, flaky=1, missed=1)
ZOMBIE = replace(TWO, crash=0, zombie=1)
MIGRATED = replace(ONE, spares=2, steps=2, plan=1, relocate=True)
THREE_GROUPS = replace(ONE, groups=3, relocate=True)
REASSIGNED = replace(ONE, steps=2, relocate=True, reassigned=2)
MOVED_ZOMBIE = replace(ZOMBIE, relocate=True)
SHARD_GROUP = replace(UNREPLICATED, crash=1)
BOTH = replace(SHARD_GROUP, crash=2)
ALONE = TransparentWorld(shards="a", segment=(), steps=2, crash=1, flaky=1, fine=True)
NODE_LOSS = ParkingWorld(shards="ab", segment=UNREPLICATED.segment, steps=2)
PARKED_CRASH = replace(NODE_LOSS, steps=1, crash=1)
DIRECT = DirectWorld(shards="aa", segment=SMALL.segment, steps=2, crash=1)
DIRECT_SHARDS = DirectWorld(shards="ab", segment=UNREPLICATED.segment, crash=1, mirrored=True)
THREE_REPLICAS = replace(DIRECT, shards="aaa", steps=1, epilogue=SMALL.segment)
THREE_SHARDS = replace(DIRECT_SHARDS, shards="abc", segment=UNREPLICATED.segment[:1], crash=0, nodes=1)
SHARED_TENSORS = replace(DIRECT_SHARDS, shares_tensors=True)
# The target has committed a step without its donor, which then gets the rank back.
OUTDATED_DONOR = replace(
    DIRECT,
    steps=1,
    mirrored=True,
    plan=1,
    timeout=1,
    crash=2,
    opening=(
        "w0 launches",
        "PLAN",
        "TIMEOUT",
        *(f"w{x} {move}" for move in ("is interrupted", "learns") for x in range(3)),
        "w2 restores with the tensors of w0",
        *(f"w{x} {move}" for move in ("launches", "completes", "reaches", "passes") for x in (1, 2)),
        "CRASH w1",
        "CRASH w2",
    ),
)
BLOCKED_SHARD = BlockedWorld(shards="ab", segment=UNREPLICATED.segment, crash=1, mirrored=True)
BUSY_LAST_COPY = BlockedWorld(shards="aa", segment=SMALL.segment, crash=1, blocks_end=True)
ONE_QUEUE = OneQueueWorld(shards="aa", segment=SMALL.segment, steps=1, crash=0, flaky=1)
SHARED_MIRROR = SharedWorld(shards="aa", segment=SMALL.segment, steps=1, crash=2)

AnyWorld = MirrorWorld | TransparentWorld
QUICK: dict[str, AnyWorld] = {
    "mirrors: a crash": TWO,
    "mirrors: all ranks crash": BLACKOUT,
    "mirrors: a missed acknowledgement, a crash": MISSED,
    "mirrors: a lost mirror, a crash": replace(ONE, steps=4, lost=1),
    "mirrors: a crash during or after a rebuild": replace(TWO, spares=2, steps=1, crash=2),
    "mirrors: two crashes, new mirror nodes": RELOCATED,
    "mirrors: full snapshots, a crash": SNAPSHOTS,
    "mirrors: three groups, a new mirror node": THREE_GROUPS,
    "mirrors: a move and its return, a crash": REASSIGNED,
    "mirrors: a zombie": ZOMBIE,
    "mirrors: migration, a crash": MIGRATED,
    "transparent mirrors: a crash, every phase": replace(SHARD_GROUP, steps=2, fine=True),
    "transparent mirrors: two crashes": BOTH,
    "transparent mirrors: one rank, a retried step, a crash": ALONE,
    "transparent mirrors: one rank, migration, a crash": replace(ALONE, flaky=0, plan=1),
    "parking: a lost node": NODE_LOSS,
    "parking: three replicas that can replay": ParkingWorld(shards="aaa", segment=()),
    "direct: replicas, a crash": DIRECT,
    "direct: replicas, a spurious failure": replace(DIRECT, crash=0, flaky=1),
    "direct: replicas, a crash in the first steps": replace(DIRECT, is_young=True),
    "direct: mirrored shards, a crash": DIRECT_SHARDS,
    "direct: replicas, migration, a crash": replace(DIRECT, plan=1),
    "direct: replicas, forced migration": replace(DIRECT, steps=1, crash=0, plan=1, timeout=1),
    "direct: shards, forced migration": replace(
        THREE_SHARDS, shards="ab", mirrored=False, nodes=0, plan=1, timeout=1
    ),
    "direct: an outdated donor survives alone": OUTDATED_DONOR,
    "direct: three mirrored replicas, a lost node": replace(
        DIRECT_SHARDS, shards="aaa", segment=SMALL.segment, crash=0, nodes=1
    ),
    "direct: three replicas, a crash around the barrier": THREE_REPLICAS,
    "direct: three mirrored shards, a lost node": THREE_SHARDS,
    "direct: shared tensors, a crash": SHARED_TENSORS,
    "direct: unusable logs, a crash": replace(DIRECT, steps=1, has_unusable_logs=True),
    "shared mirror: two crashes": SHARED_MIRROR,
    "shared mirror: the owner's node is lost": replace(SHARED_MIRROR, steps=2, crash=0, nodes=1),
    "one queue: a spurious failure": ONE_QUEUE,
    "one queue: a crash": replace(ONE_QUEUE, crash=1, flaky=0),
    "one queue: no checksums, a crash": replace(ONE_QUEUE, crash=1, flaky=0, damages=1, has_checksums=False),
    "one queue: forced migration, damage": replace(ONE_QUEUE, flaky=0, plan=1, timeout=1, damages=1),
    "blocked: mirrored shards, a crash": BLOCKED_SHARD,
    "blocked: the last copy, for a while": BUSY_LAST_COPY,
    "blocked: the last copy, for good": replace(BUSY_LAST_COPY, blocks_end=False),
}
FULL: dict[str, AnyWorld] = {
    "blocked: mirrored shards, a stuck collective": replace(
        BLOCKED_SHARD, steps=2, crash=0, flaky=1, blocks=2
    ),
    "one queue: three replicas, a crash": replace(ONE_QUEUE, shards="aaa", crash=1, flaky=0),
    "blocked: three replicas, a crash": replace(BUSY_LAST_COPY, shards="aaa", blocks=2),
    "direct: replicas, a crash, every phase": replace(DIRECT, fine=True),
    "direct: replicas, two crashes": replace(DIRECT, steps=1, crash=2),
    "direct: three replicas, a crash": replace(DIRECT, shards="aaa", steps=1),
    "direct: replicas, forced migration, a crash": replace(DIRECT, steps=1, plan=1, timeout=1),
    "direct: mirrored shards, a lost node": replace(DIRECT_SHARDS, steps=2, crash=0, nodes=1),
    "shared mirror: three replicas, a crash": replace(SHARED_MIRROR, shards="aaa", crash=1),
    "shared mirror: two crashes, two steps": replace(SHARED_MIRROR, steps=2),
    "shared mirror: migration, a crash": replace(SHARED_MIRROR, crash=1, plan=1),
    "parking: a lost node and a crash": PARKED_CRASH,
    "parking: a lost node and a spurious failure": replace(NODE_LOSS, steps=1, flaky=1, fine=True),
    "parking: a lost node, migration": replace(NODE_LOSS, steps=1, plan=1),
    "mirrors: a retried step, a missed acknowledgement, a crash": RETRIED,
    "mirrors: a zombie, new mirror nodes": MOVED_ZOMBIE,
    "transparent mirrors: two crashes, two steps": replace(BOTH, steps=2),
    "transparent mirrors: a crash and a spurious failure": replace(SHARD_GROUP, flaky=1, fine=True),
    "transparent mirrors: migration, a crash": replace(SHARD_GROUP, plan=1),
    "mirrors: two crashes, two steps, new mirror nodes": replace(TWO, spares=2, crash=2, relocate=True),
    "mirrors: a lost mirror and a missed acknowledgement": replace(MISSED, lost=1),
    "mirrors: all ranks crash, and one more": replace(BLACKOUT, spares=3, crash=1, relocate=True),
    "mirrors: full snapshots, two crashes": replace(SNAPSHOTS, spares=2, crash=2, relocate=True),
    "mirrors: full snapshots, a move, a crash": replace(SNAPSHOTS, relocate=True, reassigned=1),
    "mirrors: a zombie and a crash": replace(RELOCATED, steps=2, crash=1, zombie=1),
    "mirrors: migration of a shard, a crash": replace(TWO, spares=2, steps=1, plan=1, relocate=True),
    "mirrors: replicas, two crashes": replace(TWO, shards="aa", spares=2, steps=1, crash=2),
    "mirrors: controller crash, every phase": replace(TWO, steps=1, controller=1, fine=True),
}


_KINDS = {
    MirrorWorld: (MirrorModel, MirrorRules),
    TransparentWorld: (TransparentMirrorModel, TransparentMirrorRules),
    ParkingWorld: (ParkingModel, ParkingRules),
    DirectWorld: (DirectModel, DirectRules),
    SharedWorld: (SharedModel, SharedRules),
    OneQueueWorld: (OneQueueModel, OneQueueRules),
    BlockedWorld: (BlockedModel, BlockedRules),
}


def model_of(world: AnyWorld, **options: Any) -> MirrorModel | TransparentMirrorModel:
    model, _ = _KINDS[type(world)]
    return model(world, **options)


def rules_of(world: AnyWorld, **rules: Any) -> Any:
    _, kind = _KINDS[type(world)]
    return kind(**rules)


class WithoutStaleLookup(WorkerMachine):
    """Looks its mirror up only if it has no state at all."""

    @property
    def needs_mirror(self) -> bool:
        return super().needs_mirror and not self.has_state


class WithoutTear(WorkerMachine):
    """Commits an update although a collective failed inside it."""

    def step(self, event: Any) -> Any:
        return [] if isinstance(event, UpdateTorn) else super().step(event)


def without_mirror_steps(votes: Sequence[Vote]) -> RecoveryPlan:
    """Consider only the steps that a live worker holds."""
    live = {vote.step for vote in votes}
    return compute_plan([replace(v, mirrored=tuple(m for m in v.mirrored if m.step in live)) for v in votes])


def without_mirror_tag(votes: Sequence[Vote]) -> RecoveryPlan:
    """Accept a mirror that reaches the right step, regardless of its lineage."""
    live = {vote.step: vote.lineage for vote in votes if vote.lineage is not None}
    return compute_plan([replace(v, mirrored=tuple(live.get(m.step, m) for m in v.mirrored)) for v in votes])


def _without(world: Any, expected: str, **rules: Any) -> Mutant:
    return Mutant(world=world, expected=expected, options={"mirror_rules": rules_of(world, **rules)})


UNREACHABLE, LOST = "the mirrors do not reach", "is lost although every rank was covered"
NO_STASH = mutated("after_agreement: own.receives = True")  # as if the rank had no state to keep
MUTANTS = {
    "acknowledge": _without(TWO, UNREACHABLE, acknowledge=False),
    "report": _without(MISSED, UNREACHABLE, report=False),
    "atomic base": _without(TWO, UNREACHABLE, atomic_base=False),
    "keep published": _without(SNAPSHOTS, UNREACHABLE, keep_published=False),
    "keep gradients": _without(TWO, UNREACHABLE, keep_gradients=False),
    "no gaps": _without(MISSED, "holds only in part", no_gaps=False),
    "keep old mirror": _without(RELOCATED, UNREACHABLE, keep_old=False),
    "whole first": _without(THREE_GROUPS, UNREACHABLE, whole_first=False),
    "log after move": _without(replace(REASSIGNED, shards="ab", crash=0), UNREACHABLE, log_after_move=False),
    "late lookup": _without(ZOMBIE, UNREACHABLE, late_lookup=False),
    "fence mirror": replace(_without(MOVED_ZOMBIE, UNREACHABLE, fence=False), slow=True),
    "live vote": _without(SNAPSHOTS, LOST, live_vote=False),
    "stale lookup": Mutant(world=MIGRATED, expected=LOST, options={"machine": WithoutStaleLookup}),
    "torn update": Mutant(world=SNAPSHOTS, expected="holds only in part", options={"machine": WithoutTear}),
    "mirror steps": Mutant(world=BLACKOUT, expected=LOST, options={"decide": without_mirror_steps}),
    "mirror tag": Mutant(
        world=RETRIED, expected="but holds", options={"decide": without_mirror_tag}, slow=True
    ),
    "check record": _without(SHARD_GROUP, "finds no snapshot", check_record=False),
    "log again": _without(ALONE, "is lost although", log_again=False),
    "keep before": _without(ALONE, "is lost although", keep_before=False),
    "park": _without(NODE_LOSS, "is lost although", takeover=NO_STASH),
    "report direct": _without(DIRECT, "output of an aborted collective", report_direct=False),
    "abort late": _without(DIRECT, "output of an aborted collective", abort_late=False),
    "one queue: abort early": _without(ONE_QUEUE, "training does not resume", abort_early=False),
    "one queue: await consents": _without(
        ONE_QUEUE,
        "output of an aborted collective",
        nccl_abort=mutated("have_all_consented: consents >= len(survivors) = True", nccl_abort),
    ),
    "stash last copy": _without(DIRECT, "is lost although", takeover=NO_STASH),
    "stay in barrier": _without(
        NODE_LOSS, "is lost although", takeover=mutated("before_vote: job_has_mirrors = False")
    ),
    "stash before the vote": _without(
        DIRECT, "is lost although", takeover=mutated("after_early_stash: is_stored = True")
    ),
    "share captured": _without(SHARED_TENSORS, "no peer holds", share_captured=False),
    "read replica": _without(DIRECT, "is lost although", read_replica=False),
    "read owner": _without(SHARED_MIRROR, "is lost although", read_owner=False),
    "check record of a replica": _without(SHARED_MIRROR, "finds no snapshot", check_record=False),
    "end blocked": _without(BLOCKED_SHARD, "training does not resume", end_blocked=False),
    "spare last copy": _without(BUSY_LAST_COPY, "is lost although", spare_last_copy=False),
    "index last": replace(_without(PARKED_CRASH, "incomplete parked tensors", index_last=False), slow=True),
    "keep parked": replace(_without(PARKED_CRASH, "is lost although", keep_parked=False), slow=True),
}
SUITE = Suite(model_of, QUICK, FULL, MUTANTS)
