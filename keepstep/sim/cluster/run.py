"""Runs one or many seeds, catches violations and reports how to reproduce them."""

from __future__ import annotations

import contextlib
import multiprocessing
import shlex
import sys
import traceback
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from keepstep.core.job.machine import JobMachine
from keepstep.core.worker.machine import WorkerMachine
from keepstep.errors import InvariantError
from keepstep.sim.cluster.cluster import Cluster
from keepstep.sim.cluster.scenario import generate_scenario
from keepstep.sim.invariants import Violation


@dataclass(frozen=True, slots=True, kw_only=True)
class SeedOutcome:
    """The result of one seed. `violation` is empty if all invariants held and training finished."""

    seed: int
    name: str
    events: int
    generations: int
    violation: str = ""
    trace: tuple[str, ...] = ()

    @property
    def repeat_with(self) -> str:
        """The shell command that reproduces this run, with Python's path relative to the working directory if
        possible.
        """
        python = Path(sys.executable)
        with contextlib.suppress(ValueError):
            python = python.relative_to(Path.cwd())
        return shlex.join([str(python), "-m", "keepstep.sim", "--seed", str(self.seed), "--trace"])


def run_seed(
    seed: int,
    *,
    trace: bool = False,
    worker_machine: type[WorkerMachine] = WorkerMachine,
    job_machine: type[JobMachine] = JobMachine,
) -> SeedOutcome:
    """Run one seed to the end. Violations are returned in the outcome instead of raised."""
    scenario = generate_scenario(seed)
    lines: list[str] | None = [] if trace else None
    cluster = Cluster(scenario, worker_machine, job_machine, lines)
    violation = ""
    try:
        cluster.run()
    except (Violation, InvariantError) as broken:
        violation = str(broken)
    except Exception:  # a crash in the core is a finding too
        violation = traceback.format_exc()
    return SeedOutcome(
        seed=seed,
        name=scenario.name,
        events=cluster.events,
        generations=len(cluster.invariants.durable),
        violation=violation,
        trace=tuple(lines or ()),
    )


def sweep(seeds: Sequence[int], processes: int = 2) -> Iterator[SeedOutcome]:
    """Run many seeds and yield their outcomes in any order."""
    if processes <= 1:
        yield from map(run_seed, seeds)
        return
    with multiprocessing.get_context("spawn").Pool(processes) as pool:
        yield from pool.imap_unordered(run_seed, seeds, chunksize=100)
