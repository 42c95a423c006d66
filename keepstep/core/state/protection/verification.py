"""What the census and the drills of a transparent job have found. The rules are in `core.job.protection.verification`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from keepstep.core.drill_budget import JOB_SHARE, DrillBudget
from keepstep.core.state.protection.rehearsal import RehearsalStage, describe_rehearsal
from keepstep.core.state.protection.segment_coverage import SegmentCoverage, UndrilledSegments

FIRST_RETRY_S = 5.0
KIND_TRAITS = 3  # further traits only tell which ranks need the same cache entries
# The results of a drill, as the ledger and `keepstep status` name them.
PASSED, STEPS_DIFFER, STATE_DIFFERS, CANNOT_RESTORE = (
    "passed",
    "steps_differ",
    "state_differs",
    "cannot_restore",
)
USES_SERVICE = "uses_service"
RESTORE_ONLY = "restore_only"
WARM_UP_ONLY = "warm_up_only"
BUDGET_WAIT = f"the next drill waits, so that drills take at most {JOB_SHARE:.1%} of the job's time"
# Every recovery's console line repeats this reason, so only the status adds what the drill found.
ORDINARY_KERNELS = "steps do not repeat bit for bit, and deterministic algorithms are off"


@dataclass(frozen=True, slots=True, kw_only=True)
class RunningDrill:
    """A drill that is running on the spare `worker`, and is given up at `until_s`."""

    number: int
    worker: int
    rank: int
    until_s: float
    caches_only: bool = False
    segment_kind: int | None = None


@dataclass(frozen=True, slots=True)
class PartialDrill:
    """The result of a drill that repeated no steps, and a sentence that says what it checked and why."""

    result: str
    detail: str


@dataclass(slots=True, kw_only=True)
class Verification:
    """The evidence that a snapshot holds everything that a rank's training depends on.

    Attributes:
        census_passed: The ranks whose latest census passed. A replacement inherits its rank's result.
        census_failed: Rank -> what its latest census found.
        addresses: Worker -> where it serves drills.
        traits: Rank -> the traits that it first reported.
        first_ranks: One rank of each kind, for the first drills. Empty until every rank has had a census.
        restored: The ranks that a drill has restored, and whose steps it has repeated.
        partial: The ranks that still need such a drill, with the best result that they have had instead.
        drills: How many have been started.
        unrestorable: Rank -> why its latest drill could not restore it.
        not_drilled: Rank -> the service that keeps it from being drilled, as a sentence.
        state_differs: What a drill found. It is final, because a later pass covers other steps.
        steps_differ: The same, if the restore was exact.
        floats_differ: The same, if kernels that are not deterministic could explain it. So could missing state.
        rehearsal_fault: The result of a rehearsal that has differed or failed, until another agrees.
        drill_skipped: Why the latest drill had no result.
        crashes: Rank -> how many of its drills have crashed since the last one with a result.
        next_drill_s: None if the time is yet to be chosen, as after a controller restart.
        cached: Node -> the ranks that have run there, as a worker or in a drill, and so have filled its caches.
        cache_attempts: (node, rank) -> how many drills have been started to fill those caches.
        next_cache_drill_s: The earliest time for another such drill.
        cache_drill: The next one's spare and rank. It is chosen again when `cache_drill_key` no longer matches.
        waits_for_budget: Only the budget holds back a drill that the job needs.
        notices: Limits that workers have reported, which change neither the protection nor the verification.
        changed_inputs: Worker -> the inputs of the setup that a replacement on its node would not get.
        announced_inputs: The differences that have been logged.
        has_newer_checkpoint: Warm-ups no longer load the checkpoint that the script has started from.
    """

    census_passed: set[int] = field(default_factory=set)
    census_failed: dict[int, str] = field(default_factory=dict)
    addresses: dict[int, str] = field(default_factory=dict)
    traits: dict[int, tuple[str, ...]] = field(default_factory=dict)
    first_ranks: tuple[int, ...] = ()
    restored: set[int] = field(default_factory=set)
    partial: dict[int, PartialDrill] = field(default_factory=dict)
    drills: int = 0
    drills_passed: int = 0
    unrestorable: dict[int, str] = field(default_factory=dict)
    not_drilled: dict[int, str] = field(default_factory=dict)
    state_differs: str = ""
    steps_differ: str = ""
    floats_differ: str = ""
    rehearsal_fault: str = ""
    drill_skipped: str = ""
    storage_failed_s: dict[int, float] = field(default_factory=dict)  # by rank, since when its drills have
    crashes: dict[int, int] = field(default_factory=dict)
    running: RunningDrill | None = None
    next_drill_s: float | None = None
    retry_s: float = FIRST_RETRY_S
    cached: dict[str, set[int]] = field(default_factory=dict)
    cache_attempts: dict[tuple[str, int], int] = field(default_factory=dict)
    next_cache_drill_s: float = 0.0
    cache_drill: tuple[int, int] | None = None
    cache_drill_key: object = None
    budget: DrillBudget = field(default_factory=DrillBudget)
    waits_for_budget: bool = False
    segments: SegmentCoverage = field(default_factory=SegmentCoverage)
    notices: list[str] = field(default_factory=list)
    changed_inputs: dict[int, str] = field(default_factory=dict)
    announced_inputs: set[str] = field(default_factory=set)
    has_newer_checkpoint: bool = False

    @property
    def has_differed(self) -> bool:
        """Whether a drill has found a difference, so that no later one can verify the job."""
        return bool(self.state_differs or self.steps_differ or self.floats_differ)

    def census(self, world_size: int) -> str:
        """Return "passed", "failed" or "pending"."""
        if self.census_failed:
            return "failed"
        return "passed" if len(self.census_passed) == world_size else "pending"

    def pending_ranks(self) -> list[int]:
        """Return the ranks whose first drill has had no result yet."""
        return [
            rank
            for rank in self.first_ranks
            if rank not in self.restored
            and rank not in self.unrestorable
            and rank not in self.not_drilled
            and rank not in self.partial
        ]

    def first_rank_like(self, rank: int) -> int:
        """Return the rank whose first drill stands for `rank`."""
        traits = self.traits.get(rank, ())
        for count in range(KIND_TRAITS, -1, -1):
            for first_rank in self.first_ranks:
                if self.traits.get(first_rank, ())[:count] == traits[:count]:
                    return first_rank
        return rank

    def segment_target(self) -> UndrilledSegments | None:
        """Return the long segments for the next drill, unless other results keep the job unverified anyway."""
        return self.segments.target() if self.segments.undrilled and self.drill_result() == PASSED else None

    def why_unrestorable(self) -> str | None:
        """Return why a drill has turned protection off, or None."""
        return self.unrestorable[min(self.unrestorable)] if self.unrestorable else None

    def _least_checked(self) -> PartialDrill:
        return min(self.partial.values(), key=lambda drill: drill.result == RESTORE_ONLY)

    def drill_result(self) -> str | None:
        """Return the worst result that still holds. A pass counts once each kind of rank has had one."""
        if self.unrestorable:
            return CANNOT_RESTORE
        if self.has_differed:
            return STATE_DIFFERS if self.state_differs else STEPS_DIFFER
        if self.not_drilled:
            return USES_SERVICE
        if self.partial:
            return self._least_checked().result
        return PASSED if self.drills_passed and not self.pending_ranks() else None

    def drill(self) -> str:
        """Return "passed", "failed", "skipped" or "pending"."""
        result = self.drill_result()
        if result in (USES_SERVICE, RESTORE_ONLY, WARM_UP_ONLY):
            return "skipped"
        return {PASSED: "passed", None: "pending"}.get(result, "failed")

    def why_unverified(self, world_size: int, *, drills_on: bool) -> str | None:
        """Return why a recovery would be unverified, or None."""
        if self.changed_inputs:  # first, because it may be the cause of the others
            return next(iter(self.changed_inputs.values()))
        if why := self.why_unrestorable() or self.state_differs or self.rehearsal_fault:
            return why
        if self.census_failed:
            rank = min(self.census_failed)
            return f"the census of rank {rank} failed: {self.census_failed[rank]}"
        if self.steps_differ:
            return self.steps_differ
        if self.floats_differ:
            return ORDINARY_KERNELS
        if self.not_drilled:
            return self.not_drilled[min(self.not_drilled)]
        if self.partial:
            return self._least_checked().detail
        if self.census(world_size) == "pending":
            return "no census has passed on every rank yet"
        if self.drill_result() == PASSED:
            return self.segments.why_unverified(BUDGET_WAIT if self.waits_for_budget else None)
        if not drills_on:
            return "drills are turned off (--drill-interval 0)"
        pending = self.pending_ranks() if self.drills_passed else []
        scope = f" for rank{'s' * (len(pending) > 1)} {', '.join(map(str, pending))}" if pending else ""
        why = "; ".join(filter(None, [self.drill_skipped, BUDGET_WAIT if self.waits_for_budget else None]))
        return f"no drill has passed yet{scope} ({why or 'a drill runs on an idle spare'})"

    def body(self, world_size: int, *, drills_on: bool) -> dict[str, Any]:
        """Return the JSON form that `keepstep status` shows."""
        reason = self.why_unverified(world_size, drills_on=drills_on)
        if reason == ORDINARY_KERNELS:
            reason = f"{reason}: {self.floats_differ}"
        return {
            "verified": not reason,
            "reason": reason or "",
            "census": self.census(world_size),
            "drill": self.drill(),
            "drill_result": self.drill_result(),
            "drill_pending_ranks": self.pending_ranks(),
            "drills_passed": self.drills_passed,
        }

    def after_restart(self) -> Verification:
        """Return what still holds once all ranks have started again. They run the same script."""
        return Verification(
            drills=self.drills,
            budget=self.budget,
            cached=self.cached,
            notices=self.notices,
            unrestorable=self.unrestorable,
            state_differs=self.state_differs,
            steps_differ=self.steps_differ,
            floats_differ=self.floats_differ,
            rehearsal_fault=self.rehearsal_fault,
        )

    def record_rehearsal(self, body: Mapping[str, Any]) -> None:
        """Apply `Rehearsal.body`. Agreement in one step's samples verifies nothing."""
        if body["stage"] in (RehearsalStage.DIFFERED, RehearsalStage.FAILED):
            self.rehearsal_fault = describe_rehearsal(body)
        elif body["stage"] == RehearsalStage.AGREED:
            self.rehearsal_fault = ""

    def record_drill(self, rank: int, result: str, detail: str, *, only_floats: bool = False) -> None:
        """Apply the result of a drill. `only_floats` qualifies STEPS_DIFFER."""
        self.crashes.pop(rank, None)
        if result in (RESTORE_ONLY, WARM_UP_ONLY):
            self._record_partial(rank, PartialDrill(result, detail))
            return
        self.partial.pop(rank, None)
        if result == USES_SERVICE:
            self.not_drilled[rank] = detail
            return
        if result == CANNOT_RESTORE:
            self.unrestorable[rank] = detail
            return
        self.unrestorable.pop(rank, None)
        self.restored.add(rank)
        if result == PASSED:
            self.drills_passed += 1
        elif only_floats:
            self.floats_differ = self.floats_differ or detail
        elif result == STEPS_DIFFER:
            self.steps_differ = self.steps_differ or detail
        else:
            self.state_differs = self.state_differs or detail

    def _record_partial(self, rank: int, drill: PartialDrill) -> None:
        """Such a drill found no fault, so it leaves an earlier pass of the rank or of its kind in force."""
        if drill.result == RESTORE_ONLY and (rank in self.unrestorable or rank in self.partial):
            self.unrestorable.pop(rank, None)
            self.partial[rank] = drill
        elif rank in self.pending_ranks():
            self.partial[rank] = drill

    def restore(self, body: Any, world_size: int) -> None:
        """Apply a ledger note about a census or a drill."""
        match body["check"], body["outcome"]:
            case "census", "passed":
                self.census_passed, self.census_failed = set(range(world_size)), {}
            case "census", "failed":
                self.census_passed.discard(int(body["rank"]))
                self.census_failed[int(body["rank"])] = str(body["detail"])
            case "source", _:
                self.addresses[int(body["worker"])] = str(body["address"])
                self.traits[int(body["rank"])] = tuple(map(str, body["traits"]))
            case "notice", _:
                self.notices.append(str(body["detail"]))
            case "stall", _:
                self.budget.charge(int(body["worker"]), float(body["total_s"]))
                self.budget.earlier_age_s = float(body["age_s"])
            case "kinds", _:
                self.first_ranks = tuple(map(int, body["ranks"]))
            case "long_segments", _:
                undrilled = [UndrilledSegments(**fields) for fields in body["undrilled"]]
                self.segments.undrilled = {self.first_rank_like(found.rank): found for found in undrilled}
            case "first_segment", "pending":
                self.segments.first_segments_s = {int(body["rank"]): float(body["duration_s"])}
            case "first_segment", _:
                self.segments.first_segments_s = {}
            case "drill", outcome:
                result = body.get("result", PASSED if outcome == "passed" else STATE_DIFFERS)
                detail = str(body.get("detail", ""))
                only_floats = bool(body.get("only_floats"))
                self.record_drill(int(body["rank"]), str(result), detail, only_floats=only_floats)
                self.segments.record_pass(
                    self.first_rank_like(int(body["rank"])), body.get("segment_kinds", ())
                )
        if "node" in body:
            self.cached.setdefault(str(body["node"]), set()).add(int(body["rank"]))
        self.drills = max(self.drills, int(body.get("drill", 0)))
