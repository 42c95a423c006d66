"""Recovery time: from the signal that fails a worker to the next new step of its rank.

Jobs run under `keepstep run` and receive real signals at random points in a step, one worker at a time.
Multi-node jobs lose whole nodes, which are killed or partitioned (support/node_loss.py). Each fault waits
until the spare is ready and the machine is quiet. Every job is compared bit for bit with a baseline run.

The measurement is defined by `keepstep.client.step_reports.kill_to_next_new_step_s`. Jobs have default flags,
except that a quick run preloads torch. On a noisy machine the default health policy may migrate a slow rank,
which uses up the spare that the next fault needs. Such a job is repeated, and counted in `repeated_jobs`.
"""

from __future__ import annotations

import contextlib
import random
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1]))  # the repository root

from benchmarks.support import node_loss
from benchmarks.support.common import Options, start, table, write_results
from benchmarks.support.node_loss import CUTS, NODES, NodeKill, NodePartition, lose_nodes, nodes_job
from benchmarks.support.permit import permit_steps
from benchmarks.support.prefork import prefork_servers
from keepstep.client.step_reports import RunReports, compare, kill_to_next_new_step_s, recomputation
from keepstep.ledger.incidents import read_incidents
from keepstep.tools.local_job import JobFailed, LaunchedJob, SentSignal
from tests.support.cluster import Cluster
from tests.support.network import Network, NetworkUnavailableError, network

JOB = Path(__file__).resolve().parent / "workloads" / "recovery_job.py"
BURST_STEPS = {"ddp": 45, "hsdp": 21}
QUICK_BURST_STEPS = {"ddp": 12, "hsdp": 12}
BEFORE_FAULT = 2 / 3  # of a burst; the rest is permitted after the fault, so that there is always a next step
EARLIEST, LATEST, QUICK_LATEST = 3, 12, 6  # range of steps in a burst at which the fault is injected
START_LIMIT_S, RESUME_LIMIT_S, END_LIMIT_S = 300.0, 60.0, 300.0
ATTEMPTS = 5  # of a job in which the health policy migrates a rank
SEED = 1
ALL = 1_000_000  # a count that covers all workers
FaultSpec = tuple[str, signal.Signals]  # figure key and signal
ENVIRONMENT = {"KEEPSTEP_FINGERPRINT": "1"}  # a digest after the last step
NODE_LOSS = "node_loss_s"


@dataclass(frozen=True, slots=True, kw_only=True)
class Series:
    """One job and its faults, one per burst.

    `readiness` describes the initial spares. With fewer spares than faults, each fault waits until a new
    spare is as ready as the first. Otherwise each takes the best remaining spare, hot before warm. With
    several `nodes`, a fault takes down a whole node.
    """

    name: str
    parallel: str
    ranks: int
    readiness: tuple[str, ...]
    faults: tuple[FaultSpec, ...]
    max_faults: int  # over all jobs of this parallelism, which share a step count
    burst_steps: int
    latest: int  # the fault is injected before this step of the burst
    nodes: int = 1
    net: Network | None = None  # set if nodes are partitioned

    @property
    def steps(self) -> int:
        return self.burst_steps * (self.max_faults + 1)

    def spares_before(self, burst: int) -> tuple[str, ...]:
        """Return the spares that must be ready before the fault of `burst`."""
        return self.readiness if len(self.readiness) < len(self.faults) else self.readiness[burst - 1 :]

    def permit(self, folder: Path) -> Path:
        return folder / f"{self.name}.permit"

    @property
    def arguments(self) -> list[str]:
        return ["--parallel", self.parallel, "--steps", str(self.steps)]


@dataclass(slots=True)
class Result:
    """Results of one job. `times_s` has one recovery time per fault, by figure key."""

    series: Series
    times_s: dict[str, list[float]] = field(default_factory=dict)
    identical: bool = False
    difference: str | None = None
    committed_steps_lost: int = 0
    recomputed_most: int = 0
    repeated: int = 0


class MigratedError(JobFailed):
    """A job did not go as planned, because the health policy migrated a rank."""


def launch(series: Series, folder: Path, *, with_faults: bool = True) -> LaunchedJob:
    """Start a job for fault injection, or its baseline run."""
    name = series.name if with_faults else f"baseline-{series.parallel}"
    arguments = list(series.arguments)
    if with_faults:
        permit_steps(series.permit(folder), series.burst_steps)
        arguments += ["--permit", str(series.permit(folder))]
        hot = series.readiness.count("hot")
        arguments += ["--hot", str(hot if hot < len(series.readiness) else ALL)] if hot else []
    return LaunchedJob(
        JOB,
        arguments,
        ranks=series.ranks,
        spares=len(series.readiness) if with_faults else 0,
        run_dir=folder / name,
        environment=ENVIRONMENT,
    )


