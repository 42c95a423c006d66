"""Random faults on nodes with eight GPUs: the protocol's invariants hold, and node groups end up whole."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from keepstep.core.job.machine import JobMachine
from keepstep.sim.cluster.cluster import Cluster
from keepstep.sim.cluster.scenario import (
    FAULT_KINDS,
    GPUS_PER_NODE,
    MIGRATION_PROBABILITY,
    NODE_KINDS,
    Scenario,
    ScenarioFault,
)

pytestmark = pytest.mark.slow

GPU_FAULT_KINDS = (*FAULT_KINDS, *NODE_KINDS, "gpu", "gpu", "xid", "xid")


def generate_gpu_scenario(seed: int) -> Scenario:
    """Return a scenario with two nodes of eight ranks, and a spare node for each fault that can cost one."""
    rng = Random(seed)
    ranks = 2 * GPUS_PER_NODE
    name, shards = rng.choice((("ddp", 1), ("hsdp", GPUS_PER_NODE), ("fsdp", ranks)))
    faults, moment = [], rng.randint(40 * ranks, 60 * ranks)
    for _ in range(rng.randint(1, 3)):
        kind, pool_name = rng.choice(GPU_FAULT_KINDS), rng.choices(("member", "any"), (4, 1))[0]
        faults.append(ScenarioFault(kind=kind, at_event=moment, pool_name=pool_name, pick=rng.random()))
        moment += rng.randint(1, 20 * ranks)
    return Scenario(
        seed=seed,
        name=f"{name}{ranks}",
        shards=tuple(f"s{rank % shards}" for rank in range(ranks)),
        spares=rng.choice((0, 1, GPUS_PER_NODE, GPUS_PER_NODE)),
        free_slots=0,
        nodes=2 + len(faults),
        steps=60,
        faults=tuple(faults),
        moves=int(rng.random() < MIGRATION_PROBABILITY),
        mirrors=True,
        gpus=True,
    )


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
