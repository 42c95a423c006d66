"""Run the baseline jobs and the fault-injected job of `keepstep prove`, and judge the result.

Two baselines are `keepstep run` jobs. An unmodified script has a third one, under torchrun. A run is skipped if the
earlier ones already decide the result. If the baselines differ, `repeated_steps` judges the run with faults.
"""

from __future__ import annotations

import json
import math
import re
import time
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from keepstep.client.step_reports import recomputation
from keepstep.core.faults import NAN_FAULT, Fault
from keepstep.core.text import counted
from keepstep.errors import KeepstepError
from keepstep.escaping import for_log
from keepstep.exit_codes import EXIT_DIFFERENT, EXIT_FAULT_NOT_INJECTED, EXIT_IDENTICAL, EXIT_NONDETERMINISTIC
from keepstep.launcher.tracebacks import REPEATED
from keepstep.platforms.gpu_sharing import LIMITS
from keepstep.system.paths import exists
from keepstep.tools.local_job import GpuSharing, JobFailed, LaunchedJob
from keepstep.tools.prove.compare import (
    Death,
    RunDifference,
    first_call_difference,
    first_difference,
    same_state,
    usual_cause,
)
from keepstep.tools.prove.faults import Injection, beyond_the_end, deaths, find_injections
from keepstep.tools.prove.record import RunRecord, read_suspects
from keepstep.tools.prove.repeated_steps import (
    CONCLUSIONS,
    RecoveryComparison,
    describe_incident,
    judge_recoveries,
)
from keepstep.tools.prove.torchrun import record_under_torchrun
from keepstep.tools.prove.view import ProveView

NO_LIMIT_S = 30 * 86_400.0
# The default time limit with faults: a constant plus a multiple of the baseline's duration.
FAULT_RUN_LIMIT_S, FAULT_RUN_LIMIT_FACTOR = 300.0, 10.0
BASELINE_RUNS = ("undisturbed-1", "undisturbed-2")
TORCHRUN_RUN = "torchrun"
FAULT_RUN = "with-faults"
RUNS = (*BASELINE_RUNS, TORCHRUN_RUN, FAULT_RUN)
SHOWN_LINE = re.compile(
    r"keepstep: (a spare takes |spares take |generation |incident |error: |warning: |.*: all ranks start at )"
)
# The workers' output is not shown, and the proof itself explains a fault that was not injected.
HIDDEN_TEXTS = (REPEATED, "warning: KEEPSTEP_FAULTS ")
NOT_INJECTED = "Inconclusive: a fault was not injected."
RECOVERY_NEEDS = "Recovery needs a surviving replica of every shard (see `keepstep replicas`) and a fault in step 2 or later."


