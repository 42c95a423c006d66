"""`JobTimes`: when the jobs of a checkpoint directory ran. Must not import torch."""

from __future__ import annotations

import contextlib
import json
import os
from dataclasses import dataclass, field
from pathlib import Path

from keepstep.checkpoint import layout
from keepstep.patching.builtin_functions import unredirected

UNRECORDED_NS = 15 * 10**9  # a job may have run for this long after it last recorded its progress

_MAX_PROGRESS_BYTES = 1 << 20
_real_open = unredirected(open)  # a sandbox hides the file
_DAMAGE = (OSError, ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError)


@dataclass(frozen=True, slots=True)
class JobTimes:
    """The times in `progress.json`. A file that has changed while no job ran is not a job's own output.

    Attributes:
        runs: From when until when each launch has recorded its progress, in that order.
        ended_ns: When the last one ended, if it has recorded that.
    """

    runs: dict[str, tuple[int, int]] = field(default_factory=dict)
    ended_ns: int | None = None

    @classmethod
    def read(cls, directory: Path) -> JobTimes:
        """Return no times if the file is missing or damaged."""
        with contextlib.suppress(*_DAMAGE), _real_open(directory / layout.PROGRESS, "rb") as file:
            progress = json.loads(file.read(_MAX_PROGRESS_BYTES))
            times_s = progress["runs"].items()
            runs = {run: (int(float(first) * 1e9), int(float(last) * 1e9)) for run, (first, last) in times_s}
            if progress.get("state", "running") == "running" or not runs:
                return cls(runs)
            # The file server's clock stamps the script's files too, and may be ahead of the node's.
            _, last_ns = list(runs.values())[-1]
            written_ns = os.fstat(file.fileno()).st_mtime_ns
            return cls(runs, written_ns if last_ns < written_ns < last_ns + UNRECORDED_NS else last_ns)
        return cls()

    def was_idle(self, time_ns: int) -> bool:
        """Return whether no recorded job was running at that time."""
        if self.is_after_all(time_ns):
            return True
        return not any(first <= time_ns <= last + UNRECORDED_NS for first, last in self.runs.values())

    def is_after_all(self, time_ns: int) -> bool:
        """Return whether all recorded jobs had ended by that time."""
        if self.ended_ns is not None:
            return time_ns > self.ended_ns
        return all(time_ns > last + UNRECORDED_NS for _, last in self.runs.values())

    def is_before_all(self, time_ns: int) -> bool:
        """Return whether a job is recorded, and none had started by that time."""
        return bool(self.runs) and all(time_ns < first for first, _ in self.runs.values())


def agent_created_ns() -> int | None:
    """Return when this node's agent created its directory, if it has left that time there."""
    if segment := os.environ.get("KEEPSTEP_PAGE"):
        path = os.path.join(os.path.dirname(segment), "created")
        with contextlib.suppress(OSError, ValueError), open(path, "rb") as file:
            return int(file.read())
    return None
