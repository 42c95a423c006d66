"""State of nodes: labels, agent addresses, connection state and probe results.

The rules that use it are in `keepstep.core.detection`.
"""

from __future__ import annotations

import enum
import functools
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from keepstep.core.state.ordered import Ordered

NODE_RANK_LABEL = "node_rank"
NVLINK_LABEL = "nvlink"  # names the NVLink domain of a node's GPUs
NO_NVLINK = "none"
UNDATED = -1.0
SPARE_LABEL = ("keepstep", "spare")  # a node that offers its slots for spares only


class AgentConnectionState(enum.StrEnum):
    """The state of the controller's connection to a node's agent."""

    CONNECTED = "connected"
    SILENT = "silent"  # connected, but missing heartbeats
    DISCONNECTED = "disconnected"
    LOST = "lost"


@dataclass(slots=True, kw_only=True)
class ProbeRound:
    """One round of probes of a node by other nodes. `answers` maps each probing node to its outcome."""

    asked: tuple[str, ...]
    until_s: float
    answers: dict[str, str] = field(default_factory=dict)

    @property
    def complete(self) -> bool:
        return len(self.answers) == len(self.asked)


@dataclass(slots=True, kw_only=True)
class NodeState:
    """The controller's view of one node.

    Attributes:
        since_s: When it left CONNECTED, or UNDATED if that was before this controller started.
        published_then: The published steps at that time.
        progress_s: When published steps, or a link that came back, last showed that it is alive.
        probed_s: When the last round of probes with an answer began.
        missed_by: The probers of that round, if none of them has reached its machine.
        accepts_probes: Whether one of them has reached its agent's port.
        agent_exited: Its agent has closed the connection, or its port is closed, and no probe has reached it since.
    """

    name: str
    labels: Mapping[str, str] = field(default_factory=dict)
    peer: str = ""
    link: AgentConnectionState = AgentConnectionState.CONNECTED
    since_s: float = 0.0
    silent_s: float = 0.0
    published_then: int = 0
    published_seen: int = 0
    progress_s: float = 0.0
    asked_s: float = 0.0
    loss_logged: bool = False  # observe mode: its loss has been logged
    isolated: bool = False  # declared lost while connected, because no other node could reach it
    probe_round: ProbeRound | None = None
    reachable: bool = False  # a probe reached its machine
    probed_s: float = UNDATED
    missed_by: tuple[str, ...] = ()
    accepts_probes: bool = False
    agent_exited: bool = False

    @property
    def suspect(self) -> bool:
        return self.link in (AgentConnectionState.SILENT, AgentConnectionState.DISCONNECTED)

    @property
    def for_spares(self) -> bool:
        key, value = SPARE_LABEL
        return self.labels.get(key) == value

    @property
    def nvlink_domain(self) -> str | None:
        """The NVLink domain of its GPUs, or None if they are known to have no NVLink. By default, the node itself."""
        domain = self.labels.get(NVLINK_LABEL, f"?{self.name}")
        return None if domain == NO_NVLINK else domain

    @property
    def place(self) -> int | None:
        """The node rank set by the user, as in torchrun. None if the node is ordered by name."""
        text = self.labels.get(NODE_RANK_LABEL, "")
        return int(text) if text.isascii() and text.isdecimal() else None


def domain_of(node: NodeState | None, levels: Sequence[str]) -> tuple[str, ...]:
    """Return a node's failure domains, outermost first and ending with the node itself.

    A missing label counts as a domain of its own, because nothing is known to be shared.
    """
    if node is None:
        return ()
    return (*(node.labels.get(level, f"?{node.name}") for level in levels), node.name)


def shared_levels(one: tuple[str, ...], other: tuple[str, ...]) -> int:
    """Return how many failure domains two nodes share. Fewer is better."""
    return sum(left == right for left, right in zip(one, other, strict=False))


@functools.lru_cache(maxsize=1 << 16)
def natural_key(name: str) -> tuple[tuple[int, int | str], ...]:
    """Return a sort key that orders node10 after node9. Different names have different keys."""
    parts = [(0, int(part)) if part.isdecimal() else (1, part) for part in re.split(r"(\d+)", name) if part]
    return (*parts, (-1, name))


@dataclass(slots=True, kw_only=True)
class PartitionCheck:
    """Probes that test whether a connected node is partitioned from the others.

    `missing` holds the nodes in `asked` that could not reach it. `others_connected` is True if the first node in
    `asked` reached the second. `unreached` holds the nodes with copies of its state that the first has yet to reach.
    """

    asked: tuple[str, ...]
    unreached: set[str]
    began_s: float
    published: int
    missing: set[str] = field(default_factory=set)
    others_connected: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Partition:
    """The isolation of a connected node, which began with `published` steps and was last confirmed at `seen_s`.

    Attributes:
        unreached: See `PartitionCheck`.
        covered_on: By rank of the node, where its mirror was complete when the isolation began. The rank soon reports
            that mirror as unreachable, but it stays current, because an isolated rank commits no step.
    """

    since_s: float
    seen_s: float
    published: int
    missed_by: tuple[str, ...]
    unreached: set[str]
    covered_on: Mapping[int, str]


@dataclass(slots=True)
class NodeDirectory:
    """Agent addresses and connected nodes, updated one node at a time. Call `changed` after setting a link.

    Attributes:
        connected_nodes: The connected nodes by name.
        connected_peers: Those of them that have a peer address, in natural order.
        partition_checks: The checks in progress, by probed node.
        losses: How often a node has been declared lost.
    """

    connected_nodes: dict[str, NodeState] = field(default_factory=dict)
    connected_peers: Ordered[str] = field(default_factory=Ordered)
    partition_checks: dict[str, PartitionCheck] = field(default_factory=dict)
    losses: int = 0
    _peers: dict[str, str] = field(default_factory=dict)
    _snapshot: dict[str, str] | None = None

    def changed(self, node: NodeState) -> None:
        """Record that a node is new or its connection state has changed."""
        connected = node.link is AgentConnectionState.CONNECTED
        if connected:
            self.connected_nodes[node.name] = node
        else:
            self.connected_nodes.pop(node.name, None)
        if connected and node.peer:
            self.connected_peers.put(node.name, natural_key(node.name))
        else:
            self.connected_peers.discard(node.name)
        if node.peer and node.link is not AgentConnectionState.LOST:
            self._peers[node.name] = node.peer
        else:
            self._peers.pop(node.name, None)
        self.losses += node.link is AgentConnectionState.LOST
        self._snapshot = None

    def peers(self) -> dict[str, str]:
        """Return the peer address of every node that is not lost. Later changes leave the result alone."""
        if self._snapshot is None:
            self._snapshot = self._peers.copy()
        return self._snapshot


@dataclass(slots=True, kw_only=True)
class NodeHealth:
    """The nodes that the controller cannot rely on.

    Attributes:
        absent: The nodes that have yet to rejoin a restarted controller.
        suspected: The nodes whose agents are disconnected or missing heartbeats.
        partitions: The connected nodes that no other node can reach.
        impaired: By node behind a bad link, its packet loss.
    """

    absent: set[str] = field(default_factory=set)
    suspected: set[str] = field(default_factory=set)
    partitions: dict[str, Partition] = field(default_factory=dict)
    impaired: Mapping[str, float] = field(default_factory=dict)

    def network_rated(self, impaired: Mapping[str, float]) -> None:
        self.impaired = impaired