class Inconclusive(KeepstepError):  # noqa: N818  # an outcome rather than a bug
    """A run failed for a reason other than the injected faults. The message says which run and why."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProofRequest:
    """The script to test and the faults to inject. A comparison of repeated steps uses `faults_after_loss`."""

    script: str
    module: bool = False
    args: tuple[str, ...]
    ranks: int
    spares: int
    faults: Sequence[Fault]
    faults_after_loss: Sequence[Fault]
    ignored: frozenset[str]
    limit_s: float | None
    max_steps: float = math.inf
    sharing: GpuSharing | None = None


@dataclass(slots=True, kw_only=True)
class Proof:
    """The result of `keepstep prove`. `identical` is None if it is inconclusive.

    `equals_torchrun` is None if that was not compared. For an unmodified script, `torchrun_error` then says why.
    Only a script that is not `deterministic` has a `comparison`, and its `first_difference` is that of the baselines.
    """

    steps: int
    stopped_early: bool = False
    is_transparent: bool = False
    has_shared_gpus: bool = False
    deterministic: bool = True
    comparison: RecoveryComparison | None = None
    equals_torchrun: bool | None = None
    torchrun_error: str | None = None
    identical: bool | None = None
    first_difference: RunDifference | None = None
    cause: str = ""
    injections: list[Injection] = field(default_factory=list)
    incidents: list[dict[str, Any]] = field(default_factory=list)
    recomputed_steps: int = 0
    committed_steps_lost: int = 0
    faulted_exit_code: int = 0
    last_output: str = ""
    suspects: list[dict[str, Any]] = field(default_factory=list)

    @property
    def lost_progress(self) -> bool:
        """Whether the job restarted. A deterministic script then reaches the same result without any recovery."""
        rolled_back = any(incident.get("resolution") == "rollback" for incident in self.incidents)
        return rolled_back or self.committed_steps_lost > 0

    @property
    def exit_code(self) -> int:
        if not self.deterministic:
            return EXIT_DIFFERENT if self.identical is False else EXIT_NONDETERMINISTIC
        if self.first_difference is not None or self.lost_progress:
            return EXIT_DIFFERENT
        return EXIT_IDENTICAL if self.identical else EXIT_FAULT_NOT_INJECTED

    def as_json(self) -> dict[str, Any]:
        difference = self.first_difference
        return {
            "deterministic": self.deterministic,
            "equals_torchrun": self.equals_torchrun,
            "identical": self.identical,
            "first_difference": None if difference is None else difference.as_json(),
            "comparison": None if self.comparison is None else asdict(self.comparison),
            "usual_cause": self.cause or None,
            "faults": [injection.as_json() for injection in self.injections],
            "steps": self.steps,
            "stopped_early": self.stopped_early,
            "incidents": self.incidents,
            "recomputed_steps": self.recomputed_steps,
            "committed_steps_lost": self.committed_steps_lost,
            "lost_progress": self.lost_progress,
            "suspects": self.suspects,
            "shared_gpu": LIMITS if self.has_shared_gpus else None,
        }


@dataclass(frozen=True, slots=True, kw_only=True)
class FinishedRun:
    """A finished job."""

    record: RunRecord
    exit_code: int
    seconds: float
    incidents: list[dict[str, Any]]
    last_output: str


def run_proof(request: ProofRequest, folder: Path, view: ProveView) -> Proof:
    """Execute the runs that are needed. Raises Inconclusive if one fails independently of the faults."""
    baselines = [
        _run_baseline(request, folder / name, view, number) for number, name in enumerate(BASELINE_RUNS, 1)
    ]
    first, second = (run.record for run in baselines)
    proof = Proof(steps=first.steps, injections=[Injection(fault=fault) for fault in request.faults])
    proof.stopped_early = bool(first.past_limit)
    proof.has_shared_gpus = request.sharing is not None
    difference = _compare(first, second)
    if difference is not None:
        proof.deterministic = False
        proof.first_difference = difference
        proof.cause = usual_cause(difference, state_agrees=same_state(first, second))
    if any(beyond_the_end(fault, first.steps) for fault in request.faults):
        return proof  # a fault cannot be injected, so further runs would prove nothing
    limit_s = request.limit_s or FAULT_RUN_LIMIT_S + FAULT_RUN_LIMIT_FACTOR * max(
        run.seconds for run in baselines
    )
    calls = RunRecord(folder / BASELINE_RUNS[0] / "calls")
    calls.poll()
    proof.is_transparent = bool(calls.digests)  # only transparent mode writes these
    if proof.is_transparent and proof.deterministic:
        _compare_with_torchrun(request, calls, folder, view, proof, limit_s)
    if proof.equals_torchrun is False:
        proof.identical = False
        return proof
    faults = request.faults_after_loss if proof.is_transparent and not proof.deterministic else request.faults
    view.begin("with faults", first.steps)
    faulted = _run(request, folder / FAULT_RUN, view, limit_s=limit_s, faults=faults)
    proof.injections = find_injections(faults, folder / FAULT_RUN, faulted.incidents)
    proof.suspects = read_suspects(folder / BASELINE_RUNS[0], folder / FAULT_RUN)
    _judge(proof, first, faulted)
    return proof


def _judge(proof: Proof, baseline: RunRecord, faulted: FinishedRun) -> None:
    """Record in `proof` the result of the run with faults. Raises Inconclusive if it failed before any."""
    proof.incidents = faulted.incidents
    proof.faulted_exit_code = faulted.exit_code
    proof.last_output = faulted.last_output
    twice = recomputation(faulted.record.lines)
    proof.recomputed_steps = max(twice.recomputed_steps, _sum(faulted.incidents, "steps_recomputed"))
    proof.committed_steps_lost = max(twice.committed_steps_lost, _sum(faulted.incidents, "steps_lost"))
    if faulted.exit_code != 0 and not any(injection.worker is not None for injection in proof.injections):
        raise Inconclusive(
            f"the run with faults exited with code {faulted.exit_code} before any fault was injected; "
            f"its last output:\n{faulted.last_output}"
        )
    if not proof.deterministic:
        proof.comparison = judge_recoveries(
            faulted.incidents, proof.injections, has_failed=faulted.exit_code != 0 or proof.lost_progress
        )
        proof.identical = False if proof.comparison.is_failure else None
        return
    if faulted.exit_code != 0:
        proof.first_difference = RunDifference(
            what="exit", name="exit code", expected="0", found=str(faulted.exit_code)
        )
    else:
        proof.first_difference = _compare(baseline, faulted.record, deaths(faulted.incidents))
    if proof.first_difference is not None or proof.lost_progress:
        proof.identical = False
    elif all(injection.injected for injection in proof.injections):
        proof.identical = True


def _compare_with_torchrun(
    request: ProofRequest, protected: RunRecord, folder: Path, view: ProveView, proof: Proof, limit_s: float
) -> None:
    """Record in `proof` whether the first baseline's calls, `protected`, equal those of a run without Keepstep."""

    def is_enough(record: RunRecord) -> bool:
        view.reached(record.steps)
        return proof.stopped_early and all(
            len(record.digests.get(rank, ())) >= len(calls) for rank, calls in protected.digests.items()
        )

    view.begin("under torchrun", protected.steps)
    started_s = time.monotonic()
    command = [*(["-m"] if request.module else []), request.script, *request.args]
    try:
        record = record_under_torchrun(
            command,
            folder / TORCHRUN_RUN,
            ranks=request.ranks,
            limit_s=limit_s,
            is_enough=is_enough,
            shared_gpus=request.sharing.gpus if request.sharing else 0,
        )
    except JobFailed as error:  # a script may need the variables that Keepstep sets
        proof.torchrun_error = str(error)
    else:
        proof.first_difference = first_call_difference(record, protected, stopped_early=proof.stopped_early)
        proof.equals_torchrun = proof.first_difference is None
    view.end(time.monotonic() - started_s)


