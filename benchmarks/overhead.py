"""What Keepstep costs while nothing fails: step time under it, divided by that of plain DDP.

Three whole jobs live at the same time and train by turns, so that whatever else the machine does meets all of
them. Two run under torchrun and never import Keepstep, one under `keepstep run`, with its agent and controller. A
step is timed on rank 0, from the head of its iteration to the head of the next; the first steps of a turn and the
first turn are left out. Each turn gives the median of its steps. With --quick, where most of the time goes into
starting jobs, the same ones train a small and a large model by turns.

A core that others share changes its speed by up to a factor of two, several times a second or once in some seconds
(measured with a loop that does nothing else). So turns are as short as they can be: a round is one turn of each job,
its ratio that of Keepstep's turn to the mean of both plain ones, and the figure the median over hundreds of rounds.
The two plain jobs are the same in everything: how far apart they come out is printed beside the ratio, since a cost
below that is none that one run can show. Rounds are spread over several groups of three new jobs each, for what a
process keeps for life, such as where its memory lies.

All jobs get the same number of threads and the same settings of the C library, without which it returns memory to the
kernel after some steps and not after others. It asks for large pages: with small ones the steps of the larger model
took a quarter longer.

Keepstep runs gloo's threads under SCHED_BATCH, which shortens steps on busy cores. Under `chrt --batch 0` the plain jobs
have that, too, and the ratio shows the cost of protection alone.

With more than one node a step also waits for another node's word on its record: see acknowledgement.py.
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

from common import Options, conclude, start, table

JOB = Path(__file__).resolve().parent / "overhead_job.py"
RANKS = 2
JOBS = ("plain", "keepstep", "plain again")
SETTINGS = {
    "OMP_NUM_THREADS": "1",
    "MALLOC_MMAP_THRESHOLD_": str(1 << 30),
    "MALLOC_TRIM_THRESHOLD_": str(4 << 30),
    "MALLOC_TOP_PAD_": str(64 << 20),
    "GLIBC_TUNABLES": "glibc.malloc.hugetlb=1",
}
LEFT_OUT_TURNS = 1
POLL_S = 0.003
JOB_LIMIT_S = 900.0
WORD = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class Size:
    """A multilayer perceptron, and how many steps of each turn are its own."""

    figure: str
    parameters: str
    width: int
    layers: int
    steps: int
    left_out: int


SIZES = (
    Size(figure="0p8m", parameters="0.8M", width=512, layers=4, steps=10, left_out=2),
    Size(figure="16m", parameters="16M", width=1800, layers=6, steps=2, left_out=1),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How much is measured."""

    groups: int  # for each of `sizes`
    turns: int
    jobs: tuple[str, ...]
    sizes: tuple[tuple[Size, ...], ...]  # those that the same jobs train


WHOLE = Plan(groups=3, turns=60, jobs=JOBS, sizes=tuple((size,) for size in SIZES))
# Without the second plain job its noise stays unknown.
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
        """How much longer the steps of the slower one of two equal jobs took: 0.02 is 2%."""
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
    """The outcome of jobs that lived at the same time, for each size that they trained.

    The launchers' parts of a core are those of their own job's turns.
    """

    rounds: dict[Size, Rounds]
    launcher_cores: float
    torchrun_cores: float


def measure(plan: Plan, sizes: Sequence[Size], folder: Path) -> Group:
    """Run the jobs by turns. Raises RuntimeError, with the end of the output, when one fails."""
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
        launchers = conduct(turns, plan.turns, [job.pid for job in jobs.values()], lambda: check(jobs, logs))
        for name, job in jobs.items():
            if job.wait(60) != 0:
                raise RuntimeError(f"the {name} job ended with {job.returncode}:\n{tail(logs[name])}")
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
    """What starts the ranks of one job, up to the script's own arguments."""
    ranks = ("--nproc-per-node", str(RANKS))
    if name == "keepstep":
        logs = ("--log-dir", str(folder / "run"))
        return [
            *(sys.executable, "-m", "keepstep", "run", *ranks, "--spares", "0", *logs),
            *(str(JOB), "--keepstep"),
        ]
    return [sys.executable, "-m", "torch.distributed.run", "--standalone", *ranks, str(JOB)]


def conduct(turns: Path, rounds: int, launchers: list[int], check_alive: Callable[[], None]) -> list[float]:
    """Open turn after turn as soon as both ranks of the job whose turn it was are done.

    Returns the part of a core that each launcher (a process id) used during its own job's turns.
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
                    raise RuntimeError(f"turn {turn} was not done after {JOB_LIMIT_S:.0f} s")
                time.sleep(POLL_S)
            turns_ns[job] += time.monotonic_ns()
            used_ns[job] += cpu_ns(launchers[job])
            if turn < len(launchers):  # the first turn waits for the ranks to start
                used_ns[job] = turns_ns[job] = 0
        file.seek(0)
        file.write(((rounds + 1) * len(launchers)).to_bytes(WORD, sys.byteorder))  # all may end
    return [used / lasted for used, lasted in zip(used_ns, turns_ns, strict=True)]


def cpu_ns(process: int) -> int:
    """Time on a core of a process's main thread; 0 once it is gone."""
    try:
        return int(Path(f"/proc/{process}/schedstat").read_text().split()[0])
    except OSError:
        return 0


def check(jobs: dict[str, subprocess.Popen[bytes]], logs: dict[str, Path]) -> None:
    for name, job in jobs.items():
        if job.poll() not in (None, 0):
            raise RuntimeError(f"the {name} job ended with {job.returncode}:\n{tail(logs[name])}")


def tail(log: Path, lines: int = 15) -> str:
    return "\n".join(log.read_text(errors="replace").splitlines()[-lines:])


def turn_medians(times: list[float], plan: Plan, sizes: Sequence[Size]) -> dict[Size, list[float]]:
    """A job's median step in each turn, in milliseconds.

    Without the first turn: buckets are rebuilt in it, caches are cold.
    """
    length = sum(size.steps for size in sizes)
    turns = [times[length * number : length * (number + 1)] for number in range(LEFT_OUT_TURNS, plan.turns)]
    medians, begin = {}, 0
    for size in sizes:
        end = begin + size.steps
        medians[size] = [1000 * median(turn[begin + size.left_out : end]) for turn in turns]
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


def main(chosen: Options) -> None:
    plan = QUICK if chosen.quick else WHOLE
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
        "equal jobs differ by",
    )
    print(table(headings, rows))
    print(
        "\nmedians over rounds of jobs that train by turns on the same machine\n"
        f"not in the ratio, since it meets all jobs: agent and controller use {launcher_cores:.1%} of a core "
        f"beside the ranks, torchrun {torchrun_cores:.1%}"
    )
    conclude(chosen, figures)


if __name__ == "__main__":
    start(main, __doc__)
