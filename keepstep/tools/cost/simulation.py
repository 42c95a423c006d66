"""Monte Carlo simulation of the strategies, including effects that the formulas omit.

Runs are reproducible by seed. The simulation shares no formula with the closed form, so each checks the
other.
"""

from __future__ import annotations

import heapq
from collections import deque
from dataclasses import dataclass
from random import Random

from keepstep.tools.cost.inputs import Inputs
from keepstep.tools.cost.strategies import Strategy


@dataclass(frozen=True, slots=True, kw_only=True)
class Deviations:
    """Deviations from the assumptions of the formulas. By default there are none.

    Attributes:
        together: Share of failures that take down `together_units` machines of one replica group, such as
            a rack. Migration needs that many spares, while the scheduler is assumed to find any number.
        lead_spread: Sigma of the log-normal lead time, which keeps its mean. 0 makes it constant.
        offenders: Share of repaired machines that are still faulty, under every strategy.
        offender_h: Mean time until such a machine fails again after it takes a rank.
    """

    together: float = 0.0
    together_units: int = 4
    lead_spread: float = 0.0
    offenders: float = 0.0
    offender_h: float = 1.0

    def __post_init__(self) -> None:
        for name in ("together", "offenders"):
            if not 0 <= getattr(self, name) <= 1:
                raise ValueError(f"{name} must be between 0 and 1, not {getattr(self, name)}")
        if self.together_units < 1 or self.lead_spread < 0 or self.offender_h <= 0:
            raise ValueError("together_units must be at least 1, lead_spread 0 or more, offender_h above 0")

    def draw_machines(self, rng: Random) -> int:
        """Draw the number of machines in a new failure. A repeat failure always involves one."""
        return self.together_units if self.together and rng.random() < self.together else 1

    def repeat_failures_h(self, machines: int, from_h: float, rng: Random) -> list[float]:
        """Draw the times at which still-faulty repaired machines fail again, if in use from `from_h`."""
        faulty = sum(rng.random() < self.offenders for _ in range(machines)) if self.offenders else 0
        return [from_h + rng.expovariate(1 / self.offender_h) for _ in range(faulty)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Simulated:
    """The result of a simulation.

    `goodput` is defined as in `analysis.goodput`. `in_place` counts the failures resolved in place, and
    `no_spare` those among them that waited for a machine.
    """

    goodput: float
    failures: int
    in_place: int
    no_spare: int
    hours: float


def simulate(
    strategy: Strategy,
    inputs: Inputs,
    *,
    failures: int = 10_000,
    seed: int = 1,
    deviations: Deviations | None = None,
) -> Simulated:
    """Simulate a job for the given number of failures."""
    if failures < 1:
        raise ValueError(f"failures must be at least 1, not {failures}")
    rng = Random(seed)
    if strategy.groups:
        return _drop_groups(strategy, inputs.mttf_h, failures, rng, deviations or Deviations())
    return _Run(strategy, inputs, deviations or Deviations(), rng).through(failures)


class _Run:
    """A simulated job: its progress since the last checkpoint, its remaining downtime and its spares."""

    def __init__(self, strategy: Strategy, inputs: Inputs, deviations: Deviations, rng: Random) -> None:
        self.strategy, self.inputs, self.deviations, self.rng = strategy, inputs, deviations, rng
        self.now_h = self.trained_h = self.position_h = self.down_h = 0.0
        self.restarting = False
        self.returns: list[tuple[float, bool]] = []  # (time a used spare returns, whether it is faulty)
        self.idle = deque([False] * strategy.spares)  # idle spares; True if it will fail again
        self.repeat_failures: list[float] = []
        self.in_place = self.no_spare = 0
        self.segment_h = strategy.interval_h * (1 + strategy.overhead) + strategy.write_h

    def through(self, failures: int) -> Simulated:
        next_h = self._gap_h()
        for _ in range(failures):
            if self.repeat_failures and self.repeat_failures[0] < next_h:
                self._advance_to(heapq.heappop(self.repeat_failures))
                self._fail(machines=1)
            else:
                self._advance_to(next_h)
                next_h += self._gap_h()
                self._fail(self.deviations.draw_machines(self.rng))
        return Simulated(
            goodput=self.trained_h / self.now_h if self.now_h else 0.0,
            failures=failures,
            in_place=self.in_place,
            no_spare=self.no_spare,
            hours=self.now_h,
        )

    def _gap_h(self) -> float:
        return self.rng.expovariate(1 / self.inputs.mttf_h)

    def _advance_to(self, when_h: float) -> None:
        gap_h = when_h - self.now_h
        self.now_h = when_h
        active_h = gap_h - self.down_h
        self.down_h = max(0.0, self.down_h - gap_h)
        if active_h > 0:
            self.restarting = False
            whole, self.position_h = divmod(self.position_h + active_h, self.segment_h)
            self.trained_h += whole * self.strategy.interval_h

    def _fail(self, machines: int) -> None:
        strategy = self.strategy
        # A failure during a restart starts it over, since there is no in-memory state to migrate.
        is_resolved = not self.restarting and self.rng.random() < strategy.resolved
        is_crash = False
        if is_resolved:
            kind = self.rng.random()
            is_crash = machines == 1 and kind < self.inputs.crashes
            is_host_lost = machines > 1 or kind >= 1 - self.inputs.host_losses
            is_resolved = not (is_host_lost and self.inputs.local_mirrors)
        if is_resolved:
            self.in_place += 1
            self.down_h = max(self.down_h, strategy.recovery_h)
            if not is_crash:
                if self._take_spares(machines):
                    return
                self.no_spare += 1
                self.down_h = strategy.wait_h
        else:
            self.restarting = True
            self.position_h = 0.0
            self.down_h = strategy.restart_h
        for when_h in self.deviations.repeat_failures_h(machines, self.now_h + self.down_h, self.rng):
            heapq.heappush(self.repeat_failures, when_h)

    def _take_spares(self, needed: int) -> bool:
        while self.returns and self.returns[0][0] <= self.now_h:
            self.idle.append(heapq.heappop(self.returns)[1])
        deviations = self.deviations
        if len(self.idle) < needed:
            return False
        for _ in range(needed):
            if self.idle.popleft():
                heapq.heappush(
                    self.repeat_failures, self.now_h + self.rng.expovariate(1 / deviations.offender_h)
                )
            back_h = self.inputs.lead_time_h
            if deviations.lead_spread:
                back_h *= self.rng.lognormvariate(-(deviations.lead_spread**2) / 2, deviations.lead_spread)
            heapq.heappush(self.returns, (self.now_h + back_h, self.rng.random() < deviations.offenders))
        return True


def _drop_groups(
    strategy: Strategy, mttf_h: float, failures: int, rng: Random, deviations: Deviations
) -> Simulated:
    """Simulate replica dropping. A failure in a group that is already down has no effect."""
    returns: deque[tuple[float, int]] = deque()  # (time, group) of the groups that are down, in order
    down: set[int] = set()
    repeat_failures: list[tuple[float, int]] = []  # (time, group)
    now_h = lost_h = 0.0
    next_h = rng.expovariate(1 / mttf_h)
    dropped = 0
    for _ in range(failures):
        if repeat_failures and repeat_failures[0][0] < next_h:
            (now_h, group), machines = heapq.heappop(repeat_failures), 1
        else:
            now_h, group, machines = next_h, rng.randrange(strategy.groups), deviations.draw_machines(rng)
            next_h += rng.expovariate(1 / mttf_h)
        while returns and returns[0][0] <= now_h:
            down.remove(returns.popleft()[1])
        if group not in down:
            back_h = now_h + strategy.restart_h
            if back_h > now_h:
                returns.append((back_h, group))
                down.add(group)
            for when_h in deviations.repeat_failures_h(machines, back_h, rng):
                heapq.heappush(repeat_failures, (when_h, group))
            # The failed group is down until its restart, and the others pause briefly.
            lost_h += strategy.restart_h / strategy.groups
            lost_h += strategy.recovery_h * (strategy.groups - len(down)) / strategy.groups
            dropped += 1
    return Simulated(
        goodput=max(0.0, 1 - lost_h / now_h) / (1 + strategy.overhead),
        failures=failures,
        in_place=dropped,
        no_spare=0,
        hours=now_h,
    )
