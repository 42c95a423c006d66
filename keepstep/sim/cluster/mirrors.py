"""Simulated mirrors: what each agent holds, and each worker's side of writing and reporting them.

A mirror is reduced to the contents that it can reach. Bases and gradients are left to the model check.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from keepstep.core.actions import Announce
from keepstep.core.events import Event, MirrorChanged, StateDescribed
from keepstep.core.types import Generation
from keepstep.sim.cluster import api
from keepstep.sim.invariants import Content

DESCRIBE_STEP = 2
REFILL_STEPS = 2  # until a mirror that was lost or has a gap is complete again


@dataclass(slots=True)
class _Mirror:
    generation: int  # of its newest reader or writer; older ones are fenced
    reaches: set[Content] = field(default_factory=set)


class MirrorStores:
    """The mirrors in all agents, by node, rank and fresh generation."""

    def __init__(self, cluster: api.ClusterApi) -> None:
        self._cluster = cluster
        self._mirrors: dict[tuple[str, int, int], _Mirror] = {}

    def lose(self, node: str) -> None:
        """Drop the mirrors of an agent that has died."""
        self._mirrors = {key: mirror for key, mirror in self._mirrors.items() if key[0] != node}

    def open(self, worker: api.WorkerApi, node: str, generation: Generation) -> set[Content] | None:
        """Return what the mirror of a worker's rank on `node` reaches, or None if it cannot be accessed."""
        rank = generation.rank_of(worker.number)
        return None if rank is None else self._open(worker, node, generation, rank)

    def _open(
        self, worker: api.WorkerApi, node: str, generation: Generation, owner: int
    ) -> set[Content] | None:
        cluster = self._cluster
        cut = cluster.reachability.cut
        connected = node == worker.node or (node in cluster.channels and worker.node not in cut)
        if not connected or cluster.reachability.away(node):
            return None
        key = (node, owner, cluster.invariants.world_of(generation.number))
        mirror = self._mirrors.setdefault(key, _Mirror(0))
        if owner == generation.rank_of(worker.number):  # a replica that shares the mirror fences no writer
            if generation.number < mirror.generation:
                return None
            mirror.generation = generation.number
        return mirror.reaches

    def look_up(self, worker: api.WorkerApi, generation: Generation, owner: int) -> dict[Content, str]:
        """Return the contents that the mirrors of the rank `owner` reach, each with a node that has it."""
        nodes = self._cluster.nodes if self._cluster.scenario.mirrors else ()
        return {
            content: node
            for node in nodes
            for content in sorted(self._open(worker, node, generation, owner) or ())
        }


class VirtualMirrorWriter:
    """Describes a worker's state, writes its rank's mirror and reports the coverage."""

    def __init__(self, worker: api.WorkerApi) -> None:
        self._worker = worker
        self._assigned: dict[int, str] = {}
        self._owners: dict[int, int] = {}
        self._refill_steps = 0  # a worker's first mirror begins with a whole snapshot
        self._written_to = ""
        self._described: StateDescribed | None = None
        self._reported: MirrorChanged | None = None

    def on_announced(self, announced: Announce) -> None:
        self._assigned = dict(announced.mirrors)
        self._owners = dict(announced.mirror_owners)

    def owner(self, generation: Generation) -> int:
        """Return the rank whose mirror would restore this member of `generation`."""
        rank = generation.rank_of(self._worker.number)
        assert rank is not None
        return self._owners.get(rank, rank)

    def is_node_unreachable(self, generation: Generation) -> bool:
        """Return whether a lookup must wait for the node that was announced for this worker's mirror."""
        return self._assigned.get(self.owner(generation)) in self._worker.cluster.reachability.silent

    def reports(self) -> list[Event]:
        """Return the reports that its agent resends after a reconnect."""
        return [event for event in (self._described, self._reported) if event is not None]

    def log_step(self, content: Content, generation: Generation) -> None:
        """Mirror the step that the worker is about to commit."""
        worker, cluster = self._worker, self._worker.cluster
        rank = generation.ranks.index(worker.number)
        if cluster.scenario.mirrors and self._described is None and len(content) >= DESCRIBE_STEP:
            self._described = StateDescribed(
                worker=worker.number,
                rank=rank,
                step=len(content),
                shard=worker.shard,
                place="",
                uses_gpu=cluster.scenario.gpus,
            )
            cluster.report(worker, self._described)
        if not (node := self._assigned.get(rank)):
            return
        report = self.write_step(node, rank, content, generation)
        if report != self._reported:
            self._reported = report
            cluster.report(worker, report)

    def write_step(self, node: str, rank: int, content: Content, generation: Generation) -> MirrorChanged:
        """Write that step to `node`, and return the mirror's condition."""
        worker = self._worker
        reaches = worker.cluster.mirrors.open(worker, node, generation)
        covered = reaches is not None and self._write(reaches, node, content, generation)
        if reaches is None:
            self._refill_steps, self._written_to = REFILL_STEPS, ""
        return MirrorChanged(
            worker=worker.number,
            rank=rank,
            node=node,
            covered_on=node if covered else "",
            failure="unreachable" if reaches is None else "",
            reason="no acknowledgement" if reaches is None else "",
            interval=REFILL_STEPS,
        )

    def _write(self, reaches: set[Content], node: str, content: Content, generation: Generation) -> bool:
        if content not in reaches and node == self._written_to:  # its agent has restarted
            self._refill_steps, self._written_to = REFILL_STEPS, ""
        if content not in reaches and self._refill_steps:
            self._refill_steps -= 1
            return False
        if self._written_to not in ("", node):
            (self._worker.cluster.mirrors.open(self._worker, self._written_to, generation) or set()).clear()
        reaches.intersection_update({content[:-1]})
        reaches.update({content, (*content, generation.number)})
        self._written_to = node
        return True
