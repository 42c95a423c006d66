"""Random faults on nodes with eight GPUs: the protocol's invariants hold, and node groups end up whole."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from keepstep.core.job.machine import JobMachine
from keepstep.sim.cluster.cluster import Cluster
from keepstep.sim.cluster.scenario import GPUS_PER_NODE, Scenario, generate_gpu_scenario

pytestmark = pytest.mark.slow


def run(scenario: Scenario, replace_unit: str = "auto") -> Cluster:
    cluster = Cluster(scenario)
    cluster.config = replace(cluster.config, replace_unit=replace_unit)
    cluster.controller = JobMachine(cluster.config)
    cluster.run()
    return cluster


def with_one_fault(seed: int, kind: str) -> Scenario:
    scenario = generate_gpu_scenario(seed)
    return replace(scenario, moves=0, faults=(replace(scenario.faults[0], kind=kind, pool_name="member"),))


def places(cluster: Cluster, generation: int = -1) -> list[tuple[str, int]]:
    workers = (cluster.workers[number] for number in cluster.controller.state.generations[generation].ranks)
    return [(worker.node, worker.slot) for worker in workers]


def groups_are_whole(cluster: Cluster) -> bool:
    """A rank that is still migrating when the job ends counts at its target. One that a user moved does not count."""
    state = cluster.controller.state
    nodes = dict(enumerate(node for node, _ in places(cluster)))
    nodes |= {rank: state.members.workers[target].node for target, rank in state.moves.targets().items()}
    pairs = {(rank // GPUS_PER_NODE, nodes[rank]) for rank in nodes.keys() - state.node_groups.detached}
    return len(pairs) == len(nodes) // GPUS_PER_NODE


@pytest.mark.parametrize("seed", [*range(16), 44, 64])  # the last two restart all ranks
def test_groups_are_whole_after_any_faults(seed: int) -> None:
    cluster = run(generate_gpu_scenario(seed))
    assert groups_are_whole(cluster), places(cluster)
    starts = Counter((worker.node, worker.slot) for worker in cluster.workers.values())
    assert all(starts[gpu] <= 5 for gpu in cluster.broken_gpus), starts


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("kind", ["kill", "suspect"])
def test_rank_with_a_healthy_gpu_stays_on_it(seed: int, kind: str) -> None:
    cluster = run(with_one_fault(seed, kind))
    assert len(cluster.controller.state.generations) > 1
    assert places(cluster) == places(cluster, 0)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("kind", ["gpu", "xid", "node"])
def test_ranks_keep_their_gpu_indexes_on_the_spare_node(seed: int, kind: str) -> None:
    cluster = run(with_one_fault(seed, kind))
    moved = [new for old, new in zip(places(cluster, 0), places(cluster), strict=True) if old != new]
    assert moved == [(moved[0][0], slot) for slot in range(GPUS_PER_NODE)]


def test_replacing_single_ranks_splits_a_group() -> None:
    assert not groups_are_whole(run(replace(with_one_fault(0, "kill"), spares=1), "rank"))
