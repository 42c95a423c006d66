"""Choose spares, backup nodes and mirror nodes so that copies of state are in different failure domains.

Failure domains come from node labels (`JobConfig.domains`, outermost first). The node itself is the
innermost.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Sequence, Set
from itertools import chain, filterfalse, takewhile

from keepstep.core.job.protection.copies import has_local_mirror, mirror_nodes, survives_without_nodes
from keepstep.core.state.job_state import JobState
from keepstep.core.state.membership import Worker
from keepstep.core.state.nodes import domain_of, natural_key, shared_levels
from keepstep.core.state.scheduling.node_groups import NodeGroup
from keepstep.core.types import Generation

MAX_REPLICAS_CONSIDERED = 16  # with more replicas than this, assume that they span failure domains
CANDIDATES = 32


def choose_replacements(state: JobState, vacant: Sequence[int], spares: Sequence[Worker]) -> list[int]:
    """Choose one spare for each vacant rank, in order. `spares` has at least as many, best first.

    A rank's own migration target is preferred, and spares behind bad or slow links come last. Otherwise prefer
    hot to warm, then a node without the rank's mirror, then distance from the lost node, from the rank's replicas
    and from its previous node, then age. A rank with a local mirror prefers that node instead, where it is rebuilt
    without the network.
    """
    usable = _spares_of_one_node(state, vacant, spares) if state.config.replace_unit == "node" else spares
    victims = {victim.rank: victim for victim in state.incident.victims} if state.incident else {}
    chosen = []
    claimed = state.moves.targets()
    # Spares that differ only in age are compared once, through the oldest.
    alike: dict[tuple[str, bool, int | None], deque[tuple[int, Worker]]] = {}
    for age, spare in enumerate(usable):
        traits = (spare.node, spare.readiness == "hot", claimed.get(spare.number))
        alike.setdefault(traits, deque()).append((age, spare))
    for rank in vacant:
        victim = victims.get(rank)
        previous_node = [node] if (node := victim.node if victim else state.node_of_rank(rank)) else []
        dead = previous_node if victim and victim.cause == "node" else []
        replica_ranks = state.replicas_of(rank)
        few = replica_ranks if len(replica_ranks) <= MAX_REPLICAS_CONSIDERED else []
        near = [node for replica in few if (node := state.node_of_rank(replica))]
        is_local = has_local_mirror(state, rank)
        _, best = min(
            (
                (
                    claim != rank,  # already built for this rank
                    claim is not None,
                    state.impairment(name),
                    name in state.spare_pool.links.slow,
                    not hot,
                    _holds_mirror(state, name, rank) != is_local,
                    _nearness(state, name, dead),
                    _nearness(state, name, near),
                    _nearness(state, name, previous_node),
                    left[0][0],
                ),
                left,
            )
            for (name, hot, claim), left in alike.items()
            if left
        )
        chosen.append(best.popleft()[1].number)
    return chosen


def target_for(state: JobState, rank: int, spares: Sequence[Worker]) -> Worker:
    """Choose a migration target: hot before warm, then away from the rank's mirror, node and replicas."""
    preference = node_preference(state, rank)
    return min(
        spares,
        key=lambda spare: (
            state.impairment(spare.node),
            spare.node in state.spare_pool.links.slow,
            spare.readiness != "hot",
            preference(spare.node),
            spare.number,
        ),
    )


def node_preference(state: JobState, rank: int) -> Callable[[str], tuple[bool, int, int]]:
    """Return a sort key that puts first the nodes away from the rank's mirror, last node and replicas."""
    assert state.newest is not None
    last = state.members.workers[state.newest.ranks[rank]].node
    near = list(filter(None, map(state.node_of_rank, state.replicas_of(rank)[:MAX_REPLICAS_CONSIDERED])))
    return lambda node: (
        _holds_mirror(state, node, rank),
        _nearness(state, node, [last]),
        _nearness(state, node, near),
    )


def group_of(state: JobState, rank: int) -> NodeGroup:
    """Return the ranks that should share a node with `rank`, itself included, or () if it can run anywhere."""
    groups = state.node_groups
    if not state.members.whole_nodes or len(state.nodes) < 2 or rank in groups.detached:
        return ()
    group = tuple(other for other in initial_groups(state)[rank] if other not in groups.detached)
    return group if len(group) > 1 else ()


