"""Compares the two attempts at a step that a recovery has repeated, and judges the differences of all ranks.

Forward passes usually repeat bit for bit, but neither they nor backward passes have to. So losses and gradients are
compared by their relative distance. `transparent/step_values.py` collects the values.
"""

from __future__ import annotations

import hashlib
import math
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from keepstep.core.text import counted, name_ranks

MAX_VALUES = 32  # batches of a step, and losses
GRADIENT_SUMS = 256
# A loss in bfloat16 moves in steps of up to 0.8%. Tokens that go to other experts change gradients far more.
LOSS_LIMIT = 0.02
GRADIENT_LIMIT = 0.5
SAME_DATA_LIMIT = 1e-5  # other data or dropout masks usually change a loss by more than this
MIN_LOSS_SCALE = 0.01  # near zero, rounding is large in relation to the loss
MAX_DIFFERENCE = 2.0  # that of opposite values
UNREPEATABLE_SCRIPT = "the script does not repeat itself, so the repeated step differs from its first attempt"
UNKNOWN_CAUSE = "rounding can explain that, but so can state that was not restored"


class SiteValue(NamedTuple):
    """A loss or a batch's checksum, and a hash of the place in the script that produced it."""

    site: int
    value: float


@dataclass(slots=True, kw_only=True)
class StepValues:
    """The values of one attempt at a step on one rank, as far as it got. A loss that is not known is NaN.

    Attributes:
        gradients: Sums of sampled gradient elements. Only a rehearsal has them.
        loss_scale: The usual size of the rank's losses.
        is_truncated: The step had more than `MAX_VALUES` batches or losses.
    """

    batches: list[SiteValue] = field(default_factory=list)
    losses: list[SiteValue] = field(default_factory=list)
    gradients: list[float] = field(default_factory=list)
    loss_scale: float = 0.0
    is_truncated: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class StepComparison:
    """One rank's result. Differences are relative, and a field is None unless both attempts have such values."""

    batches_differ: bool | None = None
    loss_difference: float | None = None
    gradient_difference: float | None = None
    is_truncated: bool = False
    has_new_samples: bool = False  # from an inference engine
    reread_differs: bool = False  # a restored loader has not repeated the batches before the step


def compare_attempts(first: StepValues, repeated: StepValues) -> StepComparison | None:
    """Compare the values that both attempts have. Returns None if there are none."""
    batches = _pair_by_site(first.batches, repeated.batches)
    losses = [(old, new) for old, new in _pair_by_site(first.losses, repeated.losses) if math.isfinite(old)]
    # Under a loss scaler, rounding may decide whether a gradient overflows.
    gradients = [
        (old, new)
        for old, new in zip(first.gradients, repeated.gradients, strict=False)
        if math.isfinite(old) and math.isfinite(new)
    ]
    if not (batches or losses or gradients):
        return None
    return StepComparison(
        batches_differ=any(old != new for old, new in batches) if batches else None,
        loss_difference=_distance(losses, min_scale=max(MIN_LOSS_SCALE, first.loss_scale)),
        gradient_difference=_distance(gradients, min_scale=0.0),
        is_truncated=first.is_truncated,
    )


def _pair_by_site(first: Iterable[SiteValue], repeated: Iterable[SiteValue]) -> list[tuple[float, float]]:
    """Pair each site's values in order. One attempt may have further sites, such as a validation by the clock."""
    waiting: defaultdict[int, deque[float]] = defaultdict(deque)
    for site, value in first:
        waiting[site].append(value)
    return [(waiting[site].popleft(), value) for site, value in repeated if waiting[site]]


def _distance(pairs: Sequence[tuple[float, float]], *, min_scale: float) -> float | None:
    """Return the Euclidean distance in relation to the larger norm, or to that of values of `min_scale`."""
    if not pairs:
        return None
    old, new = zip(*pairs, strict=True)
    distance = math.dist(old, new)
    if not math.isfinite(distance):
        return MAX_DIFFERENCE
    norm = max(math.hypot(*old), math.hypot(*new), min_scale * math.sqrt(len(pairs)))
    return distance / norm if distance else 0.0


def differs_clearly(result: StepComparison) -> bool:
    """Return whether rounding cannot explain a rank's result."""
    loss = result.loss_difference
    # A batch may differ in a part that the model does not read, such as uninitialized padding.
    has_other_data = result.batches_differ and (loss is None or loss > SAME_DATA_LIMIT)
    return (
        has_other_data or (loss or 0.0) > LOSS_LIMIT or (result.gradient_difference or 0.0) > GRADIENT_LIMIT
    )


