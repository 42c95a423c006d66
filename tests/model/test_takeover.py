"""Breaking any condition of `core/worker/takeover.py` must violate an invariant of the transparent models."""

from __future__ import annotations

from types import ModuleType

import pytest

from tests.model.explore import Model, explore
from tests.model.mirrors import worlds as mirrors
from tests.model.transparent import worlds as transparent
from tests.model.transparent.mutation import edited, mutant_names, mutated
from tests.model.transparent.world import Rules

# These are quick worlds, so `test_model.py` shows that the original satisfies all invariants in them.
CRASH = "direct: replicas, a crash"
MIRRORED = "direct: mirrored shards, a crash"
NODE = "parking: a lost node"
THREE_SHARDS = "direct: three mirrored shards, a lost node"
THREE_REPLICAS = "direct: three replicas, a crash around the barrier"
SPURIOUS = "direct: replicas, a spurious failure"
MIGRATION = "direct: replicas, migration, a crash"
FORCED = "direct: replicas, forced migration"
STALE_SOURCE = "transparent: forced migration, a crash"
OLD_SOURCE = "transparent mirrors: one rank, migration, a crash"
LOGGED = "transparent: three replicas, a crash"

LOST = "is lost although"
STUCK = "training does not resume"
WAITS = "has had to wait for the warm-up"
NEEDLESS_RESTART = "although the vote would not restart it"
NO_WARM_UP = "although no rank warms up"
NEEDLESS_STASH = "stashes although a replica stays"
HAS_TRAINED = "gets state although it has trained"
ABORTED = "output of an aborted collective"
DIVERGES = "saw different results"

