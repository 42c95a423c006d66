"""What three optimizations gain, each in the situation that it is meant for.

A ratio is the median with the optimization divided by the median without, so less than 1 is a gain. The two
alternate. Run this as an ordinary user, who has fewer rights to change priorities than root.
The machine must be idle, because the agent lowers no priority while its ranks get less than one core.
A quick run starts no jobs, and measures only the transfers.
"""

from __future__ import annotations

import contextlib
import os
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from statistics import mean, median
from unittest import mock

import psutil

sys.path.append(str(Path(__file__).resolve().parents[1]))  # the repository root

from benchmarks.support.common import Options, start, table, write_results
from benchmarks.support.source_rates import SOURCES, copy_target
from benchmarks.support.stepped_job import KEEPSTEP, SCRIPT, STEP_TIMEOUT_S, SteppedJob, stepped_job
from keepstep.wire.memory import background
from tests.support.waiting import wait_until

# Limits of one connection. EC2 has the higher one, at which several sources need two idle cores.
FLOW_GBIT_PER_S = (1, 5)
JOB_REPEATS = 3
UNDISTURBED_STEPS = 30
SETTLING_STEPS = 6  # by then, a rank has asked for its successor

Figures = dict[str, float]


def compare(name: str, measure: Callable[[bool], Mapping[str, float]], repeats: int) -> Figures:
    """Call `measure` with the optimization on and off in turns, and return each result's medians and their ratio."""
    results: dict[bool, list[Mapping[str, float]]] = {True: [], False: []}
    for repeat in range(repeats):
        for is_on in (False, True) if repeat % 2 else (True, False):
            results[is_on].append(measure(is_on))
    figures = {f"{name}_load": os.getloadavg()[0]}
    for key in results[True][0]:
        on = [result[key] for result in results[True]]
        off = [result[key] for result in results[False]]
        print(
            f"{name}, {key}: {min(on):.3g} to {max(on):.3g} on, {min(off):.3g} to {max(off):.3g} off",
            flush=True,
        )
        figures[f"{name}_on_{key}"] = median(on)
        figures[f"{name}_off_{key}"] = median(off)
        figures[f"{name}_{key.removesuffix('_s')}_ratio"] = median(on) / median(off)
    return figures


def launcher(optimization: str, is_on: bool) -> tuple[str, ...]:
    return KEEPSTEP if is_on else ("benchmarks.support.without", optimization, *KEEPSTEP[1:])


def transfers(repeats: int) -> Figures:
    """Compare several sources with one, without and with a limit per connection."""

    def from_sources(is_on: bool) -> Figures:
        return target.copy(sources=SOURCES if is_on else 1)._asdict()

    with copy_target() as target:
        figures = compare("sources_unlimited", from_sources, repeats)
    for gbit_per_s in FLOW_GBIT_PER_S:
        with copy_target(gbit_per_s * 10**9 // 8) as target:
            figures |= compare(f"sources_{gbit_per_s}gbit", from_sources, repeats)
    return figures


def prestart(repeats: int) -> Figures:
    """Compare recoveries of a Trainer job with FSDP2, whose survivor restarts. Both jobs have a fork server."""
    arguments = ("--rows", "2000", "--tiny", "--fsdp")
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        # As on GPUs, the shard group's collectives are not logged.
        stack.enter_context(mock.patch.dict(os.environ, KEEPSTEP_SHARD_LOG_BYTES="0"))
        jobs = {}
        for is_on in (True, False):
            # Drills would take the pauses between a job's turns for long steps, and wait for the next one.
            command = (*launcher("prestart", is_on), "--drill-interval", "0")
            jobs[is_on] = stack.enter_context(stepped_job(folder / str(is_on), command, arguments))
            settle(jobs[is_on])
        return compare("prestart", lambda is_on: restart_in_place(jobs[is_on], is_on), repeats)


def restart_in_place(job: SteppedJob, is_prestarted: bool) -> Figures:
    """Kill rank 1. Returns the time until the step ends, and the CPU time of rank 0's successor within it."""
    step_s = min(job.advance() for _ in range(3))
    before_s = {}
    for process in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            before_s[process.pid] = cpu_s(process)
    survivor = job.reports[0]["pid"]
    wall_s = job.advance(kill_after_s=step_s / 2)
    successor = job.reports[0]["pid"]
    if successor == survivor or (successor in before_s) != is_prestarted:
        raise SystemExit(f"rank 0 did not restart with {is_prestarted=}: {job.status()['incident']}")
    successor_cpu_s = cpu_s(psutil.Process(successor)) - before_s.get(successor, 0.0)
    settle(job)
    return {"wall_s": wall_s, "cpu_s": successor_cpu_s}


def settle(job: SteppedJob) -> None:
    """Train a few steps, and wait until the spare and any successors have finished starting."""

    def is_ready() -> bool:
        return job.is_quiet() and any(worker["state"] == "warm" for worker in job.status()["workers"])

    job.advance_to(job.step + SETTLING_STEPS)
    wait_until(is_ready, STEP_TIMEOUT_S, "the spare and the successors")


def cpu_s(process: psutil.Process) -> float:
    times = process.cpu_times()
    return float(times.user + times.system)


def first_drills(is_on: bool) -> Figures:
    """Train the small GPT. Returns how long its first drills take, and the factor by which they lengthen a step."""
    script = SCRIPT.with_name("short_step_job.py")
    during_s: list[float] = []
    after_s: list[float] = []
    with (
        tempfile.TemporaryDirectory() as folder,
        stepped_job(Path(folder, "job"), launcher("priorities", is_on), (), script) as job,
    ):
        job.advance()
        segment_dir = Path(psutil.Process(job.reports[0]["pid"]).environ()["KEEPSTEP_PAGE"]).parent
        deadline_s = time.monotonic() + STEP_TIMEOUT_S
        while len(after_s) < UNDISTURBED_STEPS:
            if time.monotonic() > deadline_s:
                raise SystemExit(f"the first drills did not end within {STEP_TIMEOUT_S:.0f} s")
            step_s = job.advance()
            if any(mark.kind == background.DRILL and mark.exists for mark in background.marked(segment_dir)):
                # Steps between two drills belong to them, as do those in which one copies and has no mark.
                during_s += [*after_s, step_s]
                after_s.clear()
            elif during_s:
                after_s.append(step_s)
    return {"drills_s": sum(during_s), "slowdown": mean(during_s) / mean(after_s)}


def main(options: Options) -> None:
    # Priorities matter only if the two ranks leave no core idle.
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:2])
    figures = transfers(1 if options.quick else 9)
    if not options.quick:
        figures |= prestart(JOB_REPEATS)
        figures |= compare("priorities", first_drills, JOB_REPEATS)
    print(table(("figure", "value"), list(figures.items())))
    write_results(options, figures)


if __name__ == "__main__":
    start(main, __doc__)