def initial_groups(state: JobState) -> dict[int, NodeGroup]:
    """Map each rank to the ranks that started on its node."""
    groups = state.node_groups
    size = len(state.generations[-1].ranks)
    if len(groups.by_rank) != size:
        *_, first = takewhile(lambda generation: len(generation.ranks) == size, reversed(state.generations))
        by_node: dict[str, list[int]] = {}
        for rank, number in enumerate(first.ranks):
            by_node.setdefault(state.members.workers[number].node, []).append(rank)
        groups.assign(map(tuple, by_node.values()))
    return groups.by_rank


def vacancies(state: JobState) -> list[str]:
    """Return the node of every place that a migration could use: unclaimed spares and free slots."""
    claimed = state.claimed_spares()
    workers = chain(state.reserves(), state.members.starting())
    nodes = [one.node for one in workers if one.number not in claimed and not state.is_member(one.number)]
    nodes += (node for node, _ in state.free_slots())
    return [
        node for node in nodes if node not in state.moves.draining and node not in state.node_health.suspected
    ]


def colocated_members(state: JobState, gone: Sequence[int]) -> list[int]:
    """Return the live members on the nodes of the lost ones, for replacing whole nodes.

    Log a warning and return none if that would discard a rank's only copy or there are too few spares.
    """
    workers, places = state.members.workers, state.member_ranks
    nodes = {workers[number].node for number in gone}
    colocated = [number for number in places if workers[number].active and workers[number].node in nodes]
    if not colocated:
        return []
    names = ", ".join(sorted(nodes))
    # The agents stay, and serve their mirrors. But a mirror leaves some tensors to the ranks of another node.
    has_peers = not nodes.issuperset(state.member_nodes())
    alone = [
        rank
        for rank in map(places.__getitem__, colocated)
        if not survives_without_nodes(state, rank, nodes) and not (has_peers and mirror_nodes(state, rank))
    ]
    if alone:
        ranks = ", ".join(map(str, sorted(alone)))
        state.log(
            f"cannot replace all of {names}: no other node is known to hold the state of ranks {ranks}",
            "warning",
        )
        return []
    if len(state.reserves()) < len(gone) + len(colocated):
        state.log(
            f"cannot replace all of {names}: {len(gone) + len(colocated)} spares are needed, "
            f"{len(state.reserves())} are available",
            "warning",
        )
        return []
    return colocated


def _spares_of_one_node(state: JobState, vacant: Sequence[int], spares: Sequence[Worker]) -> list[Worker]:
    """Return the spares of the healthiest node with the fewest that suffice, or all if no node has enough."""
    by_node: dict[str, list[Worker]] = {}
    for spare in spares:
        by_node.setdefault(spare.node, []).append(spare)
    enough = [group for group in by_node.values() if len(group) >= len(vacant)]
    if not enough:
        return list(spares)
    fewest = min(enough, key=lambda group: (state.impairment(group[0].node), len(group)))
    return list(fewest)


def store_node(state: JobState, generation: Generation) -> str:
    """Choose the node that hosts a generation's store: the first by name that runs one of its ranks.

    Donors do not count: the ranks use the store until they exit, and a drained node may be switched off before that.
    Suspect nodes are used only if there is no other.
    """
    workers = frozenset(generation.ranks)
    names, suspect = state.members.occupied_nodes, state.node_health.suspected.__contains__
    # Iterate lazily, because the first of possibly thousands of nodes usually qualifies.
    for node in chain(filterfalse(suspect, names()), filter(suspect, names())):
        if any(worker.number in workers for worker in state.members.of_node(node)):
            return node
    return ""


def colocation_warnings(state: JobState, ranks: Sequence[int]) -> list[str]:
    """Return a warning for each of these ranks whose replicas all share its node, unless it is mirrored.

    A single-node job gets none, because `keepstep run` already warns about that.
    """
    lines: list[str] = []
    if len(state.nodes) < 2:
        return lines
    for rank in ranks:
        own, replica_ranks = state.node_of_rank(rank), state.replicas_of(rank)
        mirror_node = state.mirrors.assigned().get(state.mirrors.owner_of(rank), own)
        if len(replica_ranks) > MAX_REPLICAS_CONSIDERED or mirror_node != own:
            continue
        near = [replica for replica in replica_ranks if state.node_of_rank(replica) == own]
        others = [replica for replica in replica_ranks if replica not in near]
        if near and not others:
            lines.append(
                f"ranks {rank} and {', '.join(map(str, near))} hold the same state and all run on {own}"
            )
    return lines


