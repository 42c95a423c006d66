"""Time recoveries early and late in a shuffled stream, and what saving its buffer adds to the steps.

Every step waits for its data, so no capture is hidden. A recovery reads what came since the last save, which depends on
the moment of the kill. So each pipeline runs in several jobs, which are killed at different steps.
"""

from __future__ import annotations

import io
import os
import random
import re
import statistics
import tarfile
import time
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.support.recovery_points import await_spare
from benchmarks.support.stepped_job import KEEPSTEP, RANKS, SteppedJob, stepped_job
from keepstep.ledger.incidents import read_incidents

SCRIPT = Path(__file__).resolve().parents[1] / "workloads" / "buffered_job.py"
EARLY_STEPS = (100, 110, 120)
FACTOR = 10
SETTLING_STEPS = 50  # after the early recovery, while a new spare starts
PREFETCHED_STEPS = 3  # by which a loader worker's pause reaches the rank late
ROWS = 20_000
IMAGES, IMAGE_BYTES = 600, 100_000


@dataclass(slots=True)
class _Times:
    """The seconds of one pipeline's recoveries, and of its steps during saves and between them."""

    early_s: list[float] = field(default_factory=list)
    late_s: list[float] = field(default_factory=list)
    saving_s: list[float] = field(default_factory=list)
    other_s: list[float] = field(default_factory=list)

    @property
    def added(self) -> float:
        """The time by which the steps during saves are longer, as a share of all steps without saves."""
        steps_s = [*self.saving_s, *self.other_s]
        return statistics.mean(steps_s) / statistics.mean(self.other_s) - 1


def late_recovery(folder: Path, *, quick: bool) -> dict[str, float]:
    """Return `late_recovery_ratio` and `loader_save_added`, each for the worse pipeline, and their parts.

    Raises:
        SystemExit: If a recovery was inexact or has cost steps, or if no buffer was saved.
    """
    data = folder / "streams"
    _write_data(data)
    os.environ.update(HF_HOME=str(data / "cache"), HF_HUB_OFFLINE="1")
    figures: dict[str, float] = {}
    ratios, added = [], []
    for pipeline in ("text", "images"):
        times = _Times()
        for early_step in EARLY_STEPS[:1] if quick else EARLY_STEPS:
            launcher = (*KEEPSTEP, "--drill-interval", "0")
            with stepped_job(
                folder / f"{pipeline}{early_step}", launcher, [pipeline, str(data)], SCRIPT
            ) as job:
                _measure(job, early_step, times)
            print(
                f"{pipeline}: recovered in {times.early_s[-1]:.1f} s at step {early_step}, and in "
                f"{times.late_s[-1]:.1f} s at step {FACTOR * early_step}",
                flush=True,
            )
        early_s, late_s = statistics.mean(times.early_s), statistics.mean(times.late_s)
        figures |= {f"{pipeline}_early_s": early_s, f"{pipeline}_late_s": late_s}
        figures[f"{pipeline}_save_added"] = times.added
        ratios.append(late_s / early_s)
        added.append(times.added)
    return figures | {"late_recovery_ratio": max(ratios), "loader_save_added": max(added)}


def _measure(job: SteppedJob, early_step: int, times: _Times) -> None:
    job.advance_to(early_step)
    times.early_s.append(_recovery_s(job))
    job.advance()
    await_spare(job)
    job.advance_to(early_step + SETTLING_STEPS)
    spans = []
    while job.step < FACTOR * early_step:
        began_s = time.time()
        spans.append((began_s, began_s + job.advance()))
    saving = _steps_during_saves(job, spans)
    migrating = _steps_during_incidents(job, spans)
    if migrating:
        print(f"left out {len(migrating)} steps, during which the health policy migrated a rank", flush=True)
    for number, (began_s, ended_s) in enumerate(spans):
        if number not in migrating:
            (times.saving_s if number in saving else times.other_s).append(ended_s - began_s)
    times.late_s.append(_recovery_s(job))


def _recovery_s(job: SteppedJob) -> float:
    await_spare(job)
    recovery_s = job.advance(kill_after_s=0.005)
    job.advance()
    incident = job.status()["incident"]
    if incident["steps_lost"] or incident.get("inexact_reason"):
        raise SystemExit(f"the recovery has cost steps, or was inexact: {incident}")
    return recovery_s


def _steps_during_saves(job: SteppedJob, spans: list[tuple[float, float]]) -> set[int]:
    """Return the steps from the start of any rank's capture until its copy is stored."""
    saving: set[int] = set()
    for log in job.folder.glob("run/logs/worker-*.stderr"):
        saves = re.findall(r"save began (\S+)\nsave ended (\S+)\n", log.read_text(errors="replace"))
        for began_s, ended_s in (map(float, save) for save in saves):
            steps = _steps_between(spans, began_s, ended_s)
            saving.update(step + later for step in steps for later in range(PREFETCHED_STEPS + 1))
    if not saving:
        raise SystemExit(f"no buffer was saved within {len(spans)} steps")
    return saving


def _steps_during_incidents(job: SteppedJob, spans: list[tuple[float, float]]) -> set[int]:
    """Return the steps that a migration has stalled. The rank whose loader is last can pass for a straggler."""
    return {
        step
        for incident in read_incidents(job.folder / "run")
        for step in _steps_between(spans, incident["time_s"], incident["time_s"] + (incident["total_s"] or 0))
    }


def _steps_between(spans: list[tuple[float, float]], began_s: float, ended_s: float) -> list[int]:
    return [number for number, span in enumerate(spans) if span[1] >= began_s and span[0] <= ended_s]


def _write_data(data: Path) -> None:
    import pyarrow  # type: ignore[import-untyped]
    import pyarrow.parquet  # type: ignore[import-untyped]

    data.mkdir()
    for rank in range(RANKS):
        for part in range(2):
            table = pyarrow.table({"text": [f"{rank}{part}{row:014}" for row in range(ROWS)]})
            pyarrow.parquet.write_table(table, data / f"text-{rank}-{part}.parquet", row_group_size=500)
    generator = random.Random(0)
    with tarfile.open(data / "images.tar", "w") as archive:
        for number in range(IMAGES):
            member = tarfile.TarInfo(f"{number}.jpg")
            member.size = IMAGE_BYTES
            archive.addfile(member, io.BytesIO(generator.randbytes(IMAGE_BYTES)))
