"""Read a run's reported values and tensor digests, by rank and step.

The source is `reports/rank-<r>.jsonl` in a run directory, which may still be growing. A recomputed step has
several lines, and the last one counts. Only a combined digest per step stays in memory; the per-tensor
digests are read again on demand.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from keepstep.client.report_files import ReportEntry, ReportFiles
from keepstep.client.step_reports import StepReport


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
    """Everything that a run reported in its first `max_steps` steps, except the values named in `ignored`.

    Attributes:
        past_limit: The ranks that have committed a later step. If there are any, the record has no `finals`.
        uses_gpu: The digests of a call of `optimizer.step()` are those of tensors on a GPU.
    """

    def __init__(
        self, run_dir: Path, *, ignored: frozenset[str] = frozenset(), max_steps: float = math.inf
    ) -> None:
        self._files = ReportFiles(run_dir)
        self._ignored = ignored
        self._max_steps = max_steps
        self.past_limit: set[int] = set()
        self.uses_gpu = False
        self.lines: list[StepReport] = []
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

    @property
    def last_digests(self) -> dict[int, bytes]:
        """The combined digest of each rank's last state."""
        last = self.finals or {rank: steps[max(steps)] for rank, steps in self.digests.items()}
        return {rank: digests.digest for rank, digests in last.items()}

    def poll(self) -> None:
        """Read the lines written since the last call."""
        for entry in self._files.poll():
            self._take(entry)
        if self.past_limit:
            self.finals.clear()  # only a run that was fast enough to end before it was stopped has them

    def _take(self, entry: ReportEntry) -> None:
        rank, fields = entry.rank, entry.fields
        if fields.get("resumed"):
            return  # only a timestamp
        if not fields.get("final") and fields["step"] >= self._max_steps:
            if "tensors" in fields:
                self.past_limit.add(rank)
            return
        if "tensors" in fields:
            self.uses_gpu |= fields.get("uses_gpu", False)
            digests = Digests(_sum(fields["tensors"]), entry.path, entry.offset, entry.size)
            if fields.get("final"):
                self.finals[rank] = digests
            else:
                self.digests.setdefault(rank, {})[fields["step"]] = digests
            return
        line = StepReport.from_entry(entry, self._ignored)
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
