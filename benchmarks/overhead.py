"""Overhead without failures: step time under Keepstep divided by that of plain DDP.

Three jobs run at once and take turns to train, so that background load affects all of them. Two run under
torchrun and never import Keepstep. One runs under `keepstep run`, with its agent and controller. Rank 0 times
each step from the start of one iteration to the start of the next. Each turn yields its median step. The
first turn and the first steps of every turn are discarded. With --quick, where start-up dominates, the same
jobs train both the small and the large model.

On a shared core, the speed of an empty loop varies by up to 2x, at intervals from fractions of a second to
several seconds, so turns are as short as possible. A round is one turn of each job. Its ratio is Keepstep's
turn divided by the mean of the two plain turns, and the figure is the median over hundreds of rounds. The two
plain jobs are identical, so their difference is printed as the noise floor. Rounds are spread over several
groups of new jobs, to average out per-process effects such as memory placement.

All jobs use the same thread count and malloc settings. Without these, glibc returns memory to the kernel
after some steps but not others. They also request huge pages, without which steps of the larger model took
25% longer.

All threads of all jobs run under SCHED_BATCH. Keepstep would otherwise give it to its own gloo threads alone,
which shortens steps on busy cores and would hide the cost of protection.

With several nodes, a step also waits for the backup node: see acknowledgement.py.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean, median

sys.path.append(str(Path(__file__).resolve().parents[1]))  # the repository root

from benchmarks.support.common import Options, schedule_equally, start, table, write_results

JOB = Path(__file__).resolve().parent / "workloads" / "overhead_job.py"
RANKS = 2
JOBS = ("plain", "keepstep", "plain again")
SETTINGS = {
    "OMP_NUM_THREADS": "1",
    "MALLOC_MMAP_THRESHOLD_": str(1 << 30),
    "MALLOC_TRIM_THRESHOLD_": str(4 << 30),
    "MALLOC_TOP_PAD_": str(64 << 20),
    "GLIBC_TUNABLES": "glibc.malloc.hugetlb=1",
}
WARM_UP_TURNS = 1
POLL_S = 0.003
JOB_LIMIT_S = 900.0
WORD = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class Size:
    """A multilayer perceptron and the number of steps that it trains in each turn."""

    figure: str
    parameters: str
    width: int
    layers: int
    steps: int
    warm_up: int


SIZES = (
    Size(figure="0p8m", parameters="0.8M", width=512, layers=4, steps=10, warm_up=2),
    Size(figure="16m", parameters="16M", width=1800, layers=6, steps=2, warm_up=1),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The jobs, models and repeats to run."""

    groups: int  # for each of `sizes`
    turns: int
    jobs: tuple[str, ...]
    sizes: tuple[tuple[Size, ...], ...]  # each inner tuple is trained by the same jobs


FULL = Plan(groups=3, turns=60, jobs=JOBS, sizes=tuple((size,) for size in SIZES))
# Without the second plain job, noise is not measured.
QUICK = Plan(groups=1, turns=7, jobs=JOBS[:2], sizes=(SIZES,))


@dataclass(frozen=True, slots=True, kw_only=True)
class Rounds:
    """The median step of each job in each round, in milliseconds and in the order of JOBS."""

    times: list[tuple[float, float, float]]

    @property
    def ratio(self) -> float:
        return median(keepstep / fmean((plain, again)) for plain, keepstep, again in self.times)

    @property
    def noise(self) -> float:
        """Relative difference in step time between the two plain jobs (0.02 is 2%)."""
        slower = median(plain / again for plain, _, again in self.times)
        return max(slower, 1 / slower) - 1

    @property
    def plain_ms(self) -> float:
        return median(fmean((plain, again)) for plain, _, again in self.times)

    @property
    def keepstep_ms(self) -> float:
        return median(keepstep for _, keepstep, _ in self.times)


@dataclass(frozen=True, slots=True, kw_only=True)
class Group:
    """Results of one group of concurrent jobs, per model size.

    Each launcher's CPU use is measured during its own job's turns.
    """

    rounds: dict[Size, Rounds]
    launcher_cores: float
    torchrun_cores: float


