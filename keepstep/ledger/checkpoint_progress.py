"""progress.json in the checkpoint directory: how far the job had come, for a run that has no access to its ledger."""

from __future__ import annotations

import dataclasses
import json
import time
from pathlib import Path

from keepstep.checkpoint import layout
from keepstep.core.checkpoints.types import TrainingProgress
from keepstep.core.job.validation import MAX_STEPS
from keepstep.errors import UsageError
from keepstep.inputs.documents import parse_json
from keepstep.inputs.files import read_text

FILE_NAME = "progress.json"
MAX_BYTES = 1 << 16
_STATES = ("running", "ended", "finished")


def write_progress(directory: Path, progress: TrainingProgress) -> None:
    """Replace the file atomically. Raises OSError."""
    body = {**dataclasses.asdict(progress), "updated_unix_s": time.time()}
    layout.write_atomically(directory / FILE_NAME, json.dumps(body, indent=2).encode() + b"\n")


def read_progress(directory: Path) -> TrainingProgress | None:
    """Return the progress, or None if the file is missing or damaged. Resuming does not depend on it."""
    try:
        body = parse_json(read_text(directory / FILE_NAME, limit_bytes=MAX_BYTES), FILE_NAME)
        found = TrainingProgress(
            job=str(body["job"]),
            step=int(body["step"]),
            state=str(body["state"]),
            trained_s=float(body["trained_s"]),
            losses=int(body["losses"]),
        )
    except (OSError, UsageError, ValueError, KeyError, TypeError, OverflowError):
        return None
    numbers = (found.step, found.trained_s, found.losses)
    plausible = all(0 <= number <= MAX_STEPS for number in numbers)
    return found if plausible and found.state in _STATES else None