# The world in which each mutant fails, and its violation.
FAILURES = {
    "replaced_ranks: generation.donors = False": ("direct: shards, forced migration", LOST),
    "replaced_ranks: generation.donors = True": (CRASH, WAITS),
    "replaced_ranks: needs_mirror = False": (
        "direct: an outdated donor survives alone",
        "with outdated state",
    ),
    "replaced_ranks: needs_mirror = True": (CRASH, WAITS),
    "replaced_ranks: generation.ranks[rank] not in settled.donors = False": (CRASH, WAITS),
    "replaced_ranks: generation.ranks[rank] not in settled.donors = True": (MIGRATION, NO_WARM_UP),
    "wants_early_restart: must_restart = False": (CRASH, WAITS),
    "wants_early_restart: must_restart = True": (CRASH, NEEDLESS_RESTART),
    "wants_early_restart: snapshot_has_sets() = False": (CRASH, WAITS),
    "wants_early_restart: snapshot_has_sets() = True": ("direct: replicas, a crash in the first steps", LOST),
    "before_vote: any((report.wants_restart for report in reports)) = False": (CRASH, WAITS),
    "before_vote: any((report.wants_restart for report in reports)) = True": (
        "parking: three replicas that can replay",
        "although no rank restarts",
    ),
    "before_vote: len(lineages) > 1 = False": (THREE_SHARDS, LOST),
    "before_vote: len(lineages) > 1 = True": (CRASH, WAITS),
    "before_vote: own.next_lineage in lineages = False": (THREE_REPLICAS, WAITS),
    "before_vote: own.next_lineage in lineages = True": (THREE_SHARDS, "is not committed"),
    "before_vote: own.wants_restart = False": (CRASH, WAITS),
    "before_vote: own.wants_restart = True": (THREE_SHARDS, NEEDLESS_RESTART),
    "before_vote: job_has_mirrors = False": (NODE, LOST),
    "before_vote: job_has_mirrors = True": (CRASH, WAITS),
    "before_vote: _may_have_passed_barrier(reports) = False": (NODE, LOST),
    "before_vote: _may_have_passed_barrier(reports) = True": (MIRRORED, WAITS),
    "before_vote: mirror_has_gradients() = False": (MIRRORED, WAITS),
    "before_vote: mirror_has_gradients() = True": (NODE, LOST),
    "before_vote: replica_stays = True": (CRASH, WAITS),
    "_may_have_passed_barrier: all((report.next_lineage is not None and (not report.saw_lost_rank_behind) for report in reports)) = False": (
        NODE,
        LOST,
    ),
    "_may_have_passed_barrier: all((report.next_lineage is not None and (not report.saw_lost_rank_behind) for report in reports)) = True": (
        MIRRORED,
        WAITS,
    ),
    "_may_have_passed_barrier: report.next_lineage is not None = False": (NODE, LOST),
    "_may_have_passed_barrier: report.next_lineage is not None = True": (MIRRORED, WAITS),
    "_may_have_passed_barrier: report.saw_lost_rank_behind = False": (NODE, WAITS),
    "_may_have_passed_barrier: report.saw_lost_rank_behind = True": (NODE, LOST),
    "after_early_stash: is_stored = False": (CRASH, WAITS),
    "after_early_stash: is_stored = True": (CRASH, LOST),
    "after_vote: own.receives = False": (OLD_SOURCE, HAS_TRAINED),
    "after_vote: own.receives = True": (CRASH, WAITS),
    "after_vote: own.is_replacement = False": (LOGGED, "is restarted before it has any state"),
    "after_vote: own.is_replacement = True": (OLD_SOURCE, HAS_TRAINED),
    "after_vote: own.is_stale = False": (STALE_SOURCE, DIVERGES),
    "after_vote: own.is_stale = True": (LOGGED, "lost no worker"),
    "after_vote: own.course is Course.KEEP = False": (CRASH, ABORTED),
    "after_vote: own.course is Course.KEEP = True": ("transparent: migration, a crash", STUCK),
    "after_agreement: own.rank in plan.restart = False": (CRASH, STUCK),
    "after_agreement: own.rank in plan.restart = True": (CRASH, WAITS),
    "after_agreement: own.receives = False": ("direct: unusable logs, a crash", "although it has no state"),
    "after_agreement: own.receives = True": (CRASH, LOST),
    "after_agreement: plan.restart = False": (CRASH, ABORTED),
    "after_agreement: plan.restart = True": (CRASH, STUCK),
    "after_agreement: own.receives #2 = False": (CRASH, STUCK),
    "after_agreement: own.receives #2 = True": (CRASH, HAS_TRAINED),
    "after_agreement: own.course is Course.REBUILD = False": (CRASH, STUCK),
    "after_agreement: own.course is Course.REBUILD = True": (LOGGED, STUCK),
    "must_stash: is_mirrored = False": (
        "direct: three mirrored replicas, a lost node",
        "only its mirror had",
    ),
    "must_stash: is_mirrored = True": (SPURIOUS, NEEDLESS_STASH),
    "must_stash: action.replica_stays = False": (SPURIOUS, NEEDLESS_STASH),
    "must_stash: action.replica_stays = True": (SPURIOUS, LOST),
    "_keep_state: worker in generation.ranks = False": (SPURIOUS, NEEDLESS_STASH),
    "_keep_state: worker in generation.ranks = True": (FORCED, "leaves its shard to a donor"),
    "_keep_state: rank not in restart = False": (SPURIOUS, NEEDLESS_STASH),
    "_keep_state: rank not in restart = True": (CRASH, LOST),
    "receives: self.course in (Course.RECEIVE, Course.REBUILD) = False": (CRASH, STUCK),
    "receives: self.course in (Course.RECEIVE, Course.REBUILD) = True": (CRASH, WAITS),
}
# Mistakes that no constant condition expresses: the original text, its replacement, the world and the violation.
EDITS = [
    ("return AwaitRestarts()", "return Replay(get_state=None)", SPURIOUS, ABORTED),
    ("all(report.next_lineage", "any(report.next_lineage", THREE_SHARDS, WAITS),
    ("REPORT_ROUNDS = 2", "REPORT_ROUNDS = 1", THREE_REPLICAS, WAITS),
    ("_keep_state(own, plan.restart)", "_keep_state(own, {own.rank})", SPURIOUS, LOST),
]
# Unit tests cover these instead.
NOT_MODELED = (
    "state_to_serve: ",  # the models have no transfers of shared tensors
    "after_assignment: ",  # their controller gives each vacant rank a new worker
)


def broken_model(world: str, takeover: ModuleType) -> Model:
    if world in transparent.QUICK:
        return transparent.SUITE.model(transparent.QUICK[world], Rules(takeover=takeover))
    rules = mirrors.rules_of(mirrors.QUICK[world], takeover=takeover)
    return mirrors.SUITE.model(mirrors.QUICK[world], mirror_rules=rules)


def test_every_condition_in_the_source_is_listed_once() -> None:
    in_source = [name for name in mutant_names() if not name.startswith(NOT_MODELED)]
    assert sorted(FAILURES) == sorted(in_source), "name a world in which each new mutant fails"


@pytest.mark.extended
@pytest.mark.parametrize("mutant", FAILURES)
def test_broken_condition_violates_an_invariant(mutant: str) -> None:
    world, expected = FAILURES[mutant]
    found = explore(broken_model(world, mutated(mutant)), limit=50_000)
    assert expected in found.violation, f"{world}: {found}"


@pytest.mark.extended
@pytest.mark.parametrize(("old", "new", "world", "expected"), EDITS, ids=[new for _, new, _, _ in EDITS])
def test_edited_rule_violates_an_invariant(old: str, new: str, world: str, expected: str) -> None:
    found = explore(broken_model(world, edited(old, new)), limit=50_000)
    assert expected in found.violation, f"{world}: {found}"
