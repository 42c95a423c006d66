"""Compute the comparison's figures from step logs, in the same way for every system."""

from __future__ import annotations

import difflib
import signal
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import mean, median

from benchmarks.comparison.runs import Fault, Outcome, Step, System

HERE = Path(__file__).resolve().parent
PLAIN = HERE / "train_plain.py"
WHOLE = 0.99  # share of the data that counts as all of it; a killed rank may lose a log line


@dataclass(slots=True, kw_only=True)
class Result:
    """One run of one system. Its figures are unset if `failure` is set.

    Attributes:
        recoveries_s: Time from each signal to the end of the next new step.
        hangs: Whether each of those faults was a hang rather than a kill.
        losses: Hexadecimal loss by "step/shard".
        progress: (seconds, steps done) at each new step.
    """

    name: str
    title: str
    round: int = 1
    commit: str = ""
    failure: str = ""
    finish_s: float = 0.0
    step_s: float = 0.0  # median, before the first fault
    steady_step_s: float = 0.0  # mean, at the end of the run
    recoveries_s: list[float] = field(default_factory=list)
    hangs: list[bool] = field(default_factory=list)
    recomputed: int = 0
    tokens_per_s: float = 0.0
    peak_bytes: int = 0
    lines: int = 0
    others_share: float = 0.0  # fraction of all cores used by other programs
    last_loss: float = 0.0
    losses: dict[str, str] = field(default_factory=dict)
    progress: list[tuple[float, int]] = field(default_factory=list)

    def recoveries_from(self, *, hang: bool) -> list[float]:
        """Return the recovery times of the hangs, or of the kills."""
        return [seconds for seconds, hung in zip(self.recoveries_s, self.hangs, strict=True) if hung == hang]

    def lost_s(self, *, hang: bool) -> float:
        """Return the time lost to the hangs, or to the kills. Each recovery includes one useful step."""
        return sum(max(0.0, seconds - self.step_s) for seconds in self.recoveries_from(hang=hang))

    def summary(self) -> str:
        if self.failure:
            return f"FAILED: {self.failure}"
        times = ", ".join(f"{seconds:.2f} s" for seconds in self.recoveries_s)
        return (
            f"{self.finish_s:.1f} s; step {self.step_s:.3f} s; recoveries: {times or 'no faults'}; "
            f"background load {self.others_share:.0%}"
        )


def result_of(system: System, outcome: Outcome, steps: int, faults: Sequence[Fault] = ()) -> Result:
    """Return the figures of a finished run, in which all `faults` were injected."""
    lines = without_repeated_lines(outcome.steps)
    begun_s = min(line.begun_s for line in lines)
    counted = {(line.step, line.shard): line for line in lines}  # the last one counts
    finish_s = lines[-1].ended_s - begun_s
    first_fault_s = min(outcome.fault_times_s, default=float("inf"))
    finished_steps = progress(lines, begun_s)
    return Result(
        name=system.name,
        title=system.title,
        finish_s=finish_s,
        step_s=median_step_s(lines, first_fault_s),
        steady_step_s=steady_step_s(finished_steps, system.steady_steps),
        recoveries_s=[recovery_s(lines, at_s) for at_s in outcome.fault_times_s],
        hangs=[fault.signal == signal.SIGSTOP for fault in faults],
        recomputed=len({line.step for line in lines if line is not counted[line.step, line.shard]}),
        tokens_per_s=sum(line.tokens for line in counted.values()) / finish_s,
        peak_bytes=outcome.peak_bytes,
        others_share=outcome.others_share,
        lines=changed_lines(HERE / system.script),
        last_loss=mean(float.fromhex(line.loss) for (step, _), line in counted.items() if step == steps - 1),
        losses={f"{step}/{shard}": line.loss for (step, shard), line in counted.items()},
        progress=finished_steps,
    )


def without_repeated_lines(lines: list[Step]) -> list[Step]:
    """Keep the first line of each execution of a step.

    In transparent mode a replacement resumes after the last update, and logs that step again without running it.
    """
    first: dict[tuple[int, int, float], Step] = {}
    for line in lines:
        first.setdefault((line.step, line.shard, line.begun_s), line)
    return list(first.values())


def median_step_s(lines: list[Step], until_s: float) -> float:
    """Return the median step time in seconds before `until_s`, skipping the first five steps."""
    ends = [line.ended_s for line in lines if line.shard == 0 and line.ended_s < until_s][5:]
    return median(after - before for before, after in zip(ends, ends[1:], strict=False))  # noqa: RUF007


def steady_step_s(finished_steps: list[tuple[float, int]], count: int) -> float:
    """Return the mean time of the last `count` steps. Unlike a median, it includes periodic work such as saves."""
    window = finished_steps[-count - 1 :]
    begun_s, first_step = window[0]
    ended_s, last_step = window[-1]
    return (ended_s - begun_s) / (last_step - first_step)


