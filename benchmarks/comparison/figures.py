"""Compute the comparison's figures from step logs, in the same way for every system."""

from __future__ import annotations

import difflib
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import mean, median
from typing import Any

from benchmarks.comparison.runs import Outcome, Step, System

HERE = Path(__file__).resolve().parent
PLAIN = HERE / "train_plain.py"
WHOLE = 0.99  # share of the data that counts as all of it; a killed rank may lose a log line


@dataclass(slots=True, kw_only=True)
class Result:
    """The figures of one system. They are unset if `failure` is set.

    Attributes:
        recoveries_s: Time from each signal to the end of the next new step.
        losses: Hexadecimal loss by "step/shard".
        progress: (seconds, steps done) at each new step.
        other_runs: Outcomes of this system's discarded runs.
        beside: Mean finish_s, step_s and tokens_per_s of the plain runs just before and after.
    """

    name: str
    title: str
    failure: str = ""
    finish_s: float = 0.0
    step_s: float = 0.0  # median, before the first fault
    recoveries_s: list[float] = field(default_factory=list)
    recomputed: int = 0
    tokens_per_s: float = 0.0
    peak_bytes: int = 0
    lines: int = 0
    others_share: float = 0.0  # fraction of all cores used by other programs
    last_loss: float = 0.0
    losses: dict[str, str] = field(default_factory=dict)
    progress: list[tuple[float, int]] = field(default_factory=list)
    other_runs: list[str] = field(default_factory=list)
    beside: dict[str, float] = field(default_factory=dict)

    def as_dict(self) -> dict[str, Any]:
        return asdict(self)

    def goodput(self, steps: int) -> float:
        """Return the fraction of the run spent on useful steps, at this system's own step time."""
        return min(1.0, steps * self.step_s / self.finish_s)

    def summary(self) -> str:
        if self.failure:
            return self.failure
        times = ", ".join(f"{seconds:.2f}" for seconds in self.recoveries_s)
        return (
            f"{self.finish_s:.1f} s; recoveries: {times or 'no faults'} s; background load "
            f"{self.others_share:.0%}"
        )


def result_of(system: System, outcome: Outcome, steps: int) -> Result:
    lines = outcome.steps
    begun_s = min(line.begun_s for line in lines)
    counted = {(line.step, line.shard): line for line in lines}  # the last one counts
    finish_s = lines[-1].ended_s - begun_s
    first_fault_s = min(outcome.fault_times_s, default=float("inf"))
    return Result(
        name=system.name,
        title=system.title,
        finish_s=finish_s,
        step_s=median_step_s(lines, first_fault_s),
        recoveries_s=[recovery_s(lines, at_s) for at_s in outcome.fault_times_s],
        recomputed=len({line.step for line in lines if line is not counted[line.step, line.shard]}),
        tokens_per_s=sum(line.tokens for line in counted.values()) / finish_s,
        peak_bytes=outcome.peak_bytes,
        others_share=outcome.others_share,
        lines=changed_lines(HERE / system.script),
        last_loss=mean(float.fromhex(line.loss) for (step, _), line in counted.items() if step == steps - 1),
        losses={f"{step}/{shard}": line.loss for (step, shard), line in counted.items()},
        progress=progress(lines, begun_s),
    )


def median_step_s(lines: list[Step], until_s: float) -> float:
    """Return the median step time in seconds before `until_s`, skipping the first five steps."""
    ends = [line.ended_s for line in lines if line.shard == 0 and line.ended_s < until_s][5:]
    return median(after - before for before, after in zip(ends, ends[1:], strict=False))  # noqa: RUF007


def recovery_s(lines: list[Step], fault_times_s: float) -> float:
    """Return the time until the end of the first step that began after the signal and had not been done
    before.
    """
    done = max((line.step for line in lines if line.begun_s <= fault_times_s), default=-1)
    return (
        next(line.ended_s for line in lines if line.begun_s > fault_times_s and line.step > done)
        - fault_times_s
    )


def progress(lines: list[Step], begun_s: float) -> list[tuple[float, int]]:
    found: list[tuple[float, int]] = [(0.0, 0)]
    for line in lines:
        if line.step >= found[-1][1]:
            found.append((round(line.ended_s - begun_s, 3), line.step + 1))
    return found


def changed_lines(script: Path) -> int:
    """Count the lines added or changed relative to the plain script, ignoring the docstring and logging."""
    plain, other = (
        [
            line.strip()
            for line in path.read_text().split('"""', 2)[2].splitlines()
            if line.strip() and "log." not in line
        ]
        for path in (PLAIN, script)
    )
    return sum(line.startswith("+ ") for line in difflib.ndiff(plain, other))


def identical(result: Result, plain: Result) -> bool:
    """Return whether all logged losses match the plain run, with at most one missing per fault.

    A rank logs after its update, so a kill between the two loses that line.
    """
    missing = plain.losses.keys() - result.losses.keys()
    same = all(plain.losses.get(key) == loss for key, loss in result.losses.items())
    return bool(result.losses) and same and len(missing) <= len(result.recoveries_s)


def data_share(result: Result, plain: Result) -> float:
    """Return the fraction of the plain run's data that was trained on. It is below 1 if the job shrank."""
    return len(result.losses) / len(plain.losses)


def percentile(values: list[float], share: float) -> float:
    """Return a percentile, using linear interpolation."""
    ordered = sorted(values)
    at = share * (len(ordered) - 1)
    below = int(at)
    above = min(below + 1, len(ordered) - 1)
    return ordered[below] + (at - below) * (ordered[above] - ordered[below])


def attach_adjacent_baselines(ran: Sequence[Result]) -> None:
    """Set each run's `beside` from the adjacent plain runs, because a shared machine's speed drifts.

    `ran` must be in chronological order.
    """
    plain = [at for at, one in enumerate(ran) if one.name == "plain" and not one.failure]
    for at, one in enumerate(ran):
        near = [*[other for other in plain if other < at][-1:], *[other for other in plain if other > at][:1]]
        if one.name != "plain" and near:
            names = ("finish_s", "step_s", "tokens_per_s")
            one.beside = {name: mean(getattr(ran[other], name) for other in near) for name in names}


def to_plain(one: Result, plain: Result, name: str) -> float:
    """Return the figure `name` divided by that of the adjacent plain runs."""
    value: float = getattr(one, name) / one.beside.get(name, getattr(plain, name))
    return value


def best(results: Mapping[str, Result], system: str) -> list[Result]:
    """Return the configurations of `system` that finished."""
    return [one for name, one in results.items() if name.split("-")[0] == system and not one.failure]


def figures(results: Mapping[str, Result]) -> dict[str, float]:
    """Return the best figures of each system X.

    `X_s` is the median time from a fault to a new step, and `finish_ratio_X` the duration relative to the
    plain run. Both exclude configurations that continue with fewer ranks, which skip data and replace no
    rank.
    """
    found: dict[str, float] = {}
    plain = results.get("plain")
    for system in ("keepstep", "torchrun", "torchft", "nvrx"):
        finished = best(results, system)
        if not finished:
            continue
        found[f"{system}_recomputed"] = min(one.recomputed for one in finished)
        if plain is None or plain.failure:
            found[f"{system}_s"] = min(median(one.recoveries_s) for one in finished)
            continue
        if whole := [one for one in finished if data_share(one, plain) >= WHOLE]:
            found[f"{system}_s"] = min(median(one.recoveries_s) for one in whole)
            found[f"finish_ratio_{system}"] = min(to_plain(one, plain, "finish_s") for one in whole)
        found[f"step_ratio_{system}"] = min(to_plain(one, plain, "step_s") for one in finished)
    return found
