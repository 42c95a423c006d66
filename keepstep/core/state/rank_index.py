"""On which nodes ranks are played: brought up to date by the ranks that changed hands, of tens of thousands."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

from keepstep.core.state.generations import changed_ranks
from keepstep.core.state.membership import Worker


@dataclass(slots=True)
class NodePlayers:
    """Follows the newest map, whichever it is. A worker never changes its node."""

    _ranks: tuple[int | None, ...] = ()
    _nodes: list[str] = field(default_factory=list)  # by rank; "": nobody knows
    _players: Counter[str] = field(default_factory=Counter)

    def nodes_of(self, ranks: tuple[int, ...], workers: Mapping[int, Worker]) -> set[str]:
        """The nodes of those who play `ranks`."""
        if len(ranks) != len(self._ranks):  # another world
            self._ranks, self._nodes = (None,) * len(ranks), [""] * len(ranks)
            self._players = Counter({"": len(ranks)})
        for rank in changed_ranks(self._ranks, ranks):
            worker = workers.get(ranks[rank])
            self._players[self._nodes[rank]] -= 1
            self._nodes[rank] = "" if worker is None else worker.node
            self._players[self._nodes[rank]] += 1
        self._ranks = ranks
        return {node for node, players in self._players.items() if players and node}