def measure(job: LaunchedJob, series: Series, folder: Path, choice: random.Random) -> Result:
    """Inject one fault in every burst but the first, then let the job finish."""
    permit = series.permit(folder)
    result = Result(series)
    for burst, (figure, number) in enumerate(series.faults, start=1):
        begin = burst * series.burst_steps
        await_quiet(job, series, begin, burst)
        pids = job.workers()  # look them up early: it takes several steps
        permit_steps(permit, begin + int(BEFORE_FAULT * series.burst_steps))
        fault = inject_in_burst(job, series, begin, number, choice, pids)
        permit_steps(permit, begin + series.burst_steps)
        result.times_s.setdefault(figure, []).append(await_new_step(job, fault))
    permit_steps(permit, series.steps)
    code = job.wait_for_exit(timeout_s=END_LIMIT_S, each_poll=job.reader.poll)
    if code != 0:
        raise JobFailed(f"{series.name}: the job exited with code {code}:\n{job.last_output()}")
    incidents = job.incidents()
    if len(incidents) != len(series.faults):
        raise JobFailed(f"{series.name}: {len(series.faults)} signals, {len(incidents)} incidents")
    record_lost_steps(result, job.reader.reports, incidents)
    return result


def launch_nodes(series: Series, folder: Path) -> contextlib.AbstractContextManager[Cluster]:
    script = (str(JOB), *series.arguments, "--hot", str(ALL))
    return nodes_job(script, folder / series.name, ENVIRONMENT, series.burst_steps, series.net)


def launch_any(series: Series, folder: Path) -> contextlib.AbstractContextManager[LaunchedJob | Cluster]:
    return launch(series, folder) if series.nodes == 1 else launch_nodes(series, folder)


def measure_nodes(job: Cluster, series: Series, choice: random.Random) -> Result:
    """Fail one node in every burst but the first."""
    figure, net = series.faults[0][0], series.net
    found = lose_nodes(
        job,
        losses=len(series.faults),
        steps=series.steps,
        burst_steps=series.burst_steps,
        earliest=EARLIEST,
        latest=series.latest,
        choice=choice,
        make_fault=NodeKill if net is None else lambda node: NodePartition(node, net, CUTS[figure]),
    )
    result = Result(series, times_s={figure: found.times_s})
    record_lost_steps(result, job.reports(), found.incidents)
    return result


def record_lost_steps(result: Result, reports: RunReports, incidents: Sequence[Mapping[str, Any]]) -> None:
    """Record lost and recomputed steps, taking the worse count of the step reports and the ledger."""
    twice = recomputation(line for lines in reports.lines.values() for line in lines)
    lost = sum(int(incident["steps_lost"]) for incident in incidents)
    result.committed_steps_lost = max(twice.committed_steps_lost, lost)
    again = max(int(incident["steps_recomputed"]) for incident in incidents)
    result.recomputed_most = max(twice.most_in_a_generation, again)


def await_quiet(job: LaunchedJob, series: Series, steps: int, burst: int) -> None:
    """Wait until every rank has paused after `steps` steps and the required spares are ready."""
    asked_s = 0.0
    wanted = series.spares_before(burst)

    def quiet() -> bool:
        nonlocal asked_s
        job.reader.poll()
        newest = [job.newest(rank) for rank in range(series.ranks)]
        if any(line is None or line.step < steps - 1 for line in newest):
            return False
        if time.monotonic() - asked_s < 0.2:
            return False
        asked_s = time.monotonic()
        return not Counter(wanted) - Counter(job.spares().values())

    job.wait_until(
        quiet, timeout_s=START_LIMIT_S, what=f"{series.ranks} ranks and spares that are {', '.join(wanted)}"
    )


def inject_in_burst(
    job: LaunchedJob,
    series: Series,
    first_step: int,
    number: signal.Signals,
    choice: random.Random,
    pids: Mapping[int, int],
) -> SentSignal:
    """Send the signal to a random rank, at a random point in a random step of the burst."""
    rank = choice.randrange(series.ranks)
    step = first_step + choice.randrange(EARLIEST, series.latest)

    def reached() -> bool:
        job.reader.poll()
        newest = job.newest(rank)
        return newest is not None and newest.step >= step

    job.wait_until(reached, timeout_s=RESUME_LIMIT_S, what=f"step {step}", poll_s=0.001)
    moment_s = time.monotonic() + choice.random() * job.reader.reports.step_time_s(rank)
    job.wait_until(
        lambda: time.monotonic() >= moment_s, timeout_s=10, what="the injection time", poll_s=0.0005
    )
    return job.send_signal(rank, number, pids)


