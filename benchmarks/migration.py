"""Cost of migrating a live rank: the stall, the slowdown during preparation, and the bytes copied.

A job under `keepstep run` trains in bursts. In each burst a random rank migrates, either to a hot spare or to
a newly started worker. Step time is the interval between two report lines of one rank.

- Stall: the longest step of any rank between the request and the first new steps after the switch, minus the
  median step of the same burst before the request.
- Preparation speed: the median step before the request, divided by the mean step from the request until the
  target is ready.
- Pre-copied bytes: the copy that the switch used. An earlier trial copy is not counted.

A job ends after its last migration, and is compared bit for bit with a baseline run of the same length.
`--size NAME` measures one configuration and keeps the other figures in the --json file.
"""

from __future__ import annotations

import argparse
import itertools
import json
import random
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import mean, median
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1]))  # the repository root

from benchmarks.support.common import Options, start, table, write_results
from benchmarks.support.permit import permit_steps
from keepstep.client.job import request
from keepstep.client.step_reports import StepReport, compare
from keepstep.ledger.rundir import RunDirectory
from keepstep.tools.local_job import JobFailed, LaunchedJob

JOB = Path(__file__).resolve().parent / "workloads" / "migration_job.py"
START_LIMIT_S, MOVE_LIMIT_S, END_LIMIT_S = 300.0, 300.0, 900.0
UNLIMITED_STEPS = 1_000_000
STEPS_BEFORE_REQUEST = 5  # steps of a burst before the request; the first is not counted
NEW_STEPS = 2  # steps of every rank after the switch that end a burst
SEED = 1
ENVIRONMENT = {"KEEPSTEP_FINGERPRINT": "1"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Size:
    """A job configuration: model width and number of migrations.

    If `hot`, the target is a hot spare. Otherwise it is started on request.
    """

    name: str
    key: str
    ranks: int
    width: int
    moves: int
    hot: bool = True

    @property
    def figure(self) -> str:
        """The suffix of this configuration's figure keys."""
        return "" if self.key == "5m" else f"_{self.key}"

    def start(self, folder: Path, name: str, steps: int, *more: str) -> LaunchedJob:
        free = {"KEEPSTEP_SLOTS": str(self.ranks + 1)}
        return LaunchedJob(
            JOB,
            ["--steps", str(steps), "--width", str(self.width), *more],
            ranks=self.ranks,
            spares=int(self.hot and name != "baseline"),
            run_dir=folder / name,
            environment=ENVIRONMENT | free,
        )


@dataclass(slots=True, kw_only=True)
class Migration:
    """One migration, in seconds and bytes."""

    stall_s: float
    step_s: float
    ready_s: float
    preparing_s: list[float]
    background_bytes: int
    boundary_bytes: int
    fits: bool


@dataclass(slots=True)
class Result:
    size: Size
    moves: list[Migration] = field(default_factory=list)
    identical: bool = False
    difference: str | None = None
    recomputed: int = 0
    lost: int = 0


SIZES = (
    Size(name="5M parameters, 4 ranks", key="5m", ranks=4, width=1250, moves=20),
    Size(name="the same, target started", key="started", ranks=4, width=1250, moves=3, hot=False),
    Size(name="1 rank, so that a core is free", key="free", ranks=1, width=1250, moves=5, hot=False),
    Size(name="100 MB of state, 2 ranks", key="100mb", ranks=2, width=1650, moves=5),
    Size(name="1 GB of state, 2 ranks", key="1gb", ranks=2, width=5250, moves=1),
)


def plan(quick: bool, only: str) -> list[Size]:
    if quick:
        return [replace(SIZES[0], moves=2)]
    return [size for size in SIZES if only in ("", size.key)]


def measure(size: Size, folder: Path, choice: random.Random) -> Result:
    result = Result(size)
    permit, end = folder / "permit", folder / "end"
    permit_steps(permit, STEPS_BEFORE_REQUEST)
    permit_steps(end, UNLIMITED_STEPS)
    with size.start(folder, "moved", UNLIMITED_STEPS, "--permit", str(permit), "--end", str(end)) as job:
        for _ in range(size.moves):
            result.moves.append(move(job, size, permit, choice, len(result.moves)))
        steps = newest_step(job, size) + STEPS_BEFORE_REQUEST  # beyond the permit, so no rank is there yet
        permit_steps(end, steps)
        permit_steps(permit, UNLIMITED_STEPS)
        if job.wait_for_exit(timeout_s=END_LIMIT_S, each_poll=job.reader.poll) != 0:
            raise JobFailed(f"{size.name}: the job failed:\n{job.last_output()}")
        result.recomputed = sum(int(incident["steps_recomputed"]) for incident in job.incidents())
        result.lost = sum(int(incident["steps_lost"]) for incident in job.incidents())
    with size.start(folder, "baseline", steps) as baseline:
        if baseline.wait_for_exit(timeout_s=END_LIMIT_S, each_poll=baseline.reader.poll) != 0:
            raise JobFailed(f"the baseline run failed:\n{baseline.last_output()}")
    compared = compare(baseline.reader.reports, job.reader.reports)
    result.identical, result.difference = compared.identical, compared.difference
    return result


def newest_step(job: LaunchedJob, size: Size) -> int:
    """Return the newest step that every rank has reported, or -1."""
    job.reader.poll()
    newest = [job.newest(rank) for rank in range(size.ranks)]
    return min(-1 if line is None else line.step for line in newest)


def move(job: LaunchedJob, size: Size, permit: Path, choice: random.Random, earlier: int) -> Migration:
    """Start a burst, request one migration, and wait until every rank has completed new steps after it."""
    rank, first = choice.randrange(size.ranks), int(permit.read_text())

    def paused() -> bool:
        spares = list(job.spares().values())
        return newest_step(job, size) >= first - 1 and spares == ["hot"] * size.hot

    job.wait_until(paused, timeout_s=START_LIMIT_S, what="ranks to pause and spares to be ready", poll_s=0.1)
    permit_steps(permit, UNLIMITED_STEPS)
    asked_at = first + STEPS_BEFORE_REQUEST
    job.wait_until(
        lambda: newest_step(job, size) >= asked_at, timeout_s=MOVE_LIMIT_S, what="the burst", poll_s=0.005
    )
    asked_s = time.time()
    body = {"rank": rank, "reason": "measured", "by": "migration.py"}
    request(RunDirectory(job.run_dir), "/api/moves", body)

    def over() -> bool:
        """Return whether all ranks have resumed in the new generation."""
        if newest_step(job, size) < asked_at or len(job.incidents()) == earlier:
            return False
        return all(len(after_switch(job, r, earlier + 1)) >= NEW_STEPS for r in range(size.ranks))

    job.wait_until(
        over, timeout_s=MOVE_LIMIT_S, what=f"steps after the migration of rank {rank}", poll_s=0.02
    )
    # Ranks are at most one step apart, so all of them pause at the same step.
    permit_steps(permit, newest_step(job, size) + 3)
    job.wait_until(
        lambda: job.incidents()[-1]["closed_s"] is not None,
        timeout_s=MOVE_LIMIT_S,
        what="the incident to close",
    )
    incident = job.incidents()[-1]
    details: dict[str, Any] = incident["evidence"]["moves"][0]
    ready_s = asked_s + details["ready_s"] - details["asked_s"]
    steps = [step for r in range(size.ranks) for step in steps_of(job.reader.reports.lines[r], first)]
    before = median(end - begin for begin, end in steps if end <= asked_s)
    return Migration(
        stall_s=max(end - begin for begin, end in steps if end > asked_s) - before,
        step_s=before,
        ready_s=ready_s - asked_s,
        preparing_s=[end - begin for begin, end in steps if end > asked_s and begin < ready_s],
        background_bytes=int(details["copied_bytes"]),
        boundary_bytes=int(incident["transfer_bytes"]),
        fits=bool(details["fits"]),
    )


def after_switch(job: LaunchedJob, rank: int, generation: int) -> list[StepReport]:
    return [line for line in job.reader.reports.lines[rank] if line.generation >= generation]


def steps_of(lines: Sequence[StepReport], first: int) -> list[tuple[float, float]]:
    """Return the start and end time of each step in a burst, except the first, which includes the pause."""
    ordered = sorted((line for line in lines if line.step > first), key=lambda line: line.time_s)
    return [(line.time_s, later.time_s) for line, later in itertools.pairwise(ordered)]


def figures(results: Sequence[Result], older: Mapping[str, float]) -> dict[str, float]:
    """Return the figures of `results`, merged with the `older` figures of other sizes."""
    found = dict(older)
    for one in results:
        name, moves = one.size.figure, one.moves
        found |= {
            f"stall{name}_s": median(move.stall_s for move in moves),
            f"stall{name}_max_s": max(move.stall_s for move in moves),
            f"median_step{name}_s": median(move.step_s for move in moves),
            f"migrations{name}": len(moves),
            f"ready{name}_s": median(move.ready_s for move in moves),
            f"background{name}_bytes": median(move.background_bytes for move in moves),
            f"boundary{name}_bytes": median(move.boundary_bytes for move in moves),
            f"copies_that_fitted{name}": sum(move.fits for move in moves),
            f"preparation_speed{name}": median(move.step_s / mean(move.preparing_s) for move in moves),
            f"identical_of_{one.size.key}": int(one.identical),
            f"recomputed_of_{one.size.key}": one.recomputed,
            f"lost_of_{one.size.key}": one.lost,
        }
    for total, part in (
        ("identical_runs", "identical_of_"),
        ("recomputed_steps", "recomputed_of_"),
        ("committed_steps_lost", "lost_of_"),
    ):
        found[total] = sum(value for key, value in found.items() if key.startswith(part))
    found["runs"] = sum(key.startswith("identical_of_") for key in found)
    return found


def main(options: Options, only: str = "") -> None:
    choice = random.Random(SEED)
    results = []
    for size in plan(options.quick, only):
        print(f"migrating {size.moves} times: {size.name}", flush=True)
        with tempfile.TemporaryDirectory(prefix="keepstep-migration-") as name:
            results.append(measure(size, Path(name), choice))
    older = (
        json.loads(options.json.read_text())["figures"]
        if only and options.json and options.json.exists()
        else {}
    )
    found = figures(results, older)
    heads = (
        "job",
        "migrations",
        "stall s",
        "max s",
        "step s",
        "ready after s",
        "preparation speed",
        "pre-copied MB",
        "at the switch MB",
    )
    names = (
        "migrations{}",
        "stall{}_s",
        "stall{}_max_s",
        "median_step{}_s",
        "ready{}_s",
        "preparation_speed{}",
    )
    rows = []
    for one in results:
        name = one.size.figure
        row = [found[key.format(name)] for key in names]
        rows.append(
            (
                one.size.name,
                *row,
                found[f"background{name}_bytes"] / 1e6,
                found[f"boundary{name}_bytes"] / 1e6,
            )
        )
    print(table(heads, rows))
    print(
        f"\n{sum(one.identical for one in results)} of {len(results)} jobs match the baseline bit for bit; steps "
        f"recomputed {sum(one.recomputed for one in results)}, lost {sum(one.lost for one in results)}"
    )
    for one in results:
        if not one.identical:
            print(f"{one.size.name}: {one.difference}")
        if late := sum(not move.fits for move in one.moves):
            print(
                f"{one.size.name}: {late} of {len(one.moves)} states were copied after the switch: a step was too short"
            )
    write_results(options, found, {"choice": SEED}, ("psutil",))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--size", choices=[size.key for size in SIZES], default="")
    size, sys.argv[1:] = parser.parse_known_args()
    start(lambda options: main(options, size.size), __doc__)
