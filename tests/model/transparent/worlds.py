"""The worlds of transparent mode (quick and full), and mutants, which show that each rule is necessary."""

from __future__ import annotations

from dataclasses import dataclass, replace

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


@dataclass(frozen=True)
class Mutant:
    """A disabled rule, a small world that needs it, and the expected violation."""

    rules: Rules
    world: World
    expected: str


STUCK, NO_SNAPSHOT = "training does not resume", "finds no snapshot"
SCATTER = replace(SMALL, segment=(Collective("replica", equal=False),), crash=1)
MUTANTS = {
    "serve": Mutant(Rules(serve=False), replace(SMALL, crash=1), "saw different results"),
    "repeat": Mutant(Rules(repeat=False), replace(SMALL, crash=1), STUCK),
    "scratch": Mutant(Rules(scratch=False), SCATTER, "had seen changed"),
    "keep log": Mutant(Rules(keep_log=False), replace(SMALL, crash=1), STUCK),
    "roll is empty": Mutant(Rules(roll_is_empty=False), replace(SMALL, steps=2, flaky=1), STUCK),
    "restart": Mutant(Rules(restart=False), replace(MESH, crash=1), STUCK),
    "trim late": Mutant(Rules(trim_late=False), replace(UNREPLICATED, flaky=1), "lost no worker"),
    "in order": Mutant(Rules(in_order=False), replace(UNREPLICATED, flaky=1), "lost no worker"),
    "store again": Mutant(Rules(store_again=False), replace(SMALL, crash=1, flaky=1), NO_SNAPSHOT),
    "check lineage": Mutant(
        Rules(check_lineage=False), replace(SMALL, crash=1, flaky=1, fine=True), NO_SNAPSHOT
    ),
    "check phase": Mutant(Rules(check_phase=False), replace(SMALL, crash=1, fine=True), "no transition"),
    "own record": Mutant(Rules(own_record=False), replace(SMALL, crash=2), NO_SNAPSHOT),
    "record per step": Mutant(Rules(record_per_step=False), replace(LOCAL, crash=1, flaky=1), NO_SNAPSHOT),
    "three records": Mutant(Rules(records=2), replace(LOCAL, crash=1), NO_SNAPSHOT),
    "exit barrier": Mutant(Rules(exit_barrier=False), replace(SMALL, crash=1), STUCK),
    "release": Mutant(Rules(release=False), replace(SMALL, crash=1), STUCK),
    "hold source": Mutant(Rules(hold_source=False), replace(SMALL, plan=1), "its target also runs"),
    "stale donor": Mutant(
        Rules(stale_donor=False), replace(SMALL, plan=1, timeout=1, crash=1), "saw different results"
    ),
}
