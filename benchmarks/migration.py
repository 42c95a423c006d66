"""What it costs to move a rank while its player lives: the stall, the speed meanwhile, and what crosses when.

A whole job under `keepstep run` trains in bursts; in each of them a random rank is moved, to a hot spare or to a
worker that is only started for it. A step is the time between two lines of one rank's report. The stall is the
longest step of any rank from the request until each has done new steps after the switch, less the median step of the
same burst before the request. Training speed while the target is prepared: the median step before, against the mean
one from the request until the target is ready. Every job is compared, bit for bit, with an undisturbed run of the
same script. What is copied ahead is the state that the switch was made with; it had been copied once before, to
try. `--size NAME` measures one kind of job, and keeps what FILE says of the others.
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

from common import Options, conclude, start, table
from permit import permit_steps

from keepstep.client.job import request
from keepstep.client.step_reports import Line, compare
from keepstep.ledger.rundir import RunDirectory
from keepstep.tools.local_job import JobFailed, LaunchedJob

JOB = Path(__file__).resolve().parent / "migration_job.py"
START_LIMIT_S, MOVE_LIMIT_S, END_LIMIT_S = 120.0, 120.0, 300.0
CALM_STEPS = 5  # of a burst, before a move is asked for; the first of them is not counted
NEW_STEPS = 2  # of every rank after the switch, until a burst ends
SEED = 1
ENVIRONMENT = {"KEEPSTEP_FINGERPRINT": "1", "KEEPSTEP_PRELOAD": "torch"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Size:
    """A job: its network, how often a rank of it is moved, and how many steps there are for each move.

    `hot`: the target is a hot spare; else it is started when the move is asked for.
    """

    name: str
    key: str
    ranks: int
    width: int
    moves: int
    burst: int
    hot: bool = True

    @property
    def figure(self) -> str:
        """What the names of its figures have in them."""
        return "" if self.key == "5m" else f"_{self.key}"

    @property
    def steps(self) -> int:
        """One burst more than moves: what one of them needs beyond its own is taken from there."""
        return self.burst * (self.moves + 1)

    @property
    def arguments(self) -> list[str]:
        return ["--steps", str(self.steps), "--width", str(self.width)]

    def start(self, folder: Path, name: str, *more: str) -> LaunchedJob:
        free = {"KEEPSTEP_SLOTS": str(self.ranks + 1)}
        return LaunchedJob(
            JOB,
            [*self.arguments, *more],
            ranks=self.ranks,
            spares=int(self.hot and name != "calm"),
            run_dir=folder / name,
            environment=ENVIRONMENT | free,
        )


@dataclass(slots=True, kw_only=True)
class Move:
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
    moves: list[Move] = field(default_factory=list)
    identical: bool = False
    difference: str = ""
    recomputed: int = 0
    lost: int = 0


SIZES = (
    Size(name="5M parameters, 4 ranks", key="5m", ranks=4, width=1250, moves=20, burst=17),
    Size(name="the same, target started", key="started", ranks=4, width=1250, moves=3, burst=40, hot=False),
    Size(
        name="1 rank, so that a core is free", key="free", ranks=1, width=1250, moves=5, burst=80, hot=False
    ),
    Size(name="100 MB of state, 2 ranks", key="100mb", ranks=2, width=1650, moves=5, burst=20),
    Size(name="1 GB of state, 2 ranks", key="1gb", ranks=2, width=5250, moves=1, burst=14),
)


def plan(quick: bool, only: str) -> list[Size]:
    if quick:
        return [replace(SIZES[0], moves=2)]
    return [size for size in SIZES if only in ("", size.key)]


def measure(size: Size, folder: Path, choice: random.Random) -> Result:
    result = Result(size)
    with size.start(folder, "calm") as calm:
        if calm.wait_for_exit(timeout_s=END_LIMIT_S) != 0:
            raise JobFailed(f"the undisturbed run failed:\n{calm.last_output()}")
        calm.reader.poll()
    permit = folder / "permit"
    permit_steps(permit, CALM_STEPS)
    with size.start(folder, "moved", "--permit", str(permit)) as job:
        for _ in range(size.moves):
            result.moves.append(move(job, size, permit, choice, len(result.moves)))
        permit_steps(permit, size.steps)
        if job.wait_for_exit(timeout_s=END_LIMIT_S, each_poll=job.reader.poll) != 0:
            raise JobFailed(f"{size.name}: the job failed:\n{job.last_output()}")
        compared = compare(calm.reader.reports, job.reader.reports)
        result.identical, result.difference = compared.identical, compared.difference
        result.recomputed = sum(int(incident["steps_recomputed"]) for incident in job.incidents())
        result.lost = sum(int(incident["steps_lost"]) for incident in job.incidents())
    return result


def newest_step(job: LaunchedJob, size: Size) -> int:
    """The newest step that every rank has reported; -1 before the first."""
    job.reader.poll()
    newest = [job.newest(rank) for rank in range(size.ranks)]
    return min(-1 if line is None else line.step for line in newest)


def move(job: LaunchedJob, size: Size, permit: Path, choice: random.Random, earlier: int) -> Move:
    """Let a burst begin, ask for one move in it, and follow that until every rank has new steps behind it."""
    rank, first = choice.randrange(size.ranks), int(permit.read_text())

    def at_rest() -> bool:
        spares = list(job.spares().values())
        return newest_step(job, size) >= first - 1 and spares == ["hot"] * size.hot

    job.wait_until(at_rest, timeout_s=START_LIMIT_S, what="ranks and spares at rest", poll_s=0.1)
    permit_steps(permit, size.steps)
    asked_at = first + CALM_STEPS
    job.wait_until(
        lambda: newest_step(job, size) >= asked_at, timeout_s=MOVE_LIMIT_S, what="the burst", poll_s=0.005
    )
    asked_s = time.time()
    body = {"rank": rank, "reason": "measured", "by": "migration.py"}
    request(RunDirectory(job.run_dir), "/api/moves", body)

    def over() -> bool:
        """Also the ranks that were not moved have gone on in the new generation."""
        if newest_step(job, size) < asked_at or len(job.incidents()) == earlier:
            return False
        return all(len(after_switch(job, r, earlier + 1)) >= NEW_STEPS for r in range(size.ranks))

    job.wait_until(over, timeout_s=MOVE_LIMIT_S, what=f"steps after the move of rank {rank}", poll_s=0.02)
    # Nobody is further than one step: all come to rest at the same one.
    permit_steps(permit, newest_step(job, size) + 3)
    job.wait_until(
        lambda: job.incidents()[-1]["closed_s"] is not None, timeout_s=MOVE_LIMIT_S, what="the incident's end"
    )
    incident = job.incidents()[-1]
    said: dict[str, Any] = incident["evidence"]["moves"][0]
    ready_s = asked_s + said["ready_s"] - said["asked_s"]
    steps = [step for r in range(size.ranks) for step in steps_of(job.reader.reports.lines[r], first)]
    before = median(end - begin for begin, end in steps if end <= asked_s)
    return Move(
        stall_s=max(end - begin for begin, end in steps if end > asked_s) - before,
        step_s=before,
        ready_s=ready_s - asked_s,
        preparing_s=[end - begin for begin, end in steps if end > asked_s and begin < ready_s],
        background_bytes=int(said["copied_bytes"]),
        boundary_bytes=int(incident["transfer_bytes"]),
        fits=bool(said["fits"]),
    )


def after_switch(job: LaunchedJob, rank: int, generation: int) -> list[Line]:
    return [line for line in job.reader.reports.lines[rank] if line.generation >= generation]


def steps_of(lines: Sequence[Line], first: int) -> list[tuple[float, float]]:
    """Begin and end of each step of a burst, but the first: it had paused."""
    ordered = sorted((line for line in lines if line.step > first), key=lambda line: line.time_s)
    return [(line.time_s, later.time_s) for line, later in itertools.pairwise(ordered)]


def figures(results: Sequence[Result], older: Mapping[str, float]) -> dict[str, float]:
    """Of these results, beside what is known of other sizes."""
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


def main(chosen: Options, only: str = "") -> None:
    choice = random.Random(SEED)
    results = []
    for size in plan(chosen.quick, only):
        with tempfile.TemporaryDirectory(prefix="keepstep-migration-") as name:
            results.append(measure(size, Path(name), choice))
    older = (
        json.loads(chosen.json.read_text())["figures"]
        if only and chosen.json and chosen.json.exists()
        else {}
    )
    found = figures(results, older)
    heads = (
        "job",
        "moves",
        "stall s",
        "at most",
        "step s",
        "ready after s",
        "speed meanwhile",
        "ahead MB",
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
        f"\n{sum(one.identical for one in results)} of {len(results)} jobs equal the undisturbed one bit for bit; steps "
        f"computed again {sum(one.recomputed for one in results)}, lost {sum(one.lost for one in results)}"
    )
    for one in results:
        if not one.identical:
            print(f"{one.size.name}: {one.difference}")
        if late := sum(not move.fits for move in one.moves):
            print(
                f"{one.size.name}: {late} of {len(one.moves)} states were copied after the switch: a step was too short"
            )
    conclude(chosen, found, {"choice": SEED}, ("psutil",))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--size", choices=[size.key for size in SIZES], default="")
    size, sys.argv[1:] = parser.parse_known_args()
    start(lambda chosen: main(chosen, size.size), __doc__)
