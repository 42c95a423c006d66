"""The worlds of transparent mode (quick and full), and mutants, which show that each rule is necessary."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from tests.model.suite import Mutant, Suite
from tests.model.transparent.model import TransparentModel
from tests.model.transparent.mutation import mutated
from tests.model.transparent.world import ONE_BUCKET, SHARDED, TWO_BUCKETS, Collective, Rules, World

DDP = World(shards="aa", segment=TWO_BUCKETS)
SMALL = World(shards="aa", segment=ONE_BUCKET)
LOCAL = World(shards="aa", segment=(), steps=2)  # without collectives, a rank can run far ahead
MESH = World(shards="abab", segment=SHARDED)
UNREPLICATED = World(shards="ab", segment=SHARDED[:2])

QUICK = {
    "transparent: a crash, two steps, every phase": replace(
        DDP, steps=2, epilogue=ONE_BUCKET, crash=1, fine=True
    ),
    "transparent: two crashes": replace(DDP, crash=2),
    "transparent: a crash and a spurious failure": replace(SMALL, crash=1, flaky=1),
    "transparent: three replicas, a crash": replace(DDP, shards="aaa", crash=1),
    "transparent: no collectives": replace(LOCAL, crash=1, flaky=1),
    "transparent: two by two, a crash": replace(MESH, crash=1),
    "transparent: a shard group, a spurious failure": replace(UNREPLICATED, flaky=1),
    "transparent: migration, a crash": replace(SMALL, steps=2, plan=1, crash=1),
    "transparent: migration without a replica, a crash": replace(UNREPLICATED, plan=1, crash=1),
    "transparent: forced migration, a crash": replace(SMALL, plan=1, timeout=1, crash=1),
}
FULL = {
    "transparent: three replicas, two crashes": replace(DDP, shards="aaa", crash=2),
    "transparent: a crash and a spurious failure, every phase": replace(DDP, crash=1, flaky=1, fine=True),
    "transparent: two by two, a spurious failure": replace(MESH, flaky=1),
    "transparent: two by two, migration": replace(MESH, steps=2, plan=1),
    "transparent: migration, a crash, every phase": replace(SMALL, steps=2, plan=1, crash=1, fine=True),
    "transparent: migration, two crashes": replace(SMALL, plan=1, crash=2),
}


def _without(world: World, expected: str, **rules: Any) -> Mutant:
    return Mutant(world, expected, {"rules": Rules(**rules)})


STUCK, NO_SNAPSHOT = "training does not resume", "finds no snapshot"
SCATTER = replace(SMALL, segment=(Collective("replica", equal=False),), crash=1)
MUTANTS = {
    "serve": _without(replace(SMALL, crash=1), "saw different results", serve=False),
    "repeat": _without(replace(SMALL, crash=1), STUCK, repeat=False),
    "scratch": _without(SCATTER, "had seen changed", scratch=False),
    "keep log": _without(replace(SMALL, crash=1), STUCK, keep_log=False),
    "roll is empty": _without(
        replace(SMALL, steps=2, flaky=1),
        STUCK,
        takeover=mutated("after_vote: own.course is Course.KEEP = True"),
    ),
    "restart": _without(
        replace(MESH, crash=1), STUCK, takeover=mutated("after_agreement: own.rank in plan.restart = False")
    ),
    "trim late": _without(replace(UNREPLICATED, flaky=1), "lost no worker", trim_late=False),
    "in order": _without(replace(UNREPLICATED, flaky=1), "lost no worker", in_order=False),
    "store again": _without(replace(SMALL, crash=1, flaky=1), NO_SNAPSHOT, store_again=False),
    "check lineage": _without(replace(SMALL, crash=1, flaky=1, fine=True), NO_SNAPSHOT, check_lineage=False),
    "check phase": _without(replace(SMALL, crash=1, fine=True), "no transition", check_phase=False),
    "own record": _without(replace(SMALL, crash=2), NO_SNAPSHOT, own_record=False),
    "record per step": _without(replace(LOCAL, crash=1, flaky=1), NO_SNAPSHOT, record_per_step=False),
    "three records": _without(replace(LOCAL, crash=1), NO_SNAPSHOT, records=2),
    "exit barrier": _without(replace(SMALL, crash=1), STUCK, exit_barrier=False),
    "release": _without(replace(SMALL, crash=1), STUCK, release=False),
    "hold source": _without(replace(SMALL, plan=1), "its target also runs", hold_source=False),
    "stale donor": _without(
        replace(SMALL, plan=1, timeout=1, crash=1),
        "saw different results",
        takeover=mutated("after_vote: own.is_stale = False"),
    ),
}
SUITE = Suite(TransparentModel, QUICK, FULL, MUTANTS)
