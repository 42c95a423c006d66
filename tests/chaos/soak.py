"""Soak test: inject random faults, migrations and health signals, and compare each job with its baseline.

Run `python -m tests.chaos.soak --kills 50 [--seed N] [--job N]` or `make soak`. The schedule comes from the
seed (see plan.py), and a failing job prints the command that repeats it. The exact timing within a step is
not reproducible.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path

from benchmarks.support.permit import permit_steps
from keepstep.client.job import RequestFailed, request
from keepstep.client.step_reports import RunReports, compare, recomputation
from keepstep.core.policy.engine import BUDGET_RANKS, MOVES_PER_RANK
from keepstep.errors import UsageError
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import LedgerReader
from keepstep.tools.local_job import JobFailed, LaunchedJob
from keepstep.tools.prove.faults import find_injections
from tests.chaos.plan import BURST_STEPS, Injection, JobPlan, Notice, draw, plans

SCRIPT = Path(__file__).parent / "job.py"
LIMIT_S = 300.0  # for each wait; generous, because nothing is measured
ASK_EVERY_S = 0.3
STEP_S = 0.25
INJECTIONS_PER_JOB = 5

Log = Callable[[str], object]


class SoakFailed(AssertionError):  # noqa: N818 - an outcome
    """A job failed or differed from its baseline. The message ends with the command that repeats it."""


@dataclass(slots=True)
class Totals:
    """Running totals of a soak test."""

    kills: int = 0
    missed: int = 0
    jobs: int = 0
    incidents: int = 0
    recomputed: int = 0
    notices: int = 0  # health signals and migration requests
    moves: int = 0  # completed migrations
    rebuilt: int = 0  # ranks rebuilt by the policy
    injected: list[str] = field(default_factory=list)


def soak(
    folder: Path, seed: int, kills: int, *, injections_per_job: int = INJECTIONS_PER_JOB, log: Log = print
) -> Totals:
    """Run jobs until `kills` faults have been injected. Raises SoakFailed at the first job that differs."""
    count = Totals()
    baselines = Baselines(folder)
    most = 4 + 2 * kills // injections_per_job  # allow extra jobs for faults that never trigger
    for number, plan in enumerate(islice(plans(seed, injections_per_job), most)):
        if count.kills >= kills:
            return count
        one(folder, seed, number, plan, injections_per_job, baselines, count, log)
    if count.kills < kills:
        raise SoakFailed(f"seed {seed}: only {count.kills} of {kills} kills were injected in {most} jobs")
    return count


def one(
    folder: Path,
    seed: int,
    number: int,
    plan: JobPlan,
    injections_per_job: int,
    baselines: Baselines,
    count: Totals,
    log: Log,
) -> None:
    """Run one job. Raises SoakFailed with the command that repeats it."""
    log(str(plan))
    try:
        FaultInjectedJob(plan, folder, seed, count, log).run(baselines)
    except (JobFailed, AssertionError) as error:
        again = f"python -m tests.chaos.soak --seed {seed} --job {number} --injections {injections_per_job}"
        injections = "\n".join(f"  {injection}" for injection in plan.injections)
        raise SoakFailed(f"{plan}\n{injections}\n{error}\nrun directory: {folder}\nrepeat: {again}") from None


class Baselines:
    """Cached baseline runs, one for each kind of job."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._known: dict[tuple[str, int], RunReports] = {}

    def of(self, plan: JobPlan) -> RunReports:
        key = (plan.parallel, plan.steps)
        if key not in self._known:
            run_dir = self._folder / f"reference-{plan.parallel}-{plan.steps}"
            with _launch(plan, run_dir, [], spares=0) as job:
                if (code := job.wait_for_exit(timeout_s=LIMIT_S)) != 0:
                    raise JobFailed(f"the baseline run exited with code {code}:\n{job.last_output()}")
                job.reader.poll()
                self._known[key] = job.reader.reports
        return self._known[key]