def _compare(expected: RunRecord, found: RunRecord, lost: Collection[Death] = ()) -> RunDifference | None:
    try:
        return first_difference(expected, found, lost)
    except ValueError as error:
        raise Inconclusive(
            f"{error}: does the script call init_process_group and optimizer.step(), or else "
            "keepstep.init(), run.protect() and run.steps()?"
        ) from None


def _run_baseline(request: ProofRequest, run_dir: Path, view: ProveView, number: int) -> FinishedRun:
    view.begin(f"baseline, {number} of 2", None)
    run = _run(request, run_dir, view, limit_s=request.limit_s or NO_LIMIT_S)
    if run.exit_code != 0:
        raise Inconclusive(
            f"without faults, the script exits with code {run.exit_code}; its last output:\n{run.last_output}"
        )
    if run.incidents:
        raise Inconclusive(f"a baseline run had an incident: {run.incidents[0].get('reason', '')}")
    return run


def _run(
    request: ProofRequest, run_dir: Path, view: ProveView, *, limit_s: float, faults: Sequence[Fault] = ()
) -> FinishedRun:
    """Run one job to its end, or until it has passed `max_steps`. A baseline run has no `faults` and needs no spares."""
    record = RunRecord(run_dir, ignored=request.ignored, max_steps=request.max_steps)
    started_s = time.monotonic()
    injects_nan = any(fault.kind == NAN_FAULT for fault in request.faults)
    with LaunchedJob(
        request.script,
        request.args,
        module=request.module,
        ranks=request.ranks,
        spares=request.spares if faults else 0,
        run_dir=run_dir,
        environment={
            **(request.sharing.variables if request.sharing else {}),
            "KEEPSTEP_FINGERPRINT": "steps",
            "KEEPSTEP_FINGERPRINT_CALLS": str(request.max_steps) if run_dir.name == BASELINE_RUNS[0] else "",
            "KEEPSTEP_FAULTS": json.dumps([str(fault) for fault in faults]),
            **({"KEEPSTEP_ON_NAN": "retry"} if injects_nan else {}),
            "KEEPSTEP_SHUTDOWN_TIMEOUT": "0",  # SIGKILL, so that signal handlers save nothing for the next run
        },
    ) as job:

        def is_over() -> bool:
            code = job.exit_code  # read first: a job that has exited writes nothing more
            record.poll()
            view.reached(record.steps)
            for text in job.console_lines():
                if SHOWN_LINE.match(text) and not any(hidden in text for hidden in HIDDEN_TEXTS):
                    view.note(text.removeprefix("keepstep: "))
            return code is not None or is_far_enough()

        def is_far_enough() -> bool:
            if len(record.past_limit) < request.ranks:
                return False
            return all(incident["state"] != "open" for incident in job.incidents())

        ending = ""
        try:
            job.wait_until(is_over, timeout_s=limit_s, what="the job to end", ended_is_failure=False)
            code = 0 if len(record.past_limit) == request.ranks else job.exit_code or 0
            job.end()
        except JobFailed as error:
            if not faults:
                raise Inconclusive(str(error)) from None
            view.note(f"the run did not finish within {limit_s:.0f} s: stopping it")
            job.end()
            code = job.exit_code if job.exit_code is not None else -1
            ending = str(error)
        view.end(time.monotonic() - started_s)
        ledger = run_dir / "ledger.sqlite"
        return FinishedRun(
            record=record,
            exit_code=code,
            seconds=time.monotonic() - started_s,
            incidents=job.incidents() if exists(ledger) else [],
            last_output=ending or job.last_output(),
        )


