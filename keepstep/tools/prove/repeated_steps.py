"""Judge the recoveries of a nondeterministic script by the steps that they have repeated.

No baseline can be compared with such a run. But each incident compares a step with its own first attempt
(`core/repeated_step.py`), and both attempts start from the same weights.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from keepstep.core.faults import NAN_FAULT
from keepstep.core.repeated_step import describe_comparison
from keepstep.core.state.incident import RECOVERED
from keepstep.tools.prove.faults import Injection

# The results, worst first.
CONCLUSIONS = {
    "failed": "Not recovered: the run with faults failed or lost progress.",
    "different": "Different: a repeated step differs from its first attempt by more than rounding explains.",
    "inexact": "Inexact: a recovery could not restore all of the script's state.",
    "none": "Not compared: the job lost no step, but a recovery had nothing to compare.",
    "inconclusive": "Inconclusive: the job lost no step, but a comparison shows neither agreement nor a fault.",
    "close": "Recovered, not proven: a repeated step's losses differ slightly from those of its first attempt.",
    "equal": "Recovered, not proven: each repeated step has the losses of its first attempt.",
}
_USE_KILL = "Losses are compared after a --kill without at=, in step 2 or later, if the script calls backward() on them."
_ADVICE = {
    "different": "Look for state that no snapshot holds, such as a native library's generator or a clock.",
    "none": _USE_KILL,
    "inconclusive": _USE_KILL,
    "close": "Rounding can explain that, but so can state that a snapshot misses. Deterministic kernels would tell.",
    "equal": "Gradients and later steps were not compared. That needs a deterministic script.",
}
_MODEL_AWARE = "Model-aware mode does not compare repeated steps. Make the script deterministic."


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryComparison:
    """The comparisons of all incidents of a run.

    Attributes:
        result: The worst one's key of `CONCLUSIONS`.
        ranks: The fewest ranks that an incident has compared.
        loss_difference: The largest relative difference, or None if no loss was compared.
    """

    result: str
    ranks: int
    loss_difference: float | None

    @property
    def is_failure(self) -> bool:
        return self.result in ("failed", "different", "inexact")

    def advice(self, *, is_transparent: bool) -> str | None:
        """Return what the user can do next, unless the incidents say that."""
        return _MODEL_AWARE if self.result == "none" and not is_transparent else _ADVICE.get(self.result)


def judge_recoveries(
    incidents: Sequence[Mapping[str, Any]], injections: Sequence[Injection], *, has_failed: bool
) -> RecoveryComparison:
    """Summarize the incidents of the run with faults. It `has_failed` if it did not finish, or lost progress."""
    faults = [injection.fault for injection in injections]
    # A job must assume that a GPU error or a NaN has changed the first attempt's losses. Only this injected one can.
    trusts_first = not any(fault.kind == NAN_FAULT and fault.at == "forward" for fault in faults)
    results = [_judge(incident, trusts_first=trusts_first) for incident in incidents]
    results += ["none" for injection in injections if not injection.injected]
    summaries = [incident.get("comparison", {}) for incident in incidents]
    differences = [summary["loss_difference"] for summary in summaries if summary.get("loss_ranks")]
    return RecoveryComparison(
        # A step that differs in the same way each time ends the job, and says more than that end.
        result="failed"
        if has_failed and "different" not in results
        else min(results, key=list(CONCLUSIONS).index),
        ranks=min((summary.get("ranks", 0) for summary in summaries), default=0),
        loss_difference=max(differences, default=None),
    )


def _judge(incident: Mapping[str, Any], *, trusts_first: bool) -> str:
    summary = incident.get("comparison", {})
    result: str = summary.get("result", "none")
    if result == "different" or (trusts_first and summary.get("differing_ranks")):
        return "different"
    if incident["resolution"] in RECOVERED and not (incident["bit_exact"] or "unverified" in incident):
        return "inexact"
    # Equal batches say nothing about the model's state.
    return "inconclusive" if result == "equal" and not summary["loss_ranks"] else result


def describe_incident(incident: Mapping[str, Any]) -> list[str]:
    """Return the indented lines for an incident and its comparison."""
    summary = incident.get("comparison")
    lines = [
        f"  {incident['reason']}",
        f"    compared {describe_comparison(summary) if summary else 'nothing'}",
    ]
    if reason := incident.get("inexact_reason"):
        lines.append(f"    inexact: {reason}")
    if reason := incident.get("unverified"):
        lines.append(f"    unverified at the time: {reason}")
    return lines
