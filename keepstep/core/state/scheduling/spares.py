"""The state of the spares: their replenishment, self-tests, bandwidth measurements and early warm-ups."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from keepstep.core.state.scheduling.probation import Probations

# In the status, the readiness of a spare whose node is drained or does not respond.
UNAVAILABLE = "unavailable"
FIRST_PAUSE_S = 15.0
MAX_PAUSE_S = 600.0
DELAY_MEMORY_S = 3600.0


@dataclass(slots=True, kw_only=True)
class SpareTest:
    """When a spare last passed its self-test, its free memory then, and when a pending test was requested."""

    passed_s: float
    asked_s: float | None = None
    free_bytes: int = 0


@dataclass(slots=True, kw_only=True)
class BandwidthResults:
    """Bandwidth results by node.

    Attributes:
        slow: Node -> the nodes to which it was too slow.
        due_s: Node -> time of its next measurement.
        good: Nodes whose last measurement passed.
        reference: The sender and receiver of a pending measurement between nodes with ranks.
        reference_bytes_per_s: The result of the last such measurement, or 0.
        awaiting_reference: The slow nodes that are measured again after the pending one.
    """

    slow: dict[str, list[str]] = field(default_factory=dict)
    due_s: dict[str, float] = field(default_factory=dict)
    good: set[str] = field(default_factory=set)
    reference: tuple[str, str] | None = None
    reference_bytes_per_s: int = 0
    awaiting_reference: set[str] = field(default_factory=set)

    def forget(self, node: str) -> None:
        """Discard a lost node's results, so that it is measured again if it rejoins."""
        self.slow.pop(node, None)
        self.due_s.pop(node, None)
        self.good.discard(node)


@dataclass(slots=True, kw_only=True)
class EarlyWarmUp:
    """A spare that runs the setup for the rank of the silent worker `source`."""

    spare: int
    source: int
    silent_since_s: float
    is_ready: bool = False


@dataclass(slots=True, kw_only=True)
class EarlyWarmUps:
    """The state of `keepstep.core.job.suspicions.early_warm_ups`.

    Attributes:
        discarded: The spares that they have used up, and for which no worker has started yet.
        tried: The situation in which spares were last sought.
    """

    by_rank: dict[int, EarlyWarmUp] = field(default_factory=dict)
    discarded: int = 0
    tried: object = None
    _delay_s: float = 0.0
    _delayed_until_s: float = -math.inf

    def worker_started(self) -> bool:
        """Count a new worker, and return whether it stands in for a discarded spare."""
        stands_in = self.discarded > 0
        self.discarded -= stands_in
        return stands_in

    def delay(self, delay_s: float, now_s: float) -> None:
        """Require that much silence for a while. Each needless warm-up costs a spare, and perhaps its drill."""
        self._delay_s = max(delay_s, self.delay_s(now_s))
        self._delayed_until_s = now_s + DELAY_MEMORY_S

    def delay_s(self, now_s: float) -> float:
        return self._delay_s if now_s < self._delayed_until_s else 0.0


@dataclass(slots=True, kw_only=True)
class SparePool:
    """The state for replenishing and testing spares. `JobState.spares` lists the workers.

    Attributes:
        refill_at_s: When to start the spares that are missing.
        paused_until_s: While spares keep dying as they start, the time of the next attempt.
        pause_s: The length of the latest such pause, or 0 if spares have started since.
        warmup_failures: The failed warm-ups since a spare last became hot.
        stays_warm: Whether spares no longer become hot, because they use too much memory or keep failing.
        tests: By worker, the state of its self-test.
    """

    refill_at_s: float | None = None
    paused_until_s: float | None = None
    pause_s: float = 0.0
    warmup_failures: int = 0
    stays_warm: bool = False
    tests: dict[int, SpareTest] = field(default_factory=dict)
    links: BandwidthResults = field(default_factory=BandwidthResults)
    probations: Probations = field(default_factory=Probations)

    def schedule_refill(self, at_s: float) -> None:
        self.refill_at_s = at_s

    def take_due_refill(self, now_s: float) -> bool:
        """Return whether a refill is due. If so, it is no longer scheduled."""
        if self.refill_at_s is None or now_s < self.refill_at_s:
            return False
        self.refill_at_s = None
        return True

    def pause(self, now_s: float) -> None:
        """Put off the next attempt, for twice as long as the last time."""
        self.pause_s = min(max(2 * self.pause_s, FIRST_PAUSE_S), MAX_PAUSE_S)
        self.paused_until_s = now_s + self.pause_s

    def forget_pauses(self) -> bool:
        """Let the next pause be a short one again, and return whether this has ended one."""
        was_paused = self.paused_until_s is not None
        self.paused_until_s = None
        self.pause_s = 0.0
        return was_paused

    def take_due_retry(self, now_s: float) -> bool:
        """End a pause that is over, and return whether there was one."""
        if self.paused_until_s is None or now_s < self.paused_until_s:
            return False
        self.paused_until_s = None
        return True

    def spare_became_hot(self) -> None:
        self.warmup_failures = 0