def await_new_step(job: LaunchedJob, fault: SentSignal) -> float:
    took_s: float | None = None

    def resumed() -> bool:
        nonlocal took_s
        job.reader.poll()
        took_s = kill_to_next_new_step_s(job.reader.reports, fault.rank, fault.at_s)
        return took_s is not None

    job.wait_until(resumed, timeout_s=RESUME_LIMIT_S, what=f"rank {fault.rank} to resume")
    assert took_s is not None
    return took_s


def plan(quick: bool, net: Mapping[str, Network]) -> list[Series]:
    """Return the jobs to run. Jobs of one parallelism have the same step count and share a baseline run.

    `net` maps each partition figure to the network of its job.
    """
    kill, stop = signal.SIGKILL, signal.SIGSTOP
    hot_ddp, stopped_ddp = ("ddp3_hot_kill_s", kill), ("ddp3_stop_s", stop)
    warm_ddp, hot_hsdp = ("ddp3_warm_kill_s", kill), ("hsdp4_hot_kill_s", kill)
    lost_node = (NODE_LOSS, kill)
    ddp, hsdp = ("ddp", 3), ("hsdp", 4)
    kinds: list[tuple[int, str, str, int, tuple[str, ...], tuple[FaultSpec, ...]]] = [
        (4, "hsdp4-hot", *hsdp, ("hot",), (hot_hsdp,) * 5),
        (4, "ddp3-hot", *ddp, ("hot",), (*(hot_ddp,) * 5, stopped_ddp)),
        (2, "ddp3-warm", *ddp, ("warm",), (warm_ddp,) * 3),
        (1, "node-loss", *hsdp, ("hot", "hot"), (lost_node,) * 5),
    ]
    kinds += [(1, cut, *hsdp, ("hot", "hot"), ((cut, kill),) * 5) for cut in net]
    if quick:  # all faults are done before the first new spare starts
        kinds = [
            (1, "hsdp4", *hsdp, ("hot",), (hot_hsdp,)),
            (1, "ddp3", *ddp, ("hot", "hot", "warm"), (stopped_ddp, hot_ddp, warm_ddp)),
            (1, "node-loss", *hsdp, ("hot", "hot"), (lost_node,)),
        ]
    most: dict[str, int] = {}
    for _, _, parallel, _, _, faults in kinds:
        most[parallel] = max(most.get(parallel, 0), len(faults))
    return [
        Series(
            name=f"{name}-{number}",
            parallel=parallel,
            ranks=ranks,
            readiness=readiness,
            faults=faults,
            max_faults=most[parallel],
            burst_steps=(QUICK_BURST_STEPS if quick else BURST_STEPS)[parallel],
            latest=QUICK_LATEST if quick else LATEST,
            nodes=NODES if faults[0][0] in (NODE_LOSS, *net) else 1,
            net=net.get(faults[0][0]),
        )
        for count, name, parallel, ranks, readiness, faults in kinds
        for number in range(count)
    ]


def run_all(series: list[Series], at_once: int) -> list[Result]:
    """Run the jobs `at_once` at a time, and compare each with its baseline."""
    choice = random.Random(SEED)
    results: list[Result] = []
    with tempfile.TemporaryDirectory(prefix="keepstep-recovery-") as name, contextlib.ExitStack() as running:
        folder = Path(name)
        baselines = {
            one.parallel: running.enter_context(launch(one, folder, with_faults=False))
            for one in {one.parallel: one for one in series}.values()
        }
        for begin in range(0, len(series), at_once):
            for attempt in range(ATTEMPTS):
                place = folder / f"{begin}-{attempt}"
                try:
                    batch = run_batch(series[begin : begin + at_once], place, baselines, choice)
                    break
                except MigratedError as error:
                    if attempt == ATTEMPTS - 1:
                        raise
                    print(f"{error}; repeating the job", flush=True)
            for result in batch:
                result.repeated = attempt
                results.append(result)
                print(progress(result, len(results), len(series)), flush=True)
    return results


def run_batch(
    batch: Sequence[Series], folder: Path, baselines: Mapping[str, LaunchedJob], choice: random.Random
) -> list[Result]:
    """Start the jobs together, and inject faults into one while the others pause."""
    folder.mkdir()
    results = []
    with contextlib.ExitStack() as started:
        jobs = [started.enter_context(launch_any(one, folder)) for one in batch]
        finish_baselines(baselines)  # they are not timed, and must not disturb a recovery
        for one, job in zip(batch, jobs, strict=True):  # wait until all jobs are quiet
            await_first_pause(job, one)
        for one, job in zip(batch, jobs, strict=True):
            result = measure_any(job, one, folder, choice)
            compared = compare(baselines[one.parallel].reader.reports, reports_of(job))
            result.identical, result.difference = compared.identical, compared.difference
            results.append(result)
    return results


