"""Read a run's reported values and tensor digests, by rank and step.

The source is `reports/rank-<r>.jsonl` in a run directory, which may still be growing. A recomputed step has
several lines, and the last one counts. Only a combined digest per step stays in memory; the per-tensor
digests are read again on demand.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from keepstep.client.report_files import ReportEntry, ReportFiles
from keepstep.client.step_reports import Line


@dataclass(frozen=True, slots=True)
class Digests:
    """One rank's combined digest after one step, and the location of its per-tensor digests."""

    digest: bytes
    path: Path
    offset: int
    size: int

    def tensors(self) -> dict[str, str]:
        """Return the digests by tensor name, in the script's order. Raises OSError if the file is gone."""
        with self.path.open("rb") as file:
            file.seek(self.offset)
            found: dict[str, str] = json.loads(file.read(self.size))["tensors"]
        return found


class RunRecord:
    """Everything that a run reported, except the values named in `ignored`."""

    def __init__(self, run_dir: Path, *, ignored: frozenset[str] = frozenset()) -> None:
        self._files = ReportFiles(run_dir)
        self._ignored = ignored
        self.lines: list[Line] = []
        self.values: dict[int, dict[int, Mapping[str, float]]] = {}
        self.digests: dict[int, dict[int, Digests]] = {}
        self.finals: dict[int, Digests] = {}

    @property
    def ranks(self) -> list[int]:
        return sorted({*self.values, *self.digests, *self.finals})

    @property
    def steps(self) -> int:
        """The number of steps committed on any rank, or the number reported if there are no digests."""
        by_rank = self.digests or self.values
        return max((step for steps in by_rank.values() for step in steps), default=-1) + 1

    @property
    def noted_steps(self) -> list[int]:
        """Every step that has a report line."""
        return sorted(
            {step for by_rank in (self.values, self.digests) for steps in by_rank.values() for step in steps}
        )

    def poll(self) -> None:
        """Read the lines written since the last call."""
        for entry in self._files.poll():
            self._take(entry)

    def _take(self, entry: ReportEntry) -> None:
        rank, fields = entry.rank, entry.fields
        if fields.get("resumed"):
            return  # only a timestamp
        if "tensors" in fields:
            digests = Digests(_sum(fields["tensors"]), entry.path, entry.offset, entry.size)
            if fields.get("final"):
                self.finals[rank] = digests
            else:
                self.digests.setdefault(rank, {})[fields["step"]] = digests
            return
        line = Line.from_entry(entry, self._ignored)
        self.lines.append(line)
        self.values.setdefault(rank, {})[line.step] = line.values


def read_suspects(*run_dirs: Path) -> list[dict[str, Any]]:
    """Return the unregistered state that the workers warned about, likeliest cause first."""
    found: dict[str, dict[str, Any]] = {}
    for run_dir in run_dirs:
        for path in sorted(run_dir.glob("reports/unregistered-*.jsonl")):
            for line in path.read_bytes().splitlines():
                try:
                    suspect = json.loads(line)
                except ValueError:  # the worker was killed while writing
                    continue
                found.setdefault(suspect["name"], suspect)
    return sorted(found.values(), key=lambda suspect: not suspect["affects_training"])


def _sum(tensors: Mapping[str, str]) -> bytes:
    hasher = hashlib.blake2b(digest_size=16)
    for name in sorted(tensors):
        hasher.update(f"{name}={tensors[name]}\n".encode())
    return hasher.digest()
