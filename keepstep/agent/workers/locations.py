"""Tracks which nodes may hold each rank's state, from the announcements and without any I/O.

A worker only writes to nodes that an announcement has named: its own, its backup nodes and its mirror node. State stays
there when the assignment changes, so earlier announcements count too. Agents keep that history, because a controller
that takes over from a lost node does not know that node's backup nodes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import chain, pairwise
from typing import Any

from keepstep.core.actions import Announce


@dataclass
class StateLocations:
    """The nodes that announcements have named since the last full restart. Some may have been lost since."""

    _newest: Announce | None = None
    _has_full_history: bool = False
    _hosts: list[str] = field(default_factory=list)  # by rank
    _former_hosts: dict[int, set[str]] = field(default_factory=dict)
    _backup_nodes: dict[str, set[str]] = field(default_factory=dict)
    _mirror_nodes: dict[int, set[str]] = field(default_factory=dict)
    # By rank and kind of state: the nodes that a search of all agents has not ruled out.
    _searched: dict[int, dict[str, set[str]]] = field(default_factory=dict)

    def note(self, announce: Announce) -> None:
        """Add the nodes of an announcement that is at least as new as the previous one."""
        before = self._newest
        self._newest = announce
        if before is None:
            self._has_full_history = announce.generation.fresh
        elif announce.generation.number > before.generation.number + 1:
            self._has_full_history = False
            self._searched.clear()
        if before is None or announce.hosts != before.hosts:
            self._note_hosts(announce)
        for node, backup_node in chain(announce.keepers.items(), announce.second_keepers.items()):
            self._backup_nodes.setdefault(node, set()).add(backup_node)
        for rank, node in chain(announce.mirrors.items(), announce.former_mirrors.items()):
            self._mirror_nodes.setdefault(rank, set()).add(node)

    def _note_hosts(self, announce: Announce) -> None:
        hosts: list[str] = []
        for first, end in pairwise([*sorted(announce.hosts), len(announce.generation.ranks)]):
            hosts += [announce.hosts[first]] * (end - first)
        for rank, (old, new) in enumerate(zip(self._hosts, hosts, strict=False)):
            if old != new:
                self._former_hosts.setdefault(rank, set()).add(old)
                self._searched.pop(rank, None)
        self._hosts = hosts

    def _host_of(self, rank: int) -> str | None:
        """Return the node of the rank's current worker, if it is known."""
        return self._hosts[rank] if 0 <= rank < len(self._hosts) else None

    def hosts_of(self, ranks: Sequence[int]) -> set[str]:
        """Return the nodes that run or have run any of these ranks."""
        current = set(filter(None, map(self._host_of, ranks)))
        return current.union(*(self._former_hosts.get(rank, ()) for rank in ranks))

    def holders(self, kind: str, rank: int) -> set[str]:
        """Return the nodes to ask first. `kind` is as in `Fetch.what`."""
        if self._newest is not None and not self._hosts:  # as in the state file of an earlier release
            return set(self._newest.peers)
        nodes = self.hosts_of([rank])
        if kind == "mirror":
            nodes.update(self._mirror_nodes.get(rank, ()))
        else:
            nodes.update(*[self._backup_nodes.get(host, ()) for host in nodes])
        return nodes.union(self._searched.get(rank, {}).get(kind, ()))

    def needs_search(self, kind: str, rank: int, own_node: str) -> bool:
        """Return whether to ask all other agents if the `holders` have nothing.

        An agent cannot tell whether it has missed a repeated announcement of one generation. A miss is final for a rank
        that has moved here, and such ranks are few, so they get a search even if the history seems complete.
        """
        if kind in self._searched.get(rank, ()):
            return False
        has_moved_here = self._host_of(rank) == own_node and rank in self._former_hosts
        return has_moved_here or not self._has_full_history

    def note_search(self, kind: str, rank: int, possible_holders: Iterable[str]) -> None:
        """Record the result of asking all agents. It stays valid, because later state goes to announced nodes."""
        self._searched.setdefault(rank, {})[kind] = set(possible_holders)

    def to_state(self) -> dict[str, Any]:
        """Return the history as JSON values, for the next agent of this node."""
        return {
            "has_full_history": self._has_full_history,
            "former_hosts": [[rank, *nodes] for rank, nodes in self._former_hosts.items()],
            "backup_nodes": [[node, *nodes] for node, nodes in self._backup_nodes.items()],
            "mirror_nodes": [[rank, *nodes] for rank, nodes in self._mirror_nodes.items()],
        }

    def load(self, newest: Announce, state: dict[str, Any] | None) -> None:
        """Load the result of `to_state`, which releases up to 0.4.0 did not save."""
        self.note(newest)
        if state is not None:
            self._has_full_history = bool(state["has_full_history"])
            self._former_hosts = {rank: set(nodes) for rank, *nodes in state["former_hosts"]}
            self._backup_nodes = {node: set(nodes) for node, *nodes in state["backup_nodes"]}
            self._mirror_nodes = {rank: set(nodes) for rank, *nodes in state["mirror_nodes"]}
