"""Cost and recovery time of transparent mode, with an unmodified Hugging Face Trainer script.

The same script runs under torchrun and under `keepstep run` with one spare. The two jobs take turns step by step, so
that a change in the machine's speed affects both. All their threads use SCHED_BATCH, which Keepstep would otherwise
apply to gloo's threads alone. Rank 1 of each job is then killed halfway between two checkpoints.

`--only FIGURE` measures and prints one of the figures in `SEPARATE_FIGURES`.
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))  # the repository root

from benchmarks.support.commit_cpu import commit_cpu
from benchmarks.support.common import Options, schedule_equally, start, table, write_results
from benchmarks.support.drill_cpu import drill_cpu
from benchmarks.support.history_cpu import history_cpu
from benchmarks.support.late_recovery import late_recovery
from benchmarks.support.recovery_points import recovery_points
from benchmarks.support.sharded_recovery import sharded_recovery
from benchmarks.support.stepped_job import KEEPSTEP, TORCHRUN, SteppedJob, stepped_job
from benchmarks.support.stopped_rank import stopped_rank

SAVE_STEPS = 20
MAX_STEPS_UNTIL_VERIFIED = 200
DRILL_PAUSE_S = 3.0  # a drill yields to the ranks, which use both cores
SPARE_TIMEOUT_S = 300.0
KILLS = 3


@dataclass(frozen=True, slots=True)
class Size:
    """The workload. `settled` is the first step that is timed, and `late` that of the second kill.

    Only a quick run does without `drills`.
    """

    rows: int
    settled: int
    timed: int
    late: int
    tiny: bool
    drills: bool

    @property
    def launcher(self) -> tuple[str, ...]:
        return KEEPSTEP if self.drills else (*KEEPSTEP, "--drill-interval", "0")

    def arguments(self, *, scale: int = 1, tiny: bool = False) -> list[str]:
        return ["--rows", str(self.rows * scale), *(["--tiny"] if tiny or self.tiny else [])]


FULL = Size(rows=50_000, settled=10, timed=16, late=1010, tiny=False, drills=True)
QUICK = Size(rows=2_000, settled=10, timed=10, late=0, tiny=True, drills=False)


def wait_for_spare(job: SteppedJob) -> None:
    """Wait until a spare has finished its imports."""
    deadline_s = time.monotonic() + SPARE_TIMEOUT_S
    while all(worker["state"] != "warm" for worker in job.status()["workers"]):
        if time.monotonic() > deadline_s:
            raise SystemExit(f"no spare was ready within {SPARE_TIMEOUT_S:.0f} s")
        time.sleep(1.0)


def settle(job: SteppedJob, size: Size) -> None:
    """Train until the first drill has passed."""
    job.advance_to(size.settled)
    while size.drills and not job.status()["verification"]["drills_passed"]:
        if job.step > MAX_STEPS_UNTIL_VERIFIED:
            raise SystemExit(f"no drill passed within {job.step} steps")
        time.sleep(DRILL_PAUSE_S)
        job.advance()
    wait_for_spare(job)


def snapshot_ms(job: SteppedJob) -> float:
    """Return the last step's snapshot time on the slower rank."""
    return 1000 * max(float(report["snapshot_s"]) for report in job.reports.values())


def compare(folder: Path, size: Size) -> dict[str, float]:
    """Time steps and one recovery under both launchers."""
    with (
        stepped_job(folder / "torchrun", TORCHRUN, size.arguments()) as plain,
        stepped_job(folder / "keepstep", size.launcher, size.arguments()) as protected,
    ):
        plain.advance()
        settle(protected, size)
        verified_step = protected.step
        plain.advance_to(verified_step)
        print(f"timing steps from step {verified_step}", flush=True)
        plain_s: list[float] = []
        protected_s: list[float] = []
        while len(plain_s) < size.timed or plain.step % SAVE_STEPS != SAVE_STEPS // 2:
            saves = plain.step % SAVE_STEPS == 0  # the checkpoint is written after a step's report
            times_s = plain.advance(), protected.advance()
            if not saves:
                plain_s.append(times_s[0])
                protected_s.append(times_s[1])
        step_s = statistics.median(plain_s)
        figures = {
            "step_s": step_s,
            "step_ratio": sum(protected_s) / sum(plain_s),
            "rank_memory_mb": plain.rank_memory_mb(),
            "extra_memory_mb": protected.rank_memory_mb() - plain.rank_memory_mb(),
        }
        print(f"killing rank 1 in step {plain.step + 1}", flush=True)
        restart_s = plain.advance(kill_after_s=step_s / 2)
        recovery_s = protected.advance(kill_after_s=step_s / 2)
    return figures | {
        "restart_s": restart_s,
        "recovery_s": recovery_s,
        "recovery_speedup": restart_s / recovery_s,
    }


