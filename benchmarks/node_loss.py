"""A whole node lost, killed or cut off: the time until the last of its ranks has a next new step.

Two nodes play the ranks, a third holds the spares; every node has its own address, its own folder and agent. A killed
node loses its agent and its workers at once. One that is cut off, in a network namespace of its own, keeps them, and
what it sends, is sent, or both is lost: nobody is told. After each loss the node comes back, as a machine does that was
rebooted or plugged in again, and its slots hold the next spares. It does not know what the job computes.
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

from permit import permit_steps

from keepstep.client.step_reports import kill_to_next_new_step_s
from keepstep.tools.local_job import JobFailed
from tests.support.cluster import Cluster, Node
from tests.support.network import Network

NODES, RANKS_PER_NODE = 2, 2
PERMIT, SPARE_NODE = "permit", "spare0"
START_LIMIT_S, RESUME_LIMIT_S, END_LIMIT_S = 120.0, 60.0, 120.0
Cut = Callable[[Network, str], None]  # of the machine with that name
CUTS: Mapping[str, Cut] = {  # by the name of their figure
    "node_cut_s": Network.cut,
    "node_cut_from_s": Network.drop_from,
    "node_cut_to_s": Network.drop_to,
}


@dataclass(slots=True)
class Losses:
    """What one job came to: seconds for each loss, its incidents as the ledger has them."""

    incidents: list[dict[str, Any]]
    times_s: list[float] = field(default_factory=list)


class Killed:
    """Everything on the node ends at once."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._processes = node.processes()  # looking for them takes as long as some steps

    def strike(self) -> float:
        """Returns the moment (unix time)."""
        return self._node.kill(self._processes)

    def mend(self) -> None:
        self._node.start()


class CutOff:
    """The node's network is gone, both ways or one; what runs there is not told."""

    def __init__(self, node: Node, wires: Network, cut: Cut) -> None:
        self._node, self._wires, self._cut = node, wires, cut

    def strike(self) -> float:
        """Returns the moment (unix time), a process start before the first packet is lost."""
        at_s = time.time()
        self._cut(self._wires, self._node.name)
        return at_s

    def mend(self) -> None:
        self._wires.heal(self._node.name)


@contextlib.contextmanager
def nodes_job(
    script: Sequence[str],
    folder: Path,
    environment: Mapping[str, str],
    burst_steps: int,
    wires: Network | None = None,
) -> Iterator[Cluster]:
    """The job, started: it takes one burst of steps and pauses. On loopback, or on machines of `wires`."""
    folder.mkdir()
    permit_steps(folder / PERMIT, burst_steps)
    if wires is not None:  # beyond loopback a token must be given
        environment = {**environment, "KEEPSTEP_JOB_TOKEN": secrets.token_hex(16)}
    with Cluster(
        folder,
        (*script, "--permit", str(folder / PERMIT)),
        nodes=NODES,
        ranks_per_node=RANKS_PER_NODE,
        spares=RANKS_PER_NODE,
        environment=environment,
        **({} if wires is None else wires.controller()),
    ) as job:
        for name in (*(f"node{number}" for number in range(NODES)), SPARE_NODE):
            address, prefix = (None, ()) if wires is None else (wires.add(name), wires.inside(name))
            job.add(name, slots=RANKS_PER_NODE, spare=name == SPARE_NODE, address=address, prefix=prefix)
        yield job


def await_quiet(job: Cluster, begin: int) -> None:
    """Until every rank pauses after `begin` steps and the spares are hot."""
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
    harm: Callable[[Node], Killed | CutOff],
) -> Losses:
    """Take a node from the job in every burst but the first, and let it end. Raises JobFailed."""
    permit = job.folder / PERMIT
    times_s = []
    for burst in range(1, losses + 1):
        begin = burst * burst_steps
        await_quiet(job, begin)
        node, ranks = _victim(job, choice)
        loss = harm(node)
        step = begin + choice.randrange(earliest, latest)
        permit_steps(permit, begin + latest)
        _await_moment(job, ranks[0], step, choice)
        lost_s = loss.strike()
        permit_steps(permit, begin + burst_steps)
        times_s.append(_await_new_steps(job, ranks, lost_s))
        if burst < losses:
            loss.mend()
    permit_steps(permit, steps)
    code = job.wait_for_exit(END_LIMIT_S)
    if code != 0:
        raise JobFailed(f"a job that lost nodes ended with {code}:\n{job.last_output()}")
    incidents = job.ledger("incident_closed")
    if len(incidents) != losses:
        raise JobFailed(f"{losses} nodes were lost, {len(incidents)} incidents:\n{job.last_output()}")
    return Losses(incidents, times_s)


def _victim(job: Cluster, choice: random.Random) -> tuple[Node, list[int]]:
    """A node that plays ranks, and which."""
    places: dict[str, list[int]] = {}
    for row in job.status()["workers"]:
        if row["rank"] is not None:
            places.setdefault(row["node"], []).append(row["rank"])
    name = choice.choice(sorted(places))
    return job.nodes[name], sorted(places[name])


def _await_moment(job: Cluster, rank: int, step: int, choice: random.Random) -> None:
    """Some way into a step."""
    job.wait_until(lambda: job.step_of(rank) >= step, RESUME_LIMIT_S, f"step {step}", poll_s=0.001)
    time.sleep(choice.random() * job.reports().step_time_s(rank))


def _await_new_steps(job: Cluster, ranks: Sequence[int], lost_s: float) -> float:
    took: list[float | None] = []

    def resumed() -> bool:
        took[:] = [kill_to_next_new_step_s(job.reports(), rank, lost_s) for rank in ranks]
        return None not in took

    job.wait_until(resumed, RESUME_LIMIT_S, f"ranks {ranks} to go on")
    return max(one for one in took if one is not None)
