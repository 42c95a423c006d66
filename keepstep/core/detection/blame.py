"""Choose the rank that an incident's `blame` line names.

Ranks reach a collective at slightly different times, so at the instant of a crash a healthy rank is often missing
from one. A known failure therefore takes precedence over the comparison of collectives.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from keepstep.core.detection.desync import DesyncFinding, RankView, find_missing_rank, name_ranks
from keepstep.core.detection.hangs import STOPPED

# A rank that died after waiting this long may have been killed by a collective timeout.
SUSPICIOUS_WAIT_S = 5.0
BEFORE_FAILURE = "; before that, "  # joins a failure and an earlier wait in a finding's text
_FAILURES = {
    "death": "died",
    "hardware": "failed with a hardware error",
    "exception": "raised an exception",
    "node": "became unreachable (node lost)",
}


def assign_blame(views: Sequence[RankView], victims: Mapping[int, str]) -> DesyncFinding:
    """Name the ranks that failed, or else the rank that the others were waiting for.

    Args:
        views: The ranks whose nodes answered.
        victims: The cause for each rank that the incident lost.
    """
    finding = find_missing_rank(views)
    failed = {view.rank: "stopped running" for view in views if view.state == STOPPED}
    failed |= {
        rank: _FAILURES.get(cause, f"failed ({cause})")
        for rank, cause in victims.items()
        if cause not in ("suspicion", "migration")
    }
    ranks = tuple(sorted(failed))
    if not failed or (finding.kind == "outsider" and finding.ranks == ranks):
        return finding
    text = "; ".join(
        f"{name_ranks([rank for rank in ranks if failed[rank] == how])} {how}"
        for how in sorted(set(failed.values()))
    )
    waited_long = any(view.waited_s >= SUSPICIOUS_WAIT_S for view in views if view.rank in failed)
    if finding.kind == "mismatch" or (waited_long and finding.kind != "nobody"):
        kind = "failure" if finding.kind == "outsider" else finding.kind
        return DesyncFinding(
            kind=kind, text=f"{text}{BEFORE_FAILURE}{finding.text}", ranks=ranks, at=finding.at
        )
    at = {view.rank: view.at for view in views if view.rank in failed and view.at}
    return DesyncFinding(kind="failure", text=text, ranks=ranks, at=at)