def measure_any(job: LaunchedJob | Cluster, series: Series, folder: Path, choice: random.Random) -> Result:
    """Inject the job's faults. Raises JobFailed, or MigratedError if a migration explains the failure."""
    try:
        if isinstance(job, LaunchedJob):
            return measure(job, series, folder, choice)
        return measure_nodes(job, series, choice)
    except JobFailed as error:
        incidents = read_incidents(job.run_dir if isinstance(job, LaunchedJob) else job.run.path)
        if any((incident.get("evidence") or {}).get("moves") for incident in incidents):
            raise MigratedError(f"{series.name}: the health policy migrated a rank") from error
        raise


def progress(result: Result, done: int, total: int) -> str:
    """Return the progress line of a finished job. A full run has 14 jobs of about a minute each."""
    times = (f"{time_s:.2f}" for times_s in result.times_s.values() for time_s in times_s)
    outcome = "identical" if result.identical else f"NOT identical: {result.difference}"
    return f"[{done}/{total}] {result.series.name}: {' '.join(times)} s, {outcome}"


def await_first_pause(job: LaunchedJob | Cluster, series: Series) -> None:
    if isinstance(job, LaunchedJob):
        await_quiet(job, series, series.burst_steps, 1)
    else:
        node_loss.await_quiet(job, series.burst_steps)


def reports_of(job: LaunchedJob | Cluster) -> RunReports:
    return job.reader.reports if isinstance(job, LaunchedJob) else job.reports()


def finish_baselines(baselines: Mapping[str, LaunchedJob]) -> None:
    for parallel, job in baselines.items():
        if job.wait_for_exit(timeout_s=END_LIMIT_S) != 0:
            raise JobFailed(f"the {parallel} baseline run failed:\n{job.last_output()}")
        job.reader.poll()


def times_by_figure(results: list[Result]) -> dict[str, list[float]]:
    found: dict[str, list[float]] = {}
    for one in results:
        for figure, times_s in one.times_s.items():
            found.setdefault(figure, []).extend(times_s)
    return found


def figures(results: list[Result]) -> dict[str, float]:
    """Return the figures, under the keys that the README and the JSON file use."""
    times = times_by_figure(results)
    found: dict[str, float] = {figure: median(times_s) for figure, times_s in times.items()}
    lost = {figure: times_s for figure, times_s in times.items() if figure in (NODE_LOSS, *CUTS)}
    found |= {f"{figure.removesuffix('_s')}_max_s": max(times_s) for figure, times_s in lost.items()}
    found["nodes_lost"] = sum(map(len, lost.values()))
    found["kills"] = sum(map(len, times.values())) - found["nodes_lost"]
    found["runs"] = len(results)
    found["repeated_jobs"] = sum(one.repeated for one in results)
    found["identical_runs"] = sum(one.identical for one in results)
    found["committed_steps_lost"] = sum(one.committed_steps_lost for one in results)
    found["recomputed_max"] = max(one.recomputed_most for one in results)
    return found


def main(options: Options) -> None:
    with contextlib.ExitStack() as machines:
        net = {}
        if options.quick:
            print("a quick run uses --preload; a full run does not", flush=True)
            machines.enter_context(prefork_servers())
        else:
            try:
                net = {figure: machines.enter_context(network()) for figure in CUTS}
            except NetworkUnavailableError as error:
                print(f"skipping network partitions: {error}", file=sys.stderr)
        series = plan(options.quick, net)
        results = run_all(series, at_once=len(series) if options.quick else 1)
    rows = [
        (figure, len(times_s), median(times_s), min(times_s), max(times_s))
        for figure, times_s in times_by_figure(results).items()
    ]
    print(table(("signal to the next new step", "faults", "median s", "min s", "max s"), rows))
    found = figures(results)
    print(
        f"\n{found['identical_runs']:.0f} of {found['runs']:.0f} fault-injected jobs match the baseline bit for bit; "
        f"committed steps lost {found['committed_steps_lost']:.0f}; "
        f"most steps recomputed per fault {found['recomputed_max']:.0f}"
    )
    for one in results:
        if not one.identical:
            print(f"{one.series.name}: {one.difference}")
    write_results(options, found, {"choice": SEED}, ("psutil",))


if __name__ == "__main__":
    start(main, __doc__)