def recovery_s(lines: list[Step], fault_s: float) -> float:
    """Return the time until the end of the first step that began after the signal and that no rank had finished."""

    def new(line: Step) -> bool:
        return not any(other.step >= line.step and other.ended_s < line.begun_s for other in lines)

    return next(line.ended_s for line in lines if line.begun_s > fault_s and new(line)) - fault_s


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


def recovery_of(hang: bool) -> Callable[[Result], float | None]:
    """Return the function that gives a run's mean recovery time from hangs, or from kills."""
    return lambda run: mean(found) if (found := run.recoveries_from(hang=hang)) else None


def hang_share(run: Result) -> float | None:
    """Return the hangs' share of the time that was lost to faults."""
    hang_s, kills_s = run.lost_s(hang=True), run.lost_s(hang=False)
    return hang_s / (hang_s + kills_s) if any(run.hangs) and hang_s + kills_s else None


# Figures of a run by itself. None means that the run has no such figure.
OWN: dict[str, Callable[[Result], float | None]] = {
    "finish_s": lambda run: run.finish_s,
    "recovery_s": lambda run: median(run.recoveries_s) if run.recoveries_s else None,
    "kill_s": recovery_of(hang=False),
    "hang_s": recovery_of(hang=True),
    "kills_lost_s": lambda run: run.lost_s(hang=False),
    "hang_lost_s": lambda run: run.lost_s(hang=True),
    "hang_share": hang_share,
    "goodput": lambda run: min(1.0, run.progress[-1][1] * run.step_s / run.finish_s),
    "recomputed": lambda run: run.recomputed,
    "memory_mb": lambda run: run.peak_bytes / 1e6,
    "lines": lambda run: run.lines,
    "others_share": lambda run: run.others_share,
}
# Figures of a run relative to the plain run of its round.
RELATIVE: dict[str, Callable[[Result, Result], float]] = {
    "finish_ratio": lambda run, plain: run.finish_s / plain.finish_s,
    "finish_ratio_without_hang": lambda run, plain: (run.finish_s - run.lost_s(hang=True)) / plain.finish_s,
    "extra_s": lambda run, plain: run.finish_s - plain.finish_s,
    "step_ratio": lambda run, plain: run.step_s / plain.step_s,
    "steady_step_ratio": lambda run, plain: run.steady_step_s / plain.steady_step_s,
    "tokens_ratio": lambda run, plain: run.tokens_per_s / plain.tokens_per_s,
    "data_share": data_share,
    "identical": identical,
}
# JSON keys, with the system's name for {}, and the figures whose medians they hold.
KEYS = {
    "{}_s": "recovery_s",
    "{}_kill_s": "kill_s",
    "{}_hang_s": "hang_s",
    "{}_hang_share": "hang_share",
    "{}_recomputed": "recomputed",
    "finish_ratio_{}": "finish_ratio",
    "finish_ratio_without_hang_{}": "finish_ratio_without_hang",
    "step_ratio_{}": "step_ratio",
    "steady_step_ratio_{}": "steady_step_ratio",
    "{}_lines": "lines",
    "data_share_{}": "data_share",
}


def finished(runs: Sequence[Result], name: str) -> list[Result]:
    """Return the runs of one system that did not fail."""
    return [run for run in runs if run.name == name and not run.failure]


def values(runs: Sequence[Result], name: str, figure: str) -> list[float]:
    """Return a figure of OWN or RELATIVE for each finished run of a system that has it."""
    if figure in OWN:
        return [value for run in finished(runs, name) if (value := OWN[figure](run)) is not None]
    plain = {run.round: run for run in finished(runs, "plain")}
    return [RELATIVE[figure](run, plain[run.round]) for run in finished(runs, name) if run.round in plain]


def figures(runs: Sequence[Result]) -> dict[str, float]:
    """Return each system's medians under KEYS, the range of its run time and its totals, and the failed runs."""
    found: dict[str, float] = {"failed_runs": sum(bool(run.failure) for run in runs)}
    for name in dict.fromkeys(run.name for run in runs if run.name != "plain"):
        system = name.replace("-", "_")
        for key, figure in KEYS.items():
            if each := values(runs, name, figure):
                found[key.format(system)] = median(each)
        if each := values(runs, name, "finish_ratio"):
            found |= {f"finish_ratio_min_{system}": min(each), f"finish_ratio_max_{system}": max(each)}
        if done := finished(runs, name):
            found[f"{system}_steps_lost"] = sum(run.recomputed for run in done)
            found[f"{system}_faults"] = sum(len(run.recoveries_s) for run in done)
    return found