def measure(plan: Plan, sizes: Sequence[Size], folder: Path) -> Group:
    """Run the jobs in turns. Raise RuntimeError with the tail of the output if one fails."""
    turns = folder / "turns"
    turns.write_bytes(bytes(WORD * (1 + RANKS)))
    results = {name: folder / f"{name}.json" for name in plan.jobs}
    logs = {name: folder / f"{name}.txt" for name in plan.jobs}
    common = ["--jobs", str(len(plan.jobs)), "--turns", str(plan.turns)]
    for size in sizes:
        common += ["--model", str(size.width), str(size.layers), str(size.steps)]
    jobs: dict[str, subprocess.Popen[bytes]] = {}
    try:
        for number, name in enumerate(plan.jobs):
            arguments = ["--turns-file", str(turns), "--job", str(number), "--result", str(results[name])]
            with logs[name].open("wb") as log:
                jobs[name] = subprocess.Popen(
                    [*launcher(name, folder), *arguments, *common],
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=subprocess.STDOUT,
                    env={**os.environ, **SETTINGS},
                )
        launchers = drive_turns(
            turns, plan.turns, [job.pid for job in jobs.values()], lambda: check(jobs, logs)
        )
        for name, job in jobs.items():
            if job.wait(60) != 0:
                raise RuntimeError(f"the {name} job exited with code {job.returncode}:\n{tail(logs[name])}")
    finally:
        for job in jobs.values():
            if job.poll() is None:
                job.terminate()
                job.wait(60)
    medians = [turn_medians(json.loads(results[name].read_text()), plan, sizes) for name in plan.jobs]
    medians += medians[: len(JOBS) - len(medians)]
    return Group(
        rounds={
            size: Rounds(times=list(zip(*(of_job[size] for of_job in medians), strict=True)))
            for size in sizes
        },
        launcher_cores=launchers[1],
        torchrun_cores=launchers[0],
    )


def launcher(name: str, folder: Path) -> list[str]:
    """Return the command that starts a job, without the workload's arguments."""
    ranks = ("--nproc-per-node", str(RANKS))
    if name == "keepstep":
        logs = ("--log-dir", str(folder / "run"))
        return [
            *(sys.executable, "-m", "keepstep", "run", *ranks, *logs),
            *(str(JOB), "--keepstep"),
        ]
    return [sys.executable, "-m", "torch.distributed.run", "--standalone", *ranks, str(JOB)]


def drive_turns(
    turns: Path, rounds: int, launchers: list[int], check_alive: Callable[[], None]
) -> list[float]:
    """Start each turn as soon as both ranks have finished the previous one.

    Returns the fraction of a core that each launcher (given by pid) used during its own job's turns.
    """
    deadline = time.monotonic() + JOB_LIMIT_S
    used_ns, turns_ns = [0] * len(launchers), [0] * len(launchers)
    with turns.open("r+b", buffering=0) as file:
        for turn in range(rounds * len(launchers)):
            job = turn % len(launchers)
            used_ns[job] -= cpu_ns(launchers[job])
            turns_ns[job] -= time.monotonic_ns()
            file.seek(0)
            file.write(turn.to_bytes(WORD, sys.byteorder))
            while True:
                file.seek(WORD)
                words = memoryview(file.read(WORD * RANKS)).cast("Q")
                if min(words) > turn:
                    break
                check_alive()
                if time.monotonic() > deadline:
                    raise RuntimeError(f"turn {turn} did not finish within {JOB_LIMIT_S:.0f} s")
                time.sleep(POLL_S)
            turns_ns[job] += time.monotonic_ns()
            used_ns[job] += cpu_ns(launchers[job])
            if turn < len(launchers):  # the first turn waits for the ranks to start
                used_ns[job] = turns_ns[job] = 0
        file.seek(0)
        file.write(((rounds + 1) * len(launchers)).to_bytes(WORD, sys.byteorder))  # let all jobs exit
    return [used / lasted for used, lasted in zip(used_ns, turns_ns, strict=True)]