def _sum(incidents: Sequence[dict[str, Any]], name: str) -> int:
    return sum(int(incident.get(name) or 0) for incident in incidents)


# ---- output -----------------------------------------------------------------------------------------


def describe_result(request: ProofRequest, proof: Proof) -> list[str]:
    """Describe the result for the user. The first line is the conclusion."""
    return [*_describe_comparison(request, proof), *([LIMITS] if proof.has_shared_gpus else [])]


def _describe_comparison(request: ProofRequest, proof: Proof) -> list[str]:
    difference = proof.first_difference
    if not proof.deterministic:
        return _describe_nondeterministic(proof)
    if proof.equals_torchrun is False:
        return [
            "Not identical: even without faults, the script's results differ from those under torchrun.",
            f"first difference: {difference}, counting each call of optimizer.step() as a step",
            "Unless the script depends on its launcher's variables, report this to Keepstep's maintainers.",
        ]
    missed = _describe_missed(proof)
    cost = _describe_cost(proof)
    reasons = [
        f"  {incident.get('reason', '')}"
        + (f" (unverified at the time: {why})" if (why := incident.get("unverified")) else "")
        for incident in proof.incidents
    ]
    suspects = _describe_suspects(proof)
    if difference is not None and difference.what == "exit":
        return [
            f"Not identical: with faults, the run exits with code {difference.found}.",
            cost,
            *reasons,
            *suspects,
            *for_log(f"its last output:\n{proof.last_output}"),
        ]
    if difference is not None:
        return [f"Not identical: the first difference is {difference}.", cost, *reasons, *missed, *suspects]
    if proof.lost_progress:
        return [
            "Not recovered: the job restarted and lost progress. The results match only because it repeated those steps.",
            cost,
            *reasons,
            *missed,
            RECOVERY_NEEDS,
        ]
    if not proof.identical:
        return [NOT_INJECTED, *missed]
    if proof.equals_torchrun:
        reasons.append("The baseline equals a run under torchrun, without Keepstep.")
    if proof.torchrun_error is not None:
        reasons.append(
            f"warning: both baselines ran with Keepstep, because {proof.torchrun_error}. --keep saves its output."
        )
    return [
        f"Identical: {proof.steps} steps on {request.ranks} ranks; every reported value and every "
        "tensor after every step match the baseline run bit for bit.",
        cost,
        *reasons,
        *(
            [
                "The script has more steps: use --compare-steps N to compare further, or --compare-steps 0 for the whole run."
            ]
            if proof.stopped_early
            else []
        ),
    ]


def _describe_nondeterministic(proof: Proof) -> list[str]:
    comparison = proof.comparison
    missed = _describe_missed(proof)
    if comparison is None or (missed and not comparison.is_failure):
        lines = [NOT_INJECTED]
        advice = None
    else:
        lines = [CONCLUSIONS[comparison.result]]
        advice = (
            RECOVERY_NEEDS if proof.lost_progress else comparison.advice(is_transparent=proof.is_transparent)
        )
    if proof.incidents:
        lines.append(_describe_cost(proof))
    for incident in proof.incidents:
        lines += describe_incident(incident)
    lines += missed + _describe_suspects(proof)
    if advice is not None:
        lines.append(advice)
    lines += [
        "The script is not deterministic: two baseline runs differ, so no run can be compared with them.",
        f"first difference: {proof.first_difference}",
        f"usual cause:      {proof.cause}",
    ]
    if code := proof.faulted_exit_code:
        lines += for_log(
            f"With faults, the run exits with code {code}; its last output:\n{proof.last_output}"
        )
    return lines


def _describe_missed(proof: Proof) -> list[str]:
    return [why for injection in proof.injections if (why := injection.why_not_injected(proof.steps))]


def _describe_cost(proof: Proof) -> str:
    return (
        f"{counted(len(proof.incidents), 'incident')}, "
        f"{counted(proof.committed_steps_lost, 'committed step')} lost, {proof.recomputed_steps} recomputed"
    )


def _describe_suspects(proof: Proof) -> list[str]:
    return [
        f"suspect: `{suspect['name']}` is not registered and carries state across iterations of the loop at "
        f"{suspect['location']}. {suspect['fix']}"
        for suspect in proof.suspects
    ]
