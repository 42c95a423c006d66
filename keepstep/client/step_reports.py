"""Read and compare the per-step values and final digests that ranks report.

The source is `reports/rank-<r>.jsonl` in a run directory, which may still be growing. A recomputed step has
several lines, and the last one counts.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from statistics import median

from keepstep.client.report_files import ReportEntry, ReportFiles
from keepstep.core.types import BACKWARD_LOSS_KEY

HEADER_FIELDS = ("step", "generation", "worker", "time_s")


@dataclass(frozen=True, slots=True, kw_only=True)
class StepReport:
    """One rank's report of one step (0-based), written when it enters the commit barrier."""

    rank: int
    step: int
    generation: int
    worker: int
    time_s: float
    values: Mapping[str, float]
    backward_loss: float | None = None  # only for charts, because a step may lack it

    @staticmethod
    def from_entry(entry: ReportEntry, ignored: Collection[str] = ()) -> StepReport:
        """Build a line from a report entry, leaving out the values named in `ignored`."""
        fields = entry.fields
        values = {
            name: value for name, value in fields.items() if name not in HEADER_FIELDS and name not in ignored
        }
        backward_loss = values.pop(BACKWARD_LOSS_KEY, None)
        header = {name: fields[name] for name in HEADER_FIELDS}
        return StepReport(rank=entry.rank, values=values, backward_loss=backward_loss, **header)

    @property
    def loss(self) -> float | None:
        return self.values.get("loss")

    @property
    def charted_loss(self) -> float | None:
        return self.values.get("loss", self.backward_loss)


@dataclass(frozen=True, slots=True, kw_only=True)
class Final:
    """Digests of one rank's state after the last step: one of all protected state, and one per tensor."""

    rank: int
    step: int
    digest: str
    tensors: Mapping[str, str]


@dataclass(slots=True)
class RunReports:
    """All reports of a run, by rank, in the order written."""

    lines: dict[int, list[StepReport]] = field(default_factory=dict)
    finals: dict[int, Final] = field(default_factory=dict)
    commits: dict[int, list[StepReport]] = field(default_factory=dict)  # the first commit of each generation
    unreadable_lines: int = 0

    def counted(self, rank: int) -> dict[int, StepReport]:
        """Return the rank's last report of each step."""
        return {line.step: line for line in self.lines.get(rank, ())}

    def ranks(self) -> list[int]:
        return sorted(self.lines)

    def step_time_s(self, rank: int) -> float:
        """Return the median of the rank's recent step times, so that a single pause has no effect."""
        times = [line.time_s for line in self.lines[rank]][-12:]
        return median(later - earlier for earlier, later in pairwise(times))


class ReportReader:
    """Reads a run's reports incrementally."""

    def __init__(self, run_dir: Path) -> None:
        self._files = ReportFiles(run_dir)
        self.reports = RunReports()

    def poll(self) -> list[StepReport]:
        """Return the step lines written since the last call, oldest first."""
        new = [line for entry in self._files.poll() if (line := self._take(entry)) is not None]
        self.reports.unreadable_lines = self._files.torn_lines
        return sorted(new, key=lambda line: line.time_s)

    def _take(self, entry: ReportEntry) -> StepReport | None:
        rank, fields = entry.rank, entry.fields
        if fields.get("final"):
            self.reports.finals[rank] = Final(
                rank=rank, step=fields["step"], digest=fields["digest"], tensors=fields.get("tensors", {})
            )
        elif fields.get("resumed"):
            self.reports.commits.setdefault(rank, []).append(StepReport.from_entry(entry, ignored=fields))
        elif not fields.get("fingerprint"):
            line = StepReport.from_entry(entry)
            self.reports.lines.setdefault(rank, []).append(line)
            return line
        return None


@dataclass(frozen=True, slots=True, kw_only=True)
class RunComparison:
    """The result of a bit-for-bit comparison of two runs. `difference` is None if they are identical."""

    steps: int
    ranks: int
    difference: str | None

    @property
    def identical(self) -> bool:
        return self.difference is None


def compare(reference: RunReports, run: RunReports) -> RunComparison:
    """Compare every value of every step and rank, and then the final digests.

    Runs without reports, or without a final digest on some rank, are never identical.
    """
    ranks = reference.ranks()
    steps = min((len(reference.counted(rank)) for rank in ranks), default=0)
    difference = _first_difference(reference, run)
    return RunComparison(steps=steps, ranks=len(ranks), difference=difference)