def trainer_recovery(folder: Path, *, quick: bool) -> dict[str, float]:
    """Return the median time from a kill in the middle of a step to the next new step, in steps.

    The unit is the faster of the two steps before each kill, since a checkpoint or a drill may have delayed one.
    """
    size = QUICK if quick else FULL
    recoveries = []
    with stepped_job(folder / "kills", size.launcher, size.arguments()) as job:
        settle(job, size)
        for _ in range(KILLS):
            wait_for_spare(job)
            step_s = min(job.advance(), job.advance())
            if job.step % SAVE_STEPS == 0:  # the next step begins by writing a checkpoint
                job.advance()
            recovery_s = job.advance(kill_after_s=step_s / 2)
            print(f"step {job.step}: recovered in {recovery_s:.1f} s, a step took {step_s:.2f} s", flush=True)
            recoveries.append(recovery_s / step_s)
    return {"trainer_recovery_steps": statistics.median(recoveries)}


def variant_snapshot_ms(folder: Path, size: Size, arguments: list[str]) -> float:
    """Return the snapshot time of the job with `arguments`.

    The job runs alone. The census gets a share of the time between commit points, and so of another job's turns.
    """
    print(f"timing snapshots with {' '.join(arguments)}", flush=True)
    with stepped_job(folder, size.launcher, arguments) as job:
        settle(job, size)
        times_ms = []
        for _ in range(size.timed):
            job.advance()
            times_ms.append(snapshot_ms(job))
    return statistics.mean(times_ms)


def early_and_late(folder: Path, size: Size) -> dict[str, float]:
    """Time two recoveries of one job. A small model reaches a late step quickly, and hides no growth."""
    print(f"killing rank 1 of a small model after steps 110 and {size.late}", flush=True)
    figures = {}
    with stepped_job(folder / "long", size.launcher, size.arguments(tiny=True)) as job:
        for name, step in (("early_recovery_s", 110), ("late_recovery_s", size.late)):
            job.advance_to(step)
            wait_for_spare(job)
            figures[name] = job.advance(kill_after_s=0.005)
    return figures


SEPARATE_FIGURES = {
    "trainer_recovery_steps": trainer_recovery,
    "recovery_over_start": recovery_points,
    "sharded_recovery_ratio": sharded_recovery,
    "stop_over_kill": stopped_rank,
    "late_recovery_ratio": late_recovery,
    "loader_save_added": late_recovery,
}


def main(options: Options, only: str | None) -> None:
    schedule_equally()
    os.environ["OMP_NUM_THREADS"] = "1"
    # Otherwise torchrun's restarted ranks may read their predecessors' gloo addresses from its store.
    os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    size = QUICK if options.quick else FULL
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        if only is not None:
            figures = SEPARATE_FIGURES[only](folder, quick=options.quick)
            print(table(("figure", "value"), list(figures.items())))
            write_results(options, figures, packages=("transformers",), partial=True)
            return
        figures = compare(folder, size)
        for figure, arguments in (
            ("snapshot_ms", size.arguments()),
            ("snapshot_10x_ms", size.arguments(scale=10)),
            ("snapshot_deep_ms", [*size.arguments(), "--deep"]),
            ("snapshot_history_ms", [*size.arguments(), "--history", "10000"]),
        ):
            figures[figure] = variant_snapshot_ms(folder / figure, size, arguments)
        if not options.quick:
            figures |= commit_cpu(folder) | drill_cpu(folder) | history_cpu(folder)
            figures |= trainer_recovery(folder, quick=False) | recovery_points(folder, quick=False)
            figures |= stopped_rank(folder, quick=False) | late_recovery(folder, quick=False)
        figures |= sharded_recovery(folder, quick=options.quick)
        if size.late:
            figures |= early_and_late(folder, size)
    print(table(("figure", "value"), list(figures.items())))
    write_results(options, figures, packages=("transformers",))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--only", choices=SEPARATE_FIGURES)
    selection, sys.argv[1:] = parser.parse_known_args()
    start(lambda options: main(options, selection.only), __doc__)
