"""Kill or partition whole nodes, and time how long their ranks take to complete a new step.

Two nodes run the ranks and a third holds the spares. Each node has its own address, directory and agent. A
killed node loses its agent and workers at once. A partitioned node, which runs in its own network namespace,
keeps them, but its packets are silently dropped in one or both directions. After each loss the node returns,
like a rebooted or reconnected machine, and hosts the next spares. This module is independent of the workload.
"""

from __future__ import annotations

import contextlib
import random
import secrets
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from benchmarks.support.permit import permit_steps
from keepstep.client.step_reports import kill_to_next_new_step_s
from keepstep.tools.local_job import JobFailed
from tests.support.cluster import Cluster, Node
from tests.support.network import Network

NODES, RANKS_PER_NODE = 2, 2
PERMIT, SPARE_NODE = "permit", "spare0"
START_LIMIT_S, RESUME_LIMIT_S, END_LIMIT_S = 300.0, 60.0, 300.0
Cut = Callable[[Network, str], None]  # partitions the named machine
CUTS: Mapping[str, Cut] = {  # by figure key
    "node_cut_s": Network.cut,
    "node_cut_from_s": Network.drop_from,
    "node_cut_to_s": Network.drop_to,
}


@dataclass(slots=True)
class Losses:
    """Results of one job: the recovery time of each loss, and the incidents from the ledger."""

    incidents: list[dict[str, Any]]
    times_s: list[float] = field(default_factory=list)


class NodeKill:
    """A fault that kills all processes of a node."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._processes = node.processes()  # look them up early: it takes several steps

    def inject(self) -> float:
        """Inject the fault and return the Unix time."""
        return self._node.kill(self._processes)

    def repair(self) -> None:
        self._node.start()


class NodePartition:
    """A fault that silently partitions a node, in one or both directions."""

    def __init__(self, node: Node, net: Network, cut: Cut) -> None:
        self._node, self._wires, self._cut = node, net, cut

    def inject(self) -> float:
        """Inject the fault and return the Unix time, which precedes the first drop by one process start."""
        at_s = time.time()
        self._cut(self._wires, self._node.name)
        return at_s

    def repair(self) -> None:
        self._wires.heal(self._node.name)


@contextlib.contextmanager
def nodes_job(
    script: Sequence[str],
    folder: Path,
    environment: Mapping[str, str],
    burst_steps: int,
    net: Network | None = None,
) -> Iterator[Cluster]:
    """Start a job that trains one burst and pauses. It runs on `net` if given, otherwise on loopback."""
    folder.mkdir()
    permit_steps(folder / PERMIT, burst_steps)
    if net is not None:  # a token is required off loopback
        environment = {**environment, "KEEPSTEP_JOB_TOKEN": secrets.token_hex(16)}
    with Cluster(
        folder,
        (*script, "--permit", str(folder / PERMIT)),
        nodes=NODES,
        ranks_per_node=RANKS_PER_NODE,
        spares=RANKS_PER_NODE,
        environment=environment,
        **({} if net is None else net.controller()),
    ) as job:
        for name in (*(f"node{number}" for number in range(NODES)), SPARE_NODE):
            address, prefix = (None, ()) if net is None else (net.add(name), net.inside(name))
            job.add(name, slots=RANKS_PER_NODE, spare=name == SPARE_NODE, address=address, prefix=prefix)
        yield job


def await_quiet(job: Cluster, begin: int) -> None:
    """Wait until every rank has paused after `begin` steps and the spares are hot."""
    job.wait_for_step(begin - 1, START_LIMIT_S)
    job.wait_for_spares(["hot"] * RANKS_PER_NODE, START_LIMIT_S)


def lose_nodes(
    job: Cluster,
    *,
    losses: int,
    steps: int,
    burst_steps: int,
    earliest: int,
    latest: int,
    choice: random.Random,
    make_fault: Callable[[Node], NodeKill | NodePartition],
) -> Losses:
    """Fail one node in every burst but the first, then let the job finish. Raises JobFailed."""
    permit = job.folder / PERMIT
    times_s = []
    for burst in range(1, losses + 1):
        begin = burst * burst_steps
        await_quiet(job, begin)
        node, ranks = _victim(job, choice)
        loss = make_fault(node)
        step = begin + choice.randrange(earliest, latest)
        permit_steps(permit, begin + latest)
        _await_moment(job, ranks[0], step, choice)
        lost_s = loss.inject()
        permit_steps(permit, begin + burst_steps)
        times_s.append(_await_new_steps(job, ranks, lost_s))
        if burst < losses:
            loss.repair()
    permit_steps(permit, steps)
    code = job.wait_for_exit(END_LIMIT_S)
    if code != 0:
        raise JobFailed(f"the node-loss job exited with code {code}:\n{job.last_output()}")
    incidents = job.ledger("incident_closed")
    if len(incidents) != losses:
        raise JobFailed(f"{losses} nodes were lost, {len(incidents)} incidents:\n{job.last_output()}")
    return Losses(incidents, times_s)


def _victim(job: Cluster, choice: random.Random) -> tuple[Node, list[int]]:
    """Choose a node that runs ranks, and return it with those ranks."""
    places: dict[str, list[int]] = {}
    for row in job.status()["workers"]:
        if row["rank"] is not None:
            places.setdefault(row["node"], []).append(row["rank"])
    name = choice.choice(sorted(places))
    return job.nodes[name], sorted(places[name])


def _await_moment(job: Cluster, rank: int, step: int, choice: random.Random) -> None:
    """Wait until a random point within `step`."""
    job.wait_until(lambda: job.step_of(rank) >= step, RESUME_LIMIT_S, f"step {step}", poll_s=0.001)
    time.sleep(choice.random() * job.reports().step_time_s(rank))


def _await_new_steps(job: Cluster, ranks: Sequence[int], lost_s: float) -> float:
    took: list[float | None] = []

    def resumed() -> bool:
        took[:] = [kill_to_next_new_step_s(job.reports(), rank, lost_s) for rank in ranks]
        return None not in took

    job.wait_until(resumed, RESUME_LIMIT_S, f"ranks {ranks} to resume")
    return max(one for one in took if one is not None)
