"""Where other nodes reach each agent: of thousands of nodes, looked up again only after one's link has changed."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from keepstep.core.node_facts import Link, NodeFacts


@dataclass(slots=True, kw_only=True)
class RollCall:
    """Nodes were `asked` to reach one that is heard. `missing`: those that do not; `others_meet`: the first reaches the second."""

    asked: tuple[str, ...]
    began_s: float
    published: int
    missing: set[str] = field(default_factory=set)
    others_meet: bool = False


@dataclass(slots=True)
class Reach:
    """Follows the nodes of one job. Whoever sets the link of one says so with `changed`.

    `heard`: those that are connected, by name; kept at each change, since thousands may change at once.
    """

    heard: dict[str, NodeFacts] = field(default_factory=dict)
    roll_calls: dict[str, RollCall] = field(default_factory=dict)  # by the node that is sought
    _current: bool = False
    _peers: dict[str, str] = field(default_factory=dict)
    _connected: frozenset[str] = frozenset()

    def changed(self, node: NodeFacts) -> None:
        """It is new, or the controller stands otherwise with its agent."""
        self._current = False
        if node.link is Link.CONNECTED:
            self.heard[node.name] = node
        else:
            self.heard.pop(node.name, None)

    def peers(self, nodes: Mapping[str, NodeFacts]) -> dict[str, str]:
        """Where the agents of all nodes that are not lost listen for other nodes."""
        self._look(nodes)
        return self._peers

    def connected(self, nodes: Mapping[str, NodeFacts]) -> frozenset[str]:
        """The nodes among these whose agents the controller hears."""
        self._look(nodes)
        return self._connected

    def _look(self, nodes: Mapping[str, NodeFacts]) -> None:
        if self._current:
            return
        there = [node for node in nodes.values() if node.peer and node.link is not Link.LOST]
        self._peers = {node.name: node.peer for node in there}
        self._connected = frozenset(node.name for node in there if node.link is Link.CONNECTED)
        self._current = True
