"""Find the first bit-level difference between two runs' reports, and suggest its likely cause."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass
from typing import Any, Literal

from keepstep.client.step_reports import first_differing_name
from keepstep.tools.prove.record import Digests, RunRecord

What = Literal["value", "tensor", "missing", "exit"]


@dataclass(frozen=True, slots=True, kw_only=True)
class RunDifference:
    """The first difference between two runs. `step` is 0-based, and None means the final state."""

    what: What
    name: str
    rank: int | None = None
    step: int | None = None
    expected: float | str | None = None
    found: float | str | None = None

    def __str__(self) -> str:
        where = "at the end" if self.step is None else f"in step {self.step}"
        where += "" if self.rank is None else f" on rank {self.rank}"
        match self.what:
            case "value":
                return f"the reported value {self.name!r} {where}: {self.expected!r} and {self.found!r}"
            case "tensor":
                after = "after the last step" if self.step is None else f"after step {self.step}"
                return f"the tensor {self.name} {after} on rank {self.rank}"
            case "missing":
                lacking = "the second" if self.found is None else "the first"
                return f"{self.name} {where}: missing from {lacking} run"
            case "exit":
                return f"the exit code: {self.expected} and {self.found}"

    def as_json(self) -> dict[str, Any]:
        return asdict(self)


@dataclass(frozen=True, slots=True)
class Death:
    """A worker that died or was fenced while it ran `rank`, after `step` committed steps."""

    rank: int
    step: int

    def excuses(self, rank: int, step: int | None, steps: int) -> bool:
        """Return whether this death explains the rank's missing digests after `step` (None: the last step).

        Digests are written after the commit. A worker that dies in between writes none, and the step is not
        repeated.
        """
        if rank != self.rank:
            return False
        return self.step >= steps if step is None else step in (self.step - 1, self.step)


def first_difference(
    expected: RunRecord, found: RunRecord, deaths: Collection[Death] = ()
) -> RunDifference | None:
    """Return the first difference, or None. The order is by step, values before tensors, then by rank.

    `deaths` are those of the `found` run. Raises ValueError if the `expected` run has no digests.
    """
    if not expected.finals and not expected.past_limit:
        raise ValueError("the baseline run wrote no digest of its state")
    ranks = sorted({*expected.ranks, *found.ranks})
    for step in sorted({*expected.noted_steps, *found.noted_steps}):
        for rank in ranks:
            difference = _values(expected, found, rank, step)
            if difference is not None:
                return difference
        for rank in ranks:
            ours, theirs = (run.digests.get(rank, {}).get(step) for run in (expected, found))
            difference = _tensors(ours, theirs, rank, step, expected.steps, deaths)
            if difference is not None:
                return difference
    for rank in ranks:
        ours, theirs = expected.finals.get(rank), found.finals.get(rank)
        difference = _tensors(ours, theirs, rank, None, expected.steps, deaths)
        if difference is not None:
            return difference
    return None


def first_call_difference(
    torchrun: RunRecord, protected: RunRecord, *, stopped_early: bool
) -> RunDifference | None:
    """Compare the digests of each call of `optimizer.step()`. Runs that were stopped may have unequal lengths."""
    for call in sorted({*torchrun.noted_steps, *protected.noted_steps}):
        for rank in sorted({*torchrun.ranks, *protected.ranks}):
            expected, found = (run.digests.get(rank, {}).get(call) for run in (torchrun, protected))
            if found is None and stopped_early:
                continue
            if difference := _tensors(expected, found, rank, call, protected.steps, deaths=()):
                return difference
    return None


def _values(expected: RunRecord, found: RunRecord, rank: int, step: int) -> RunDifference | None:
    ours: Mapping[str, float] = expected.values.get(rank, {}).get(step, {})
    theirs: Mapping[str, float] = found.values.get(rank, {}).get(step, {})
    if (name := first_differing_name(ours, theirs)) is None:
        return None
    what: What = "value" if name in ours and name in theirs else "missing"
    return RunDifference(
        what=what,
        name=name if what == "value" else f"the reported value {name!r}",
        rank=rank,
        step=step,
        expected=ours.get(name),
        found=theirs.get(name),
    )


def _tensors(
    ours: Digests | None,
    theirs: Digests | None,
    rank: int,
    step: int | None,
    steps: int,
    deaths: Collection[Death],
) -> RunDifference | None:
    if ours is None or theirs is None:
        if ours is theirs or (theirs is None and any(death.excuses(rank, step, steps) for death in deaths)):
            return None
        held = ["digests" if digests is not None else None for digests in (ours, theirs)]
        return RunDifference(
            what="missing", name="the state's digests", rank=rank, step=step, expected=held[0], found=held[1]
        )
    if ours.digest == theirs.digest:
        return None
    one, other = ours.tensors(), theirs.tensors()
    if (name := first_differing_name(one, other)) is None:
        raise ValueError("the combined digests differ, but every tensor's digest matches")
    return RunDifference(
        what="tensor", name=name, rank=rank, step=step, expected=one.get(name), found=other.get(name)
    )


def same_state(one: RunRecord, other: RunRecord) -> bool:
    """Return whether every rank ends with the same tensors, regardless of the reported values."""
    return one.last_digests == other.last_digests


def usual_cause(difference: RunDifference, *, state_agrees: bool) -> str:
    """Return the usual reason why two baseline runs of a script differ in this way."""
    if difference.what == "missing":
        return (
            "the number of steps or the reported names depend on time, or on files that an earlier run "
            "left on disk"
        )
    if difference.what == "value" and state_agrees:
        return (
            "the trained state matches and only a reported value differs, usually a time or a "
            f"throughput; exclude it with --ignore {difference.name}"
        )
    if difference.what == "value" and difference.step == 0:
        return (
            "the runs differ before the first update: an unseeded generator (torch.manual_seed, "
            "random.seed, numpy) for the weights, data order or dropout, or a checkpoint that an "
            "earlier run left on disk"
        )
    return (
        "an unseeded generator (dropout, augmentation, data order), nondeterministic kernels (see "
        "torch.use_deterministic_algorithms), or code that depends on time"
    )
