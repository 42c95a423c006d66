"""The checks that the stacks share."""

from __future__ import annotations

import dataclasses
import re
from pathlib import Path

import pytest

from tests.stacks.exports import Exported
from tests.transparent.harness import (
    JobDescription,
    Kill,
    Outcome,
    Stop,
    assert_continues,
    assert_equivalent,
    run_baseline,
    run_protected,
)
from tests.transparent.harness.drills import Drills

SCRIPTS = Path(__file__).with_name("scripts")
MARKS = [pytest.mark.integration, pytest.mark.timeout(900)]  # the harness has its own deadlines


def check_exact_recoveries(
    folder: Path, job: JobDescription, *kills: Kill, exported: Exported | None = None
) -> Outcome:
    """Assert that the job passes its drills, and that after these kills it is bit-exact and equals its baseline."""
    baseline = run_baseline(folder / "baseline", exported.recording(folder, job) if exported else job)
    job = exported.saving(folder, job) if exported else job
    outcome = run_protected(folder / "protected", job, [Drills(step=6), *kills])
    assert_equivalent(baseline, outcome)
    if exported:
        exported.compare(folder)
    assert [incident["bit_exact"] for incident in outcome.incidents] == [True] * len(kills), (
        outcome.describe()
    )
    return outcome


def reported_step_bytes(outcome: Outcome) -> float:
    """Return the console's last figure for a rank's mirror traffic."""
    number, unit = re.findall(r"up to ([\d.]+) (kB|MB) per (?:rank and )?step", outcome.console)[-1]
    return float(number) * {"kB": 1e3, "MB": 1e6}[unit]


def check_resume(folder: Path, job: JobDescription, *, calls_per_step: int = 1) -> None:
    """Assert that the job equals its baseline after a power cut, a resume from its checkpoint and a kill."""
    baseline = run_baseline(folder / "baseline", job)
    options = (*job.options, "--checkpoint-every", "8steps")
    job = dataclasses.replace(job, options=options, checkpoints=folder / "checkpoints")
    first = run_protected(folder / "first", job, [Stop(8, saved=True)])
    second = run_protected(folder / "second", job, [Kill(36, at="reduced")], after=first)
    assert second.announcements[0].step >= 8, second.describe()
    assert_continues(baseline, first, second, calls_per_step=calls_per_step)


def count_scratch_buffers(folder: Path, job: JobDescription) -> int:
    """Return the number of buffers that a snapshot of the job would leave out."""
    job = dataclasses.replace(job, script=SCRIPTS / "count_scratch.py", arguments=job.command)
    return int((run_baseline(folder, job).outputs / "scratch-0.txt").read_text())
