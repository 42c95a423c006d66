"""Monte Carlo simulation of the strategies, including effects that the formulas omit.

Runs are reproducible by seed. The simulation shares no formula with the closed form, so each checks the
other.
"""

from __future__ import annotations

import heapq
from dataclasses import dataclass
from random import Random

from keepstep.tools.cost.inputs import Inputs
from keepstep.tools.cost.strategies import Strategy


@dataclass(frozen=True, slots=True, kw_only=True)
class World:
    """Deviations from the assumptions of the formulas. By default there are none.

    Attributes:
        together: Share of failures that take down `together_units` machines of one replica group, such as
            a rack. Migration needs that many spares, while a restart is assumed to find any number.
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

    def struck(self, rng: Random) -> int:
        """Draw the number of machines in a new failure. A repeat failure always involves one."""
        return self.together_units if self.together and rng.random() < self.together else 1

    def relapses_h(self, machines: int, from_h: float, rng: Random) -> list[float]:
        """Draw the times at which still-faulty repaired machines fail again, if in use from `from_h`."""
        uncured = sum(rng.random() < self.offenders for _ in range(machines)) if self.offenders else 0
        return [from_h + rng.expovariate(1 / self.offender_h) for _ in range(uncured)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Simulated:
    """The result of a simulation.

    `goodput` is defined as in `closed_form.goodput`. `in_place` counts the failures resolved in place, and
    `no_spare` those that found no spare.
    """

    goodput: float
    failures: int
    in_place: int
    no_spare: int
    hours: float


def simulate(
    strategy: Strategy, inputs: Inputs, *, failures: int = 10_000, seed: int = 1, world: World | None = None
) -> Simulated:
    """Simulate a job for the given number of failures."""
    if failures < 1:
        raise ValueError(f"failures must be at least 1, not {failures}")
    rng = Random(seed)
    if strategy.groups:
        return _drop_groups(strategy, inputs.mttf_h, failures, rng, world or World())
    return _Run(strategy, inputs, world or World(), rng).through(failures)


class _Run:
    """A simulated job: its progress since the last checkpoint, its remaining downtime and its spares."""

    def __init__(self, strategy: Strategy, inputs: Inputs, world: World, rng: Random) -> None:
        self.strategy, self.inputs, self.world, self.rng = strategy, inputs, world, rng
        self.now_h = self.trained_h = self.position_h = self.down_h = 0.0
        self.restarting = False
        self.returns: list[tuple[float, bool]] = []  # (time a used spare returns, whether it is faulty)
        self.parked = [False] * strategy.spares  # idle spares; True if it will fail again
        self.relapses: list[float] = []
        self.in_place = self.no_spare = 0
        self.segment_h = strategy.interval_h * (1 + strategy.overhead) + strategy.write_h

    def through(self, failures: int) -> Simulated:
        next_h = self._gap_h()
        for _ in range(failures):
            if self.relapses and self.relapses[0] < next_h:
                self._go_on_until(heapq.heappop(self.relapses))
                self._fail(machines=1)
            else:
                self._go_on_until(next_h)
                next_h += self._gap_h()
                self._fail(self.world.struck(self.rng))
        return Simulated(
            goodput=self.trained_h / self.now_h if self.now_h else 0.0,
            failures=failures,
            in_place=self.in_place,
            no_spare=self.no_spare,
            hours=self.now_h,
        )

    def _gap_h(self) -> float:
        return self.rng.expovariate(1 / self.inputs.mttf_h)

    def _go_on_until(self, when_h: float) -> None:
        gap_h = when_h - self.now_h
        self.now_h = when_h
        active_h = gap_h - self.down_h
        self.down_h = max(0.0, self.down_h - gap_h)
        if active_h > 0:
            self.restarting = False
            whole, self.position_h = divmod(self.position_h + active_h, self.segment_h)
            self.trained_h += whole * self.strategy.interval_h

    def _fail(self, machines: int) -> None:
        # A failure during a restart starts it over, since there is no in-memory state to migrate.
        if not self.restarting and self.rng.random() < self.strategy.resolved:
            if self._take_spares(machines):
                self.in_place += 1
                self.down_h = self.strategy.recovery_h
                return
            self.no_spare += 1
        self.restarting = True
        self.position_h = 0.0
        self.down_h = self.strategy.restart_h
        for when_h in self.world.relapses_h(machines, self.now_h + self.down_h, self.rng):
            heapq.heappush(self.relapses, when_h)

    def _take_spares(self, needed: int) -> bool:
        while self.returns and self.returns[0][0] <= self.now_h:
            self.parked.append(heapq.heappop(self.returns)[1])
        world = self.world
        if len(self.parked) < needed:
            return False
        for _ in range(needed):
            if self.parked.pop(0):
                heapq.heappush(self.relapses, self.now_h + self.rng.expovariate(1 / world.offender_h))
            back_h = self.inputs.lead_time_h
            if world.lead_spread:
                back_h *= self.rng.lognormvariate(-(world.lead_spread**2) / 2, world.lead_spread)
            heapq.heappush(self.returns, (self.now_h + back_h, self.rng.random() < world.offenders))
        return True


def _drop_groups(strategy: Strategy, mttf_h: float, failures: int, rng: Random, world: World) -> Simulated:
    """Simulate replica dropping. A failure in a group that is already down has no effect."""
    back_h = [0.0] * strategy.groups
    relapses: list[tuple[float, int]] = []  # (time, group)
    now_h = lost_h = 0.0
    next_h = rng.expovariate(1 / mttf_h)
    struck = 0
    for _ in range(failures):
        if relapses and relapses[0][0] < next_h:
            (now_h, group), machines = heapq.heappop(relapses), 1
        else:
            now_h, group, machines = next_h, rng.randrange(strategy.groups), world.struck(rng)
            next_h += rng.expovariate(1 / mttf_h)
        if back_h[group] <= now_h:
            back_h[group] = now_h + strategy.restart_h
            for when_h in world.relapses_h(machines, back_h[group], rng):
                heapq.heappush(relapses, (when_h, group))
            away = sum(until_h > now_h for until_h in back_h)
            # The failed group is down until its restart, and the others pause briefly.
            lost_h += strategy.restart_h / strategy.groups
            lost_h += strategy.recovery_h * (strategy.groups - away) / strategy.groups
            struck += 1
    return Simulated(
        goodput=max(0.0, 1 - lost_h / now_h) / (1 + strategy.overhead),
        failures=failures,
        in_place=struck,
        no_spare=0,
        hours=now_h,
    )