def with_other_batches(result: StepComparison | None) -> StepComparison:
    """Add that a loader has not repeated its earlier batches, unless the step shows that it continues rightly."""
    result = result or StepComparison()
    has_same_loss = result.loss_difference is not None and result.loss_difference <= SAME_DATA_LIMIT
    if has_same_loss or result.batches_differ is False:
        return result
    return replace(result, batches_differ=True, reread_differs=True)


def needs_trial(result: StepComparison, *, has_known_gap: bool) -> bool:
    """Return whether the controller must judge a rank's result before the step commits.

    With `has_known_gap`, the restore has missed something, which even a small difference shows to matter.
    """
    return differs_clearly(result) or (has_known_gap and (result.loss_difference or 0.0) > SAME_DATA_LIMIT)


def digest_of_attempt(values: StepValues, reread_checksums: Sequence[int] = ()) -> str:
    """Return a digest that is equal for two attempts only if all their values are."""
    numbers = [value for _, value in (*values.batches, *values.losses)]
    return hashlib.sha256(repr([*numbers, *values.gradients, *reread_checksums]).encode()).hexdigest()[:16]


def describe_difference(result: StepComparison) -> str:
    """Name what differs most plainly in a result that `needs_trial`, as in "other batches"."""
    if result.batches_differ:
        return "other batches"
    if (result.loss_difference or 0.0) > SAME_DATA_LIMIT:
        return f"a loss that differs by {100 * (result.loss_difference or 0.0):.3g}%"
    return "other gradients"


def summarize_comparisons(by_rank: Mapping[int, StepComparison], *, trusts_first: bool) -> dict[str, Any]:
    """Return an incident's `comparison`. Without `trusts_first`, the fault itself may have changed the first attempt."""
    # One rank may sample for all, so none of them has repeated the same computation.
    if has_new_samples := any(result.has_new_samples for result in by_rank.values()):
        by_rank = {}
    results = by_rank.values()
    batches = [result.batches_differ for result in results if result.batches_differ is not None]
    losses = [result.loss_difference for result in results if result.loss_difference is not None]
    gradients = [result.gradient_difference for result in results if result.gradient_difference is not None]
    differing = sorted(rank for rank, result in by_rank.items() if differs_clearly(result))
    if differing and trusts_first:
        verdict = "different"
    elif differing or any(batches):
        verdict = "inconclusive"
    elif any(losses) or any(gradients):
        verdict = "close"
    else:
        verdict = "equal" if by_rank else "none"
    return {
        "result": verdict,
        "ranks": len(by_rank),
        "differing_ranks": differing,
        "batch_ranks": len(batches),
        "batch_mismatches": sum(batches),
        "loss_ranks": len(losses),
        "loss_difference": max(losses, default=None),
        "gradient_ranks": len(gradients),
        "gradient_difference": max(gradients, default=None),
        "new_samples": has_new_samples,
        "truncated": any(result.is_truncated for result in results),
    }


def describe_comparison(summary: Mapping[str, Any]) -> str:
    """Describe an incident's `comparison`, as in "2 ranks: batches equal on 2, losses equal on 1"."""
    if summary.get("new_samples"):
        return "0 ranks: an inference engine has drawn new samples"
    if not summary["ranks"]:
        return "0 ranks: none has batches or losses of both attempts"
    parts = []
    if count := summary["batch_ranks"]:
        mismatches = summary["batch_mismatches"]
        parts.append(
            f"batches differ on {mismatches} of {count}" if mismatches else f"batches equal on {count}"
        )
    for key, noun in (("loss", "losses"), ("gradient", "gradient samples")):
        if count := summary[f"{key}_ranks"]:
            difference = summary[f"{key}_difference"]
            finding = f"differ by up to {100 * difference:.3g}%" if difference else "equal"
            parts.append(f"{noun} {finding} on {count}")
    limit = f" (only the first {MAX_VALUES} batches and losses)" if summary["truncated"] else ""
    return f"{counted(summary['ranks'], 'rank')}: {', '.join(parts)}{limit}"


def why_not_bit_exact(summary: Mapping[str, Any]) -> str | None:
    """Return why an incident with this `comparison` must not be called bit-exact, or None."""
    if ranks := summary["differing_ranks"]:
        text = f"the repeated step clearly differs from its first attempt on {name_ranks(ranks)}"
        return (
            text
            if summary["result"] == "different"
            else f"{text}, but the fault may have changed that attempt"
        )
    if summary["batch_mismatches"]:
        return "the repeated step has read other batches than its first attempt, although its losses agree"
    if summary["result"] == "close":
        return f"the repeated step differs from its first attempt; {UNKNOWN_CAUSE}"
    return None
