"""What the harness knows about a finished run."""

from __future__ import annotations

import fnmatch
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from keepstep.ledger.incidents import read_incidents
from tests.support.job import read_ledger
from tests.transparent.harness.job import JobDescription
from tests.transparent.harness.plan import Call, Kill, Stop

CONSOLE_LINES, LOG_LINES, LOG_FILES, LINE_CHARACTERS = 40, 20, 6, 400


@dataclass(frozen=True, slots=True, kw_only=True)
class Announcement:
    """A message from the probe. `step` is the number of steps that the worker had committed (0 in torchrun)."""

    place: str
    weights: str
    rank: int
    pid: int
    worker: int
    node: str
    warming_up: bool
    step: int
    time_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class SentKill:
    """A kill that has happened. `step` is the newest step that any rank had announced."""

    kill: Kill
    workers: tuple[int, ...]
    ranks: tuple[int, ...]
    step: int
    time_s: float


@dataclass(slots=True)
class Outcome:
    """A finished run.

    Attributes:
        exit_code: None if the job had to be stopped at its timeout.
        announcements: Those from outside the sandbox, oldest first.
        pending: The entries of the plan that did not happen.
        leftovers: Processes that outlived the job.
        incidents_before_drills: How many incidents preceded the end of the plan's `Drills`, if it had any.
    """

    job: JobDescription
    folder: Path
    exit_code: int | None = None
    announcements: list[Announcement] = field(default_factory=list)
    kills: list[SentKill] = field(default_factory=list)
    pending: list[Kill | Call | Stop] = field(default_factory=list)
    leftovers: list[str] = field(default_factory=list)
    incidents_before_drills: int | None = None

    @property
    def outputs(self) -> Path:
        return self.folder / "outputs"

    @property
    def run_dir(self) -> Path:
        return self.folder / "run"

    @property
    def console(self) -> str:
        return (self.folder / "launcher.txt").read_text(errors="replace")

    @property
    def incidents(self) -> list[dict[str, Any]]:
        return read_incidents(self.run_dir)

    def ledger(self, kind: str) -> list[dict[str, Any]]:
        return read_ledger(self.run_dir, kind)

    def weights(self, rank: int, place: str) -> list[str]:
        """Return the digests of the weights that a rank announced at a place, oldest first."""
        return [one.weights for one in self.announcements if one.rank == rank and one.place == place]

    def files(self) -> dict[str, bytes]:
        """Return the output files by relative path. Volatile files count as empty."""
        found = {}
        for path in sorted(self.outputs.rglob("*")):
            name = str(path.relative_to(self.outputs))
            if path.is_file() and not any(fnmatch.fnmatch(name, one) for one in self.job.ignored):
                volatile = any(fnmatch.fnmatch(name, one) for one in self.job.volatile)
                found[name] = b"" if volatile else path.read_bytes()
        return found

    def recovery_times_s(self) -> list[float]:
        """Return, for each kill that a later step followed, the seconds until a rank reached that step."""
        times_s = []
        for sent in self.kills:
            later = (one for one in self.announcements if one.place == "step" and one.step > sent.step + 1)
            if (first := next(later, None)) is not None:
                times_s.append(first.time_s - sent.time_s)
        return times_s

    def describe(self) -> str:
        """Return the kills, each rank's last position, and the ends of the logs."""
        lines = [f"--- {self.folder}: exit code {self.exit_code}"]
        lines += [f"killed workers {one.workers} at step {one.step}: {one.kill}" for one in self.kills]
        for rank, last in sorted({one.rank: one for one in self.announcements}.items()):
            lines.append(
                f"rank {rank} was last seen in worker {last.worker}, step {last.step}, at {last.place!r}"
            )
        logs = [path for path in self.folder.glob("run*/logs/*.stderr") if path.stat().st_size]
        for path in sorted(logs, key=lambda path: path.stat().st_mtime)[-LOG_FILES:]:
            lines += _tail(path, LOG_LINES)
        for path in sorted(self.folder.glob("*.txt"), reverse=True):
            lines += _tail(path, CONSOLE_LINES)
        return "\n".join(lines)


def _tail(path: Path, count: int) -> list[str]:
    # Progress bars redraw themselves after a carriage return.
    lines = [line.rpartition("\r")[2] for line in path.read_bytes().decode(errors="replace").split("\n")]
    return [f"--- {path}", *[line[:LINE_CHARACTERS] for line in lines if line.strip()][-count:]]