def first_differing_name(expected: Mapping[str, float | str], found: Mapping[str, float | str]) -> str | None:
    """Return the first name that only one mapping has, or whose value or digest differs in a bit."""
    for name in (*expected, *found):
        if _bits(expected.get(name)) != _bits(found.get(name)):
            return name
    return None


def _bits(value: float | str | None) -> bytes | str | None:
    """Replace a number with its bit pattern, so that 0.0 and -0.0 differ and a NaN equals itself."""
    return struct.pack("<d", value) if isinstance(value, int | float) else value


def _first_difference(reference: RunReports, run: RunReports) -> str | None:
    if not reference.lines:
        return "the baseline run reported nothing"
    if reference.ranks() != run.ranks():
        return f"ranks {reference.ranks()} reported in the baseline run, but {run.ranks()} with the fault"
    by_rank = {rank: (reference.counted(rank), run.counted(rank)) for rank in reference.ranks()}
    steps = sorted({step for pair in by_rank.values() for lines in pair for step in lines})
    for step in steps:
        for rank, (ours, theirs) in by_rank.items():
            if step not in ours or step not in theirs:
                where = "with the fault" if step in ours else "in the baseline run"
                return f"step {step}, rank {rank}: no report {where}"
            if first_differing_name(ours[step].values, theirs[step].values) is not None:
                return f"step {step}, rank {rank}: {dict(ours[step].values)} and {dict(theirs[step].values)}"
    for rank in reference.ranks():
        mine, other = reference.finals.get(rank), run.finals.get(rank)
        if mine is None or other is None:
            return f"rank {rank}: no final digest (was KEEPSTEP_FINGERPRINT set?)"
        if mine.digest != other.digest or mine.step != other.step:
            name = first_differing_name(mine.tensors, other.tensors)
            return f"final state of rank {rank} differs: {name or 'digest'}"
    return None


def kill_to_next_new_step_s(reports: RunReports, rank: int, killed_at_s: float) -> float | None:
    """Return the seconds from a signal to the first new step of the rank's replacement, or None.

    `killed_at_s` is the Unix time just before the signal was sent. The clock stops when the replacement has
    committed, in a newer generation, a step that not every rank had reported before the signal. By then the
    update is applied and the step's block has ended. A step that all ranks had reported is recomputed rather
    than new, so the clock then runs until the next step's report.
    """
    before = {r: {ln.step for ln in lines if ln.time_s <= killed_at_s} for r, lines in reports.lines.items()}
    reported_by_all = set.intersection(*before.values()) if before else set()
    generation = max(
        (ln.generation for lines in reports.lines.values() for ln in lines if ln.time_s <= killed_at_s),
        default=-1,
    )
    later = [line for line in reports.lines.get(rank, ()) if line.generation > generation]
    # The replacement's first step counts when it is committed, not when it is reported at the barrier.
    begun_with = min((line.step for line in later), default=-1)
    candidates = [*reports.commits.get(rank, ()), *(line for line in later if line.step != begun_with)]
    first = min(
        (
            line.time_s
            for line in candidates
            if line.generation > generation and line.time_s > killed_at_s and line.step not in reported_by_all
        ),
        default=None,
    )
    return None if first is None else first - killed_at_s


@dataclass(frozen=True, slots=True, kw_only=True)
class Recomputation:
    """Counts of repeated steps, derived from the reports alone.

    Attributes:
        committed_steps_lost: Steps reported again after some rank had reached a later step.
        recomputed_steps: Distinct steps that some rank reported in more than one generation.
        most_in_a_generation: The largest number of steps that one generation recomputed.
    """

    committed_steps_lost: int
    recomputed_steps: int
    most_in_a_generation: int


def recomputation(lines: Iterable[StepReport]) -> Recomputation:
    """Count the repeated steps in all lines of a run."""
    newest_by_generation: dict[int, int] = {}
    generations: dict[tuple[int, int], set[int]] = {}
    for line in lines:
        newest_by_generation[line.generation] = max(newest_by_generation.get(line.generation, -1), line.step)
        generations.setdefault((line.rank, line.step), set()).add(line.generation)
    lost: set[int] = set()
    again: dict[int, set[int]] = {}
    for (_, step), seen in generations.items():
        for later in sorted(seen)[1:]:
            again.setdefault(later, set()).add(step)
            if any(newest > step for number, newest in newest_by_generation.items() if number < later):
                lost.add(step)
    return Recomputation(
        committed_steps_lost=len(lost),
        recomputed_steps=len(set().union(*again.values())),
        most_in_a_generation=max(map(len, again.values()), default=0),
    )