def backup_nodes(state: JobState) -> tuple[dict[str, str], dict[str, str]]:
    """Map each node with members to its first and to its second backup node, as far as other nodes exist.

    Existing assignments are kept while they are valid. When a first backup node is lost, the second takes its
    place, because it already has the records.
    """
    names, first, second = (
        state.member_nodes(),
        state.protection.backup_nodes,
        state.protection.second_backup_nodes,
    )
    connected, rejoining = state.peer_directory.connected_peers, _rejoining(state)
    lost = set(filterfalse(connected.__contains__, chain(first.values(), second.values()))) - rejoining
    enough = len(connected) + len(rejoining) > 2
    if first.keys() == names and (second.keys() == names or not enough) and not lost:
        return first, second
    first, second = dict(first), dict(second)
    for name in first.keys() - names:
        del first[name]
        second.pop(name, None)
    for name in [name for name, backup in second.items() if backup in lost] if lost else ():
        del second[name]
    for name in [name for name, backup in first.items() if backup in lost] if lost else ():
        del first[name]
        if name in second:
            first[name] = second.pop(name)
    for found in (first, second) if enough else (first,):
        unassigned = sorted(names - found.keys(), key=natural_key)
        picker = NodePicker(state, found.values()) if unassigned else None
        for name in unassigned:
            if picker and (backup := picker.pick((name, first[name]) if name in first else (name,))):
                found[name] = backup
    state.protection.backup_nodes = first
    state.protection.second_backup_nodes = second
    return first, second


def _rejoining(state: JobState) -> Set[str]:
    """Return the nodes with ranks that have yet to rejoin a restarted controller. They are assumed to be alive."""
    return state.peer_directory.peers().keys() & (state.node_health.absent & state.member_nodes())


class NodePicker:
    """Chooses nodes for backups or mirrors. `used` lists the earlier choices, and `excluded` is never chosen.

    It prefers other failure domains, then an even load, then nodes with spares, where a replacement finds the
    state locally. Only a few candidates are tried per choice, so thousands of nodes take milliseconds.
    """

    def __init__(self, state: JobState, used: Iterable[str], excluded: Collection[str] = ()) -> None:
        self._state = state
        self._load = Counter(used)
        self._total = self._load.total()
        order = _candidates(state)
        self._order = [name for name in order if name not in excluded] if excluded else order
        # Nodes with adjacent names tend to share a rack, so start the search halfway around.
        self._at = len(self._order) // 2

    def pick(self, away_from: Sequence[str], excluded: Collection[str] = ()) -> str:
        """Return a node that is far from the nodes in `away_from`, the first above all, or "" if there is none."""
        order, nodes, levels = self._order, self._state.nodes, self._state.config.domains
        avoided = [domain_of(nodes.get(name), levels) for name in away_from]
        best: tuple[list[int], int, str] | None = None
        for step in range(min(len(order), CANDIDATES)):
            other = order[(self._at + step) % len(order)]
            if other in away_from or other in excluded:
                continue
            domain = domain_of(nodes[other], levels)
            shared, load = [shared_levels(domain, one) for one in avoided], self._load[other]
            if best is None or (shared, load) < best[:2]:
                best = (shared, load, other)
            if not any(shared) and load <= self._total // len(order):
                break
        self._at += 1
        if best is None:
            return ""
        self._load[best[2]] += 1
        self._total += 1
        return best[2]


def _candidates(state: JobState) -> list[str]:
    """Return the connected and rejoining nodes: first those with spares, then the others, each by name."""
    connected, rejoining = state.peer_directory.connected_peers, _rejoining(state)
    order = sorted({*rejoining, *connected}, key=natural_key) if rejoining else list(connected)
    spare_nodes = {
        spare.node for spare in state.spares() if spare.node in connected or spare.node in rejoining
    }
    for name in spare_nodes:
        del order[bisect_left(order, natural_key(name), key=natural_key)]
    order[:0] = sorted(spare_nodes, key=natural_key)
    return order


def _holds_mirror(state: JobState, node: str, rank: int) -> bool:
    """Return whether running the rank on this node would put both of its copies there for a while."""
    mirror = state.mirrors.by_rank.get(rank)
    return mirror is not None and node == (mirror.covered_on or mirror.node)


def _nearness(state: JobState, node: str, avoided: Sequence[str]) -> int:
    if not avoided:
        return 0
    levels = state.config.domains
    own = domain_of(state.nodes.get(node), levels)
    return max(
        (shared_levels(own, domain_of(state.nodes.get(other), levels)) for other in avoided), default=0
    )
