"""Pace a job through a file that holds the number of steps it may complete.

The job pauses at that step until the driver raises the number. Pauses do not affect its results.
"""

from __future__ import annotations

import time
from pathlib import Path

PAUSE_S = 0.005


def permit_steps(permit: Path, steps: int) -> None:
    """Replace the number atomically."""
    draft = permit.with_suffix(".draft")
    draft.write_text(str(steps))
    draft.rename(permit)


def pause(permit: Path | None, steps_done: int, limit_s: float) -> None:
    """Wait until another step is permitted. Return immediately if `permit` is None."""
    deadline = time.monotonic() + limit_s
    while permit is not None and int(permit.read_text()) <= steps_done:
        if time.monotonic() > deadline:
            raise TimeoutError(f"no step after {steps_done} was permitted for {limit_s:.0f} s")
        time.sleep(PAUSE_S)
