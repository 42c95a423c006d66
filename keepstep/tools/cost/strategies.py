"""The recovery strategies that the cost model compares."""

from __future__ import annotations

import math
from dataclasses import dataclass

from keepstep.tools.cost.formulas import daly_interval, erlang_b, young_interval
from keepstep.tools.cost.inputs import Inputs


@dataclass(frozen=True, slots=True, kw_only=True)
class Strategy:
    """A strategy that restarts from a checkpoint, unless a failure is resolved in place. Times are in hours.

    A failure that is resolved in place loses no work. It pauses training for `recovery_h`, or for `wait_h` if it
    needs a machine and finds no spare. If `groups` is positive, replica groups are dropped instead. `Inputs`
    describes the fields.
    """

    key: str
    name: str
    interval_h: float = math.inf
    write_h: float = 0.0
    restart_h: float = 0.0
    overhead: float = 0.0
    resolved: float = 0.0
    recovery_h: float = 0.0
    spares: int = 0
    spare_gpus: int = 0
    groups: int = 0

    @property
    def idle_gpus(self) -> int:
        return self.spares * self.spare_gpus

    @property
    def wait_h(self) -> float:
        """The pause until the job trains on a machine from the scheduler, which a restart gets just as soon."""
        return max(self.restart_h, self.recovery_h)


def strategies(inputs: Inputs) -> list[Strategy]:
    """Return all strategies, starting with the user's current checkpointing."""
    young = young_interval(inputs.write_h, inputs.mttf_h)
    daly = daly_interval(inputs.write_h, inputs.mttf_h)
    rows = [checkpoints(inputs, "checkpoint", "checkpoints, current", inputs.interval_h)]
    if inputs.write_h > 0:  # free checkpoints have no optimal interval
        rows.append(checkpoints(inputs, "young", "checkpoints, Young's", young))
        rows.append(checkpoints(inputs, "daly", "checkpoints, Daly's", daly))
    rows.append(
        Strategy(
            key="memory",
            name="in-memory checkpoints",
            interval_h=inputs.memory_interval_h,
            write_h=inputs.memory_write_h,
            restart_h=inputs.down_h,
        )
    )
    if inputs.groups > 1:
        rows.append(
            Strategy(
                key="drop",
                name="replica dropping",
                restart_h=inputs.down_h,
                recovery_h=inputs.drop_h,
                overhead=inputs.drop_overhead,
                groups=inputs.groups,
            )
        )
    rows.append(migration(inputs))
    return rows


def checkpoints(inputs: Inputs, key: str, name: str, interval_h: float) -> Strategy:
    return Strategy(
        key=key, name=name, interval_h=interval_h, write_h=inputs.write_h, restart_h=inputs.down_h
    )


def migration(inputs: Inputs, spares: int | None = None, spare_gpus: int | None = None) -> Strategy:
    """Return live migration, with checkpoints at the optimal interval for the failures it cannot resolve."""
    spares = inputs.spares if spares is None else spares
    unit = inputs.spare_gpus if spare_gpus is None else spare_gpus
    left = 1 - in_place(inputs, inputs.resolved)
    interval_h = inputs.interval_h
    if inputs.write_h > 0:
        rare_h = inputs.mttf_h / max(left, 1e-6)
        interval_h = daly_interval(inputs.write_h, rare_h)
    return Strategy(
        key="migration",
        name=f"live migration, {spares} spare{'' if spares == 1 else 's'}",
        interval_h=interval_h,
        write_h=inputs.write_h,
        restart_h=inputs.down_h,
        overhead=inputs.overhead,
        resolved=inputs.resolved,
        recovery_h=inputs.recovery_h,
        spares=spares,
        spare_gpus=unit,
    )


def in_place(inputs: Inputs, resolved: float) -> float:
    """Return the share of failures during training that lose no work. Spares have no influence on it."""
    return resolved * (1 - inputs.uncovered)


def mean_pause_h(strategy: Strategy, inputs: Inputs) -> float:
    """Return the pause for recoveries in place, averaged over all failures during training."""
    mttf_h = inputs.mttf_h
    resolved = in_place(inputs, strategy.resolved)
    needing_machine = max(0.0, resolved - strategy.resolved * inputs.crashes)
    down = math.expm1(min(50.0, strategy.restart_h / mttf_h))  # restart time over mttf_h, with retries
    # A job that restarts from a checkpoint consumes no spares meanwhile.
    load = needing_machine * inputs.lead_time_h / mttf_h / (1 + (1 - resolved) * down)
    waiting = needing_machine * erlang_b(strategy.spares, load)
    return (resolved - waiting) * strategy.recovery_h + waiting * strategy.wait_h
