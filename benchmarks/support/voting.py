"""007-style voting (Arzani et al., NSDI 2018), the baseline for localising lossy links."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from keepstep.core.network.findings import FabricLink
from keepstep.monitor.network.diagnosis.flows import FlowWindow

USUAL_SHARE = 0.01  # 007 names links until the next has less than this share of all votes


def ranking(flows: Iterable[FlowWindow]) -> list[tuple[FabricLink, float, float]]:
    """Return the blamed links in order, each with its votes and their share of all votes.

    A flow with any loss splits one vote among its links. The flows that cross a blamed link then withdraw theirs.
    """
    paths = [flow.path for flow in flows if flow.lost and flow.path]
    total = len(paths)
    ranked = []
    while paths:
        votes: dict[FabricLink, float] = defaultdict(float)
        for path in paths:
            for link in path:
                votes[link] += 1 / len(path)
        worst = max(votes, key=votes.__getitem__)
        ranked.append((worst, votes[worst], votes[worst] / total))
        paths = [path for path in paths if worst not in path]
    return ranked