def cpu_ns(process: int) -> int:
    """Return the CPU time of a process's main thread, or 0 if it has exited."""
    try:
        return int(Path(f"/proc/{process}/schedstat").read_text().split()[0])
    except OSError:
        return 0


def check(jobs: dict[str, subprocess.Popen[bytes]], logs: dict[str, Path]) -> None:
    for name, job in jobs.items():
        if job.poll() not in (None, 0):
            raise RuntimeError(f"the {name} job exited with code {job.returncode}:\n{tail(logs[name])}")


def tail(log: Path, lines: int = 15) -> str:
    return "\n".join(log.read_text(errors="replace").splitlines()[-lines:])


def turn_medians(times: list[float], plan: Plan, sizes: Sequence[Size]) -> dict[Size, list[float]]:
    """Return a job's median step time in each turn, in milliseconds.

    The first turn is skipped, because caches are cold and DDP rebuilds its buckets.
    """
    length = sum(size.steps for size in sizes)
    turns = [times[length * number : length * (number + 1)] for number in range(WARM_UP_TURNS, plan.turns)]
    medians, begin = {}, 0
    for size in sizes:
        end = begin + size.steps
        medians[size] = [1000 * median(turn[begin + size.warm_up : end]) for turn in turns]
        begin = end
    return medians


def measure_all(plan: Plan) -> list[Group]:
    groups = []
    for sizes in plan.sizes:
        for number in range(plan.groups):
            with tempfile.TemporaryDirectory(prefix="keepstep-overhead-") as name:
                groups.append(measure(plan, sizes, Path(name)))
            ratios = (f"{size.parameters} {rounds.ratio:.3f}" for size, rounds in groups[-1].rounds.items())
            print(f"group {number + 1} of {plan.groups}: {', '.join(ratios)}", file=sys.stderr, flush=True)
    return groups


def main(options: Options) -> None:
    schedule_equally()
    plan = QUICK if options.quick else FULL
    groups = measure_all(plan)
    launcher_cores = median(group.launcher_cores for group in groups)
    torchrun_cores = median(group.torchrun_cores for group in groups)
    figures: dict[str, float] = {"launcher_cores": launcher_cores, "torchrun_cores": torchrun_cores}
    rows: list[tuple[object, ...]] = []
    for size in SIZES:
        found = [group.rounds[size] for group in groups if size in group.rounds]
        each = [rounds.ratio for rounds in found]
        rounds = Rounds(times=[one for rounds in found for one in rounds.times])
        noise = f"{rounds.noise:.1%}" if plan.jobs == JOBS else "?"
        rows.append(
            (
                *(size.parameters, RANKS, len(rounds.times), rounds.plain_ms, rounds.keepstep_ms),
                *(f"{rounds.ratio:.3f}", f"{min(each):.3f} to {max(each):.3f}", noise),
            )
        )
        figures |= {
            f"ratio_{size.figure}": rounds.ratio,
            f"ratio_min_{size.figure}": min(each),
            f"ratio_max_{size.figure}": max(each),
            f"plain_ms_{size.figure}": rounds.plain_ms,
            f"keepstep_ms_{size.figure}": rounds.keepstep_ms,
        }
        if plan.jobs == JOBS:
            figures[f"noise_{size.figure}"] = rounds.noise
    headings = (
        "parameters",
        "ranks",
        "rounds",
        "plain DDP ms",
        "Keepstep ms",
        "ratio",
        "by group",
        "noise",
    )
    print(table(headings, rows))
    print(
        "\nmedians over rounds of jobs that take turns on the same machine, all under SCHED_BATCH\n"
        f"not in the ratio, because it affects all jobs: agent and controller use {launcher_cores:.1%} of a core, "
        f"torchrun {torchrun_cores:.1%}"
    )
    write_results(options, figures)


if __name__ == "__main__":
    start(main, __doc__)
