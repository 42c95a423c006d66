"""An incrementally updated index of the nodes that run ranks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

from keepstep.core.state.generations import changed_ranks
from keepstep.core.state.membership import Worker


@dataclass(slots=True)
class RankIndex:
    """Tracks the most recently queried rank assignment. It relies on workers never changing nodes."""

    _ranks: tuple[int | None, ...] = ()
    _nodes: list[str] = field(default_factory=list)  # by rank; "" if unknown
    _rank_index: Counter[str] = field(default_factory=Counter)

    def nodes_of(self, ranks: tuple[int, ...], workers: Mapping[int, Worker]) -> set[str]:
        """Return the nodes of the workers in `ranks`."""
        if len(ranks) != len(self._ranks):  # the world size differs
            self._ranks, self._nodes = (None,) * len(ranks), [""] * len(ranks)
            self._rank_index = Counter({"": len(ranks)})
        for rank in changed_ranks(self._ranks, ranks):
            worker = workers.get(ranks[rank])
            self._rank_index[self._nodes[rank]] -= 1
            if not self._rank_index[self._nodes[rank]]:
                del self._rank_index[self._nodes[rank]]
            self._nodes[rank] = "" if worker is None else worker.node
            self._rank_index[self._nodes[rank]] += 1
        self._ranks = ranks
        return self._rank_index.keys() - {""}
