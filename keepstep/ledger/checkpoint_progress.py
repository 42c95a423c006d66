"""progress.json in the checkpoint directory: how far the job had come, for a run that has no access to its ledger."""

from __future__ import annotations

import dataclasses
import errno
import json
import os
import time
from pathlib import Path
from typing import Any

from keepstep.checkpoint import layout
from keepstep.core.checkpoints.types import TrainingProgress
from keepstep.core.job.validation import MAX_STEPS
from keepstep.errors import UsageError
from keepstep.inputs.documents import parse_json
from keepstep.inputs.files import read_text

FILE_NAME = layout.PROGRESS
MAX_BYTES = 1 << 16
MAX_RUNS = 256
_DAMAGE = (OSError, UsageError, ValueError, KeyError, TypeError, OverflowError)
_STATES = ("running", "ended", "finished")


def write_progress(directory: Path, progress: TrainingProgress, run: str) -> None:
    """Replace the file. "runs" has the first and last Unix time of each recent run. Raises OSError."""
    runs, now_s = _read_runs(directory), time.time()
    runs[run] = [runs.pop(run, [now_s])[0], now_s]
    body = {**dataclasses.asdict(progress), "runs": dict(list(runs.items())[-MAX_RUNS:])}
    data = json.dumps(body).encode() + b"\n"
    try:
        layout.write_atomically(directory / FILE_NAME, data)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        _overwrite(directory / FILE_NAME, data)


def _overwrite(path: Path, data: bytes) -> None:
    """Reuse the file's blocks. A full disk also fails the saves, so the next run has lost steps to report."""
    with open(path, "r+b") as file:
        file.write(data.ljust(os.fstat(file.fileno()).st_size))
        file.flush()
        os.fsync(file.fileno())


def _read(directory: Path) -> Any:
    return parse_json(read_text(directory / FILE_NAME, limit_bytes=MAX_BYTES), FILE_NAME)


def _read_runs(directory: Path) -> dict[str, list[float]]:
    try:
        return {run: [float(first), float(last)] for run, (first, last) in _read(directory)["runs"].items()}
    except (*_DAMAGE, AttributeError):
        return {}


def read_progress(directory: Path) -> TrainingProgress | None:
    """Return the progress, or None if the file is missing or damaged. Resuming does not depend on it."""
    try:
        body = _read(directory)
        found = TrainingProgress(
            job=str(body["job"]),
            step=int(body["step"]),
            state=str(body["state"]),
            trained_s=float(body["trained_s"]),
            losses=int(body["losses"]),
            checkpoint=str(body["checkpoint"]) if body.get("checkpoint") else None,
            ended_by=str(body["ended_by"]) if body.get("ended_by") else None,
        )
    except _DAMAGE:
        return None
    numbers = (found.step, found.trained_s, found.losses)
    plausible = all(0 <= number <= MAX_STEPS for number in numbers)
    return found if plausible and found.state in _STATES else None
