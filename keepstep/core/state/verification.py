"""What the census and the drills of a transparent job have found. The rules are in `core.recovery.verification`."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

FIRST_RETRY_S = 5.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Drill:
    """A drill that is running on the spare `worker`, and is given up at `until_s`."""

    number: int
    worker: int
    rank: int
    until_s: float


@dataclass(slots=True, kw_only=True)
class Verification:
    """The evidence that a snapshot holds everything that a rank's training depends on.

    Attributes:
        census_passed: The ranks whose latest census passed. A replacement inherits its rank's result.
        census_failed: Rank -> what its latest census found.
        addresses: Worker -> where it serves drills.
        drills: How many have been started.
        drill_failed: What a drill found. One failure is final, because a later pass covers another step.
        drill_skipped: Why the latest drill had no result.
        next_drill_s: None if the time is yet to be chosen, as after a controller restart.
    """

    census_passed: set[int] = field(default_factory=set)
    census_failed: dict[int, str] = field(default_factory=dict)
    addresses: dict[int, str] = field(default_factory=dict)
    drills: int = 0
    drills_passed: int = 0
    drill_failed: str = ""
    drill_skipped: str = ""
    running: Drill | None = None
    next_drill_s: float | None = None
    retry_s: float = FIRST_RETRY_S

    def census(self, world_size: int) -> str:
        """Return "passed", "failed" or "pending"."""
        if self.census_failed:
            return "failed"
        return "passed" if len(self.census_passed) == world_size else "pending"

    def drill(self) -> str:
        """Return "passed", "failed" or "pending"."""
        if self.drill_failed:
            return "failed"
        return "passed" if self.drills_passed else "pending"

    def doubt(self, world_size: int, *, drills_on: bool) -> str:
        """Return why a recovery would be unverified, or an empty string."""
        if self.drill_failed:
            return self.drill_failed
        if self.census_failed:
            rank = min(self.census_failed)
            return f"the census of rank {rank} failed: {self.census_failed[rank]}"
        if self.census(world_size) == "pending":
            return "no census has passed on every rank yet"
        if self.drills_passed:
            return ""
        if not drills_on:
            return "drills are turned off (--drill-interval 0)"
        return f"no drill has passed yet ({self.drill_skipped or 'a drill runs on an idle spare'})"

    def body(self, world_size: int, *, drills_on: bool) -> dict[str, Any]:
        """Return the JSON form that `keepstep status` shows."""
        doubt = self.doubt(world_size, drills_on=drills_on)
        return {
            "verified": not doubt,
            "reason": doubt,
            "census": self.census(world_size),
            "drill": self.drill(),
            "drills_passed": self.drills_passed,
        }

    def after_restart(self) -> Verification:
        """Return what still holds once all ranks have started again."""
        return Verification(drills=self.drills, drill_failed=self.drill_failed)

    def restore(self, body: Any, world_size: int) -> None:
        """Apply a ledger note about a census or a drill."""
        match body["check"], body["outcome"]:
            case "census", "passed":
                self.census_passed, self.census_failed = set(range(world_size)), {}
            case "census", "failed":
                self.census_passed.discard(int(body["rank"]))
                self.census_failed[int(body["rank"])] = str(body["detail"])
            case "drill", "passed":
                self.drills_passed += 1
            case "drill", "failed":
                self.drill_failed = str(body["detail"])
        self.drills = max(self.drills, int(body.get("drill", 0)))