def _launch(plan: JobPlan, run_dir: Path, more: list[str], *, spares: int, faults: str = "[]") -> LaunchedJob:
    return LaunchedJob(
        SCRIPT,
        ["--parallel", plan.parallel, "--steps", str(plan.steps), *more],
        ranks=plan.ranks,
        spares=spares,
        run_dir=run_dir,
        environment={
            "KEEPSTEP_FINGERPRINT": "1",
            "KEEPSTEP_FAULTS": faults,
            "KEEPSTEP_MAX_RESTARTS": "1000",
            "OMP_NUM_THREADS": "1",
        },
    )


class FaultInjectedJob:
    """A job that receives an injection in every burst but the first."""

    def __init__(self, plan: JobPlan, folder: Path, seed: int, count: Totals, log: Log) -> None:
        self._plan = plan
        self._folder = folder
        self._count = count
        self._log = log
        self._choice = random.Random(f"{seed}/{plan.name}")
        self._permit = folder / f"{plan.name}.permit"
        self._faulted: set[int] = set()  # workers that may legitimately appear as victims

    def run(self, baselines: Baselines) -> None:
        """Run the job with its faults and compare it with the baseline. Raises JobFailed or AssertionError."""
        plan = self._plan
        baseline = baselines.of(plan)
        faults = [fault for injection in plan.injections for fault in injection.faults]
        more = ["--permit", str(self._permit), *(["--symmetric"] if plan.symmetric else [])]
        self._allow(BURST_STEPS)
        ordered = "[" + ", ".join(f'"{fault}"' for fault in faults) + "]"
        run_dir = self._folder / plan.name
        with _launch(plan, run_dir, more, spares=plan.spares, faults=ordered) as job:
            for burst, injection in enumerate(plan.injections, 1):
                self._await_pause(job, burst * BURST_STEPS)
                if injection.notice is not None and injection.notice.early:
                    self._send_notice(job, injection.notice)
                if injection.awaits_spares:
                    self._await_spares(job)
                if not injection.signal and not injection.faults:
                    self._finish_migration(job, burst * BURST_STEPS)
                self._allow((burst + 1) * BURST_STEPS)
                if injection.notice is not None and not injection.notice.early:
                    self._send_notice(job, injection.notice)
                if injection.signal:
                    self._send_signal(job, injection)
            self._allow(plan.steps)
            code = job.wait_for_exit(timeout_s=LIMIT_S, each_poll=job.reader.poll)
            assert code == 0, f"exit code {code}:\n{job.last_output(40)}"
            self._verify(job, baseline)
        self._count.jobs += 1

    # ---- injection ----

    def _allow(self, steps: int) -> None:
        permit_steps(self._permit, steps)

    def _finish_migration(self, job: LaunchedJob, steps: int) -> None:
        """Permit one step at a time, so that a slow machine keeps up, until no migration is pending."""
        for step in range(steps + 1, steps + BURST_STEPS):
            self._allow(step)
            until_s = time.monotonic() + STEP_S
            while time.monotonic() < until_s:
                if not job.status().get("moves", ()):
                    return
                time.sleep(0.05)

    def _await_pause(self, job: LaunchedJob, steps: int) -> None:
        def paused() -> bool:
            job.reader.poll()
            newest = [job.newest(rank) for rank in range(self._plan.ranks)]
            return all(line is not None and line.step >= steps - 1 for line in newest)

        job.wait_until(paused, timeout_s=LIMIT_S, what=f"all ranks to have finished {steps} steps")

    def _await_spares(self, job: LaunchedJob) -> None:
        """Wait until the spares are ready, or a recovery or migration target is waiting for the paused ranks."""
        ready = "hot" if self._plan.symmetric else "warm"
        asked_s = 0.0

        def there() -> bool:
            nonlocal asked_s
            if time.monotonic() - asked_s < ASK_EVERY_S:
                return False
            asked_s = time.monotonic()
            with contextlib.suppress(UsageError, RequestFailed):  # undo any drain by the policy
                request(RunDirectory(job.run_dir), "/api/undrains", {"node": "node0"})
            status, spares = job.status(), job.spares()
            if (status.get("incident") or {}).get("state") == "open":
                return True
            targets = {move["target"] for move in status.get("moves", ())}
            here = [worker for worker, state in spares.items() if state == ready or worker in targets]
            return len(here) == len(spares) == self._plan.spares

        job.wait_until(there, timeout_s=LIMIT_S, what=f"{self._plan.spares} spares that are {ready}")

    def _send_notice(self, job: LaunchedJob, notice: Notice) -> None:
        """Send a health signal or a migration request. A rejected request is not retried."""
        run, outcome = RunDirectory(job.run_dir), ""
        place = next((row for row in job.status().get("workers", ()) if row["rank"] == notice.rank), None)
        if place is None or place["slot"] is None:
            return
        xid = {"source": "kernel", "kind": "xid", "severity": "critical", "code": notice.xid}
        try:
            if notice.xid:
                request(run, "/api/signals", {"node": place["node"], "slot": place["slot"], **xid})
            else:
                request(run, "/api/moves", {"rank": notice.rank, "reason": "a test", "by": "the soak"})
        except (UsageError, RequestFailed) as error:
            outcome = f" ({error})"
        self._count.notices += 1
        self._log(f"  {notice}{outcome}")

    def _send_signal(self, job: LaunchedJob, injection: Injection) -> None:
        """Send an external signal to a rank or spare."""
        if injection.at_spare:
            for worker in job.spares():
                pid = job.workers().get(worker)
                if pid is not None:
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
                    self._note(f"SIGKILL to spare {worker}", worker)
                    return
            self._miss(f"{injection.description}: there was no spare")
            return

        def reached() -> bool:
            job.reader.poll()
            newest = job.newest(injection.rank)
            return newest is not None and newest.step >= injection.step

        job.wait_until(reached, timeout_s=LIMIT_S, what=f"step {injection.step}", poll_s=0.002)
        moment_s = time.monotonic() + injection.fraction * job.reader.reports.step_time_s(injection.rank)
        job.wait_until(
            lambda: time.monotonic() >= moment_s, timeout_s=LIMIT_S, what="the injection time", poll_s=0.001
        )
        try:
            injected = job.send_signal(injection.rank, signal.Signals[f"SIG{injection.signal}"])
        except (JobFailed, ProcessLookupError):
            if injection.notice is None:
                raise
            self._miss(f"{injection.description}: the worker had just exited")
            return
        newest = job.newest(injection.rank)
        self._note(
            f"{injection.description} (in or after step {newest.step if newest else '?'})", injected.worker
        )

    def _note(self, what: str, worker: int) -> None:
        self._faulted.add(worker)
        self._count.kills += 1
        self._count.injected.append(what)
        self._log(f"  {what}: worker {worker}")

    def _miss(self, what: str) -> None:
        self._count.missed += 1
        self._log(f"  not injected: {what}")

    # ---- verification ----

    def _verify(self, job: LaunchedJob, baseline: RunReports) -> None:
        incidents = job.incidents()
        faults = [fault for injection in self._plan.injections for fault in injection.faults]
        for strike in find_injections(faults, job.run_dir, incidents):
            if strike.injected and strike.worker is not None:
                self._note(f"{strike.fault.kind} {strike.fault}", strike.worker)
            else:
                self._miss(strike.why_not_injected(self._plan.steps))
                if strike.worker is not None:
                    self._faulted.add(strike.worker)
        reports = job.reader.reports
        comparison = compare(baseline, reports)
        assert comparison.identical, f"not identical: {comparison.difference}\n{job.last_output(60)}"
        twice = recomputation(line for lines in reports.lines.values() for line in lines)
        lost = sum(int(incident["steps_lost"]) for incident in incidents)
        assert (lost, twice.committed_steps_lost) == (0, 0), (
            f"committed steps lost: {lost} by the ledger, {twice.committed_steps_lost} by the reports"
        )
        for incident in incidents:
            assert incident["state"] == "closed", f"incident {incident['number']} is still open"
            rebuilt = {v["worker"] for v in incident["victims"] if "was declared lost: " in v["reason"]}
            self._count.rebuilt += len(rebuilt)
            self._count.moves += incident["resolution"] == "moved"
            healthy = [v for v in incident["victims"] if v["worker"] not in self._faulted | rebuilt]
            assert not healthy, f"healthy workers were declared dead: {healthy}"
        self._check_migration_limits(job)
        self._check_no_leaks(job)
        self._count.incidents += len(incidents)
        self._count.recomputed += sum(int(incident["steps_recomputed"]) for incident in incidents)
        self._log(f"  identical: {comparison.steps} steps, {len(incidents)} incidents")

    def _check_migration_limits(self, job: LaunchedJob) -> None:
        """Check the policy's hourly migration limits. No job here lasts an hour."""
        with LedgerReader(job.run_dir / "ledger.sqlite") as reader:
            notes = [entry.value() for entry in reader.entries() if entry.kind == "note"]
        decided = [note for note in notes if note["about"] == "policy" and not note["refused"]]
        moved = [rank for note in decided if note["did"] == "migrate" for rank in note["ranks"]]
        assert len(moved) <= BUDGET_RANKS, moved
        assert all(moved.count(rank) <= MOVES_PER_RANK for rank in moved), moved

    def _check_no_leaks(self, job: LaunchedJob) -> None:
        with LedgerReader(job.run_dir / "ledger.sqlite") as reader:
            names = [entry.value()["job"] for entry in reader.entries() if entry.kind == "job"]
        left = [str(path) for name in names for path in Path("/dev/shm").glob(f"keepstep-{name}*")]
        assert not left, f"left behind in shared memory: {left}"


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.chaos.soak", description=(__doc__ or "").splitlines()[0]
    )
    parser.add_argument("--kills", type=int, default=50)
    parser.add_argument("--seed", type=int, help="seed to repeat [default: random, and printed]")
    parser.add_argument("--job", type=int, help="run only this job of the seed")
    parser.add_argument(
        "--injections", type=int, default=INJECTIONS_PER_JOB, help="injections per job [%(default)s]"
    )
    parser.add_argument("--keep", type=Path, help="parent of the run directories [default: a temporary one]")
    arguments = parser.parse_args()
    seed = random.SystemRandom().randrange(1_000_000) if arguments.seed is None else arguments.seed
    folder = arguments.keep or Path(tempfile.mkdtemp(prefix="keepstep-soak-"))
    folder.mkdir(parents=True, exist_ok=True)
    log = lambda text: print(text, flush=True)  # noqa: E731
    log(f"seed {seed}, run directories under {folder}")
    count = Totals()
    try:
        if arguments.job is None:
            count = soak(folder, seed, arguments.kills, injections_per_job=arguments.injections, log=log)
        else:
            plan = draw(seed, arguments.job, arguments.injections)
            one(folder, seed, arguments.job, plan, arguments.injections, Baselines(folder), count, log)
    except SoakFailed as error:
        log(f"FAILED {error}")
        return 1
    log(summary(seed, count))
    return 0


def summary(seed: int, count: Totals) -> str:
    """Return a one-line summary."""
    return (
        f"seed {seed}: {count.kills} kills in {count.jobs} jobs, all identical; {count.incidents} incidents, "
        f"{count.recomputed} steps recomputed, no committed step lost; {count.missed} faults not injected; "
        f"{count.notices} signals and migration requests: {count.moves} migrations, {count.rebuilt} ranks rebuilt"
    )


if __name__ == "__main__":
    sys.exit(main())
