"""Run many fault scenarios in one job: a burst of steps for each, then a pause until spares are ready again.

Scenarios share a job because starting a worker takes seconds and a step takes milliseconds. Each is checked
separately (the losses up to the end of its burst, and its own incidents), so a failing scenario does not hide
the results of earlier ones.
"""

from __future__ import annotations

import json
import os
import re
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from keepstep.client.step_reports import RunReports, compare
from keepstep.core.faults import parse_fault
from keepstep.tools.local_job import JobFailed, LaunchedJob
from keepstep.tools.prove.faults import Injection, find_injections
from tests.integration.jobs import SCRIPT, environment, reference

FIRST_FAULT_STEP = 4  # step 2 is published and the spares have warmed up
STEPS_AFTER = 3  # steps left in a burst after its fault, so that a delayed fault still hits running ranks
LIMIT_S = 120.0  # for each wait
POLL_INTERVAL_S = 0.2
# The phases that a victim's segment may show for each injection point. A fault that hit elsewhere proves
# nothing.
PHASES = {
    "setup": ("SETUP",),
    "forward": ("STEP",),
    "backward": ("STEP",),
    "gate": ("STEP", "BETWEEN"),  # barriers after the last step have no block
    "after_gate": ("GATE",),
    "update": ("UPDATE",),
    "block_end": ("BLOCK_END",),
    "between": ("BETWEEN",),
    "aside": ("ASIDE",),
    "vote": ("WAITING",),
    "transfer_source": ("BETWEEN", "STEP", "GATE", "WAITING"),  # it waits for the copy before an aside
    "transfer_target": ("WAITING",),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    """The faults of one burst of steps.

    Attributes:
        faults: Fault specifications. `step=+K` is relative to the first step of the burst that `at` accepts.
        before_burst: An external action to run before the burst.
        spares: How many spares must be ready first. Faults before FIRST_FAULT_STEP hit during startup and
            need none.
    """

    name: str
    faults: tuple[str, ...] = ()
    before_burst: Callable[[LaunchedJob], None] = lambda job: None
    spares: int = 1
    at: Callable[[int], bool] = lambda step: True


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduledScenario:
    """A scenario with absolute steps in its faults. `end` is the first step after its burst."""

    scenario: Scenario
    faults: tuple[str, ...]
    end: int


def schedule(scenarios: Sequence[Scenario], until: int) -> list[ScheduledScenario]:
    """Assign consecutive bursts. The last one may use `step=end` (the final barrier) and `step=last`."""
    scheduled, step = [], FIRST_FAULT_STEP
    for scenario in scenarios:
        while not scenario.at(step):
            step += 1
        words = [
            text.replace("=end", f"={until}").replace("=last", f"={until - 1}") for text in scenario.faults
        ]
        faults = tuple(re.sub(r"=\+(\d+)", lambda m, at=step: f"={at + int(m[1])}", text) for text in words)
        newest = max((parse_fault(text).step for text in faults), default=step)
        if newest < FIRST_FAULT_STEP - 1:
            scheduled.append(ScheduledScenario(scenario=scenario, faults=faults, end=FIRST_FAULT_STEP - 1))
            continue
        step = min(newest + 1 + STEPS_AFTER, until)
        scheduled.append(ScheduledScenario(scenario=scenario, faults=faults, end=step))
        step += 1
    assert all(one.end < until for one in scheduled[:-1]), (
        f"{until} steps are too few for {len(scenarios)} scenarios"
    )
    return scheduled


@dataclass(slots=True)
class ScenarioResult:
    """The result of one scenario.

    Attributes:
        difference: The first difference from the baseline's losses, up to the end of the burst.
        incidents: The incidents of its faults or, if it has no faults, all that opened during the scenario.
    """

    injected: list[Injection]
    difference: str | None
    missed: list[str] = field(default_factory=list)  # faults that hit at the wrong point
    incidents: list[dict[str, Any]] = field(default_factory=list)


@dataclass(slots=True)
class JobResult:
    """The result of a fault-injected job and of each scenario. `failure` explains why the job stopped early."""

    run_dir: Path
    by_scenario: dict[str, ScenarioResult] = field(default_factory=dict)
    failure: str = ""
    output: str = ""  # the tail of the console output
    console: str = ""  # the full console output
    difference: str | None = None
    incidents: list[dict[str, Any]] = field(default_factory=list)
    false_positives: list[int] = field(default_factory=list)

    def assert_recovered(
        self, name: str, *, recomputed_max: int | None = 1, lost: int = 0
    ) -> list[dict[str, Any]]:
        """Assert that the faults hit, losses match and `lost` steps were lost. Return the incidents."""
        assert name in self.by_scenario, f"the job did not reach this scenario: {self.failure}\n{self.output}"
        outcome = self.by_scenario[name]
        injected = (
            strike.worker is not None if strike.fault.kind == "miss" else strike.injected
            for strike in outcome.injected
        )
        assert all(injected), f"{outcome.injected}\n{self.output}"
        assert not outcome.missed, outcome.missed
        assert not outcome.difference, f"{outcome.difference}\n{self.output}"
        for incident in outcome.incidents:
            assert incident["state"] == "closed", incident
            assert incident["steps_lost"] == lost, incident
            assert recomputed_max is None or incident["steps_recomputed"] <= recomputed_max, incident
        return outcome.incidents

    def assert_matches_baseline(self) -> None:
        """Assert exit code 0, bit-identical results, and that no healthy worker was declared dead."""
        assert not self.failure, f"{self.failure}\n{self.output}"
        assert not self.difference, f"{self.difference}\n{self.output}"
        assert not self.false_positives, (
            f"healthy workers were declared dead: {self.false_positives}\n{self.output}"
        )


def run_scenarios(
    folder: Path,
    references: Path,
    arguments: tuple[str, ...],
    scenarios: Sequence[Scenario],
    *,
    ranks: int,
    spares: int,
    symmetric: bool = True,
    loaders: int = 0,
    site: Path | None = None,
) -> JobResult:
    """Run a job through all scenarios. Failures are recorded in the result instead of being raised.

    Args:
        loaders: DataLoader workers per rank. The baseline uses the number in `arguments`.
        site: A directory to put first on the job's PYTHONPATH.
    """
    baseline = reference(references, arguments, ranks).reports
    until = int(arguments[arguments.index("--until") + 1])
    scheduled = schedule(scenarios, until)
    faults = [fault for one in scheduled for fault in one.faults]
    permit, result = folder / "permit", JobResult(folder / "run")
    _permit(permit, FIRST_FAULT_STEP - 1)
    more = ["--permit", str(permit)]
    more += ["--symmetric"] if symmetric else []
    more += ["--workers", str(loaders)] if loaders else []
    path = {} if site is None else {"PYTHONPATH": f"{site}:{os.environ['PYTHONPATH']}"}
    quoted = "[" + ", ".join(f'"{fault}"' for fault in faults) + "]"
    script, *flags = arguments if arguments[0].endswith(".py") else (SCRIPT, *arguments)
    with LaunchedJob(
        script,
        [*flags, *more],
        ranks=ranks,
        spares=spares,
        run_dir=result.run_dir,
        environment=environment(KEEPSTEP_FAULTS=quoted, KEEPSTEP_MAX_RESTARTS="1000", **path),
    ) as job:
        try:
            _drive(job, result, scheduled, baseline, permit, until, "hot" if symmetric else "warm")
        except JobFailed as error:
            result.failure = str(error)
        result.console = job.console_path.read_text(errors="replace")
        result.output = f"{job.last_output(80)}\nrun directory: {result.run_dir}"
    _evaluate(job, result, scheduled, faults, baseline)
    return result


def _drive(
    job: LaunchedJob,
    result: JobResult,
    scheduled: Sequence[ScheduledScenario],
    baseline: RunReports,
    permit: Path,
    until: int,
    ready: str,
) -> None:
    done = FIRST_FAULT_STEP - 1
    for one in scheduled:
        _await_steps(job, done)
        if one.scenario.spares:
            _await_spares(job, ready, one.scenario.spares)
        known = len(job.incidents())
        one.scenario.before_burst(job)
        last = one is scheduled[-1]
        done = until if last else one.end
        _permit(permit, done)
        if not last:
            _await_steps(job, done)
        else:
            code = job.wait_for_exit(timeout_s=LIMIT_S, each_poll=job.reader.poll)
            if code != 0:
                raise JobFailed(f"exit code {code}")
        difference = first_difference(baseline, job.reader.reports, done)
        result.by_scenario[one.scenario.name] = ScenarioResult(
            [], difference, incidents=job.incidents()[known:]
        )


def _evaluate(
    job: LaunchedJob,
    result: JobResult,
    scheduled: Sequence[ScheduledScenario],
    faults: Sequence[str],
    baseline: RunReports,
) -> None:
    result.incidents = job.incidents()
    comparison = compare(baseline, job.reader.reports)
    result.difference = comparison.difference
    all_faults = find_injections([parse_fault(fault) for fault in faults], job.run_dir, result.incidents)
    targets = {strike.worker for strike in all_faults}
    begin = 0
    for one in scheduled:
        injected = all_faults[begin : begin + len(one.faults)]
        begin += len(one.faults)
        if one.scenario.name in result.by_scenario:
            outcome = result.by_scenario[one.scenario.name]
            outcome.injected = injected
            outcome.missed = [
                text
                for strike in injected
                if strike.fault.kind != "miss" and (text := wrong_location(strike, job.run_dir))
            ]
            if one.faults:
                numbers = {strike.incident for strike in injected}
                outcome.incidents = [i for i in result.incidents if i["number"] in numbers]
    victims = [victim["worker"] for incident in result.incidents for victim in incident.get("victims", ())]
    result.false_positives = [worker for worker in victims if worker not in targets]


def wrong_location(strike: Injection, run_dir: Path) -> str:
    """Return an error message if the victim died at the wrong point, otherwise an empty string."""
    left = (run_dir / "evidence").glob(f"worker-{strike.worker}-*/summary.json")
    seen = {(one["step"], one["phase"]) for one in (json.loads(path.read_text()) for path in left)}
    steps = {0, strike.fault.step} if strike.fault.at == "transfer_target" else {strike.fault.step}
    if strike.fault.at == "random":  # timer-driven, so it can be a step or two late on a busy machine
        return "" if seen else f"{strike.fault}: nothing is known about worker {strike.worker}"
    if seen and all(step in steps and phase in PHASES[strike.fault.at] for step, phase in seen):
        return ""
    return f"{strike.fault}: worker {strike.worker} was at {seen or 'an unknown place'}"


def first_difference(baseline: RunReports, run: RunReports, end: int) -> str:
    """Describe the first bitwise difference on any rank before step `end`, or return an empty string."""
    for rank in baseline.ranks():
        ours, theirs = baseline.counted(rank), run.counted(rank)
        for step in range(end):
            if step not in theirs:
                return f"step {step}, rank {rank}: no report"
            one, other = (
                {name: value.hex() for name, value in lines[step].values.items()} for lines in (ours, theirs)
            )
            if one != other:
                return f"step {step}, rank {rank}: {dict(ours[step].values)} and {dict(theirs[step].values)}"
    return ""


def _permit(permit: Path, steps: int) -> None:
    draft = permit.with_suffix(".draft")
    draft.write_text(str(steps))
    draft.rename(permit)


def _await_steps(job: LaunchedJob, steps: int) -> None:
    """Wait until every rank has reported `steps` steps."""

    def done() -> bool:
        job.reader.poll()
        newest = [job.newest(rank) for rank in range(job.ranks)]
        return all(line is not None and line.step >= steps - 1 for line in newest)

    job.wait_until(done, timeout_s=LIMIT_S, what=f"all ranks to have done {steps} steps")


def _await_spares(job: LaunchedJob, ready: str, count: int) -> None:
    polled_s = 0.0

    def enough_spares() -> bool:
        nonlocal polled_s
        if time.monotonic() - polled_s < POLL_INTERVAL_S:
            return False
        polled_s = time.monotonic()
        return list(job.spares().values()).count(ready) >= count

    job.wait_until(enough_spares, timeout_s=LIMIT_S, what=f"{count} spares that are {ready}")
