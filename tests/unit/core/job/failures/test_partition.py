"""A connected node is declared lost only if it alone is partitioned and its state has other copies."""

from __future__ import annotations

import pytest

from keepstep.core.actions import DropAgent, Probe
from keepstep.core.events import NodeProgressed, ProbeAnswered, ReachabilityChanged
from tests.unit.core.harness import Job, of
from tests.unit.core.job.failures.test_node_failure import cluster, place, two_and_a_spare_node

MISSED = ReachabilityChanged(node="b", answered=False)


def run_partition_check(job: Job, *parts: str) -> None:
    """Have node b report a partition, and answer the probes. Nodes in the same part reach each other."""
    for probe in of(Probe, job.send(MISSED)):
        together = any(probe.by in part and probe.node in part for part in parts)
        job.send(ProbeAnswered(node=probe.node, by=probe.by, outcome="reached" if together else "silent"))


def is_lost_at_its_next_report(job: Job) -> bool:
    job.send(MISSED, after_s=0.5)
    job.advance_time(0.1)
    return place(job, 2) != "b"


@pytest.mark.parametrize(
    ("parts", "lost"),
    [(("acd",), True), ((), False), (("abd",), False), (("ac", "bd"), False)],
    ids=["only this node", "the whole network", "only its backup node", "two halves"],
)
def test_node_is_lost_only_if_it_alone_is_partitioned(parts: tuple[str, ...], lost: bool) -> None:
    job = cluster(dict.fromkeys("abcd", 2), world_size=4, shards="xyxy")
    run_partition_check(job, *parts)
    assert is_lost_at_its_next_report(job) == lost
    assert bool(of(DropAgent, job.send(ReachabilityChanged(node="b", answered=True)))) == lost, (
        "it must rejoin"
    )


def test_partitioned_node_with_the_last_copy_is_kept() -> None:
    job = cluster(dict.fromkeys("abc", 2), world_size=4, shards="xxyy")
    run_partition_check(job, "ac")
    assert not is_lost_at_its_next_report(job)


@pytest.mark.parametrize(("connected", "lost"), [("acde", True), ("ace", False)])
def test_partitioned_node_is_kept_if_its_replicas_are_cut_off_too(connected: str, lost: bool) -> None:
    job = cluster(dict.fromkeys("abcde", 2), world_size=8, shards="xxyyxxyy")
    run_partition_check(job, connected)
    assert is_lost_at_its_next_report(job) == lost


def test_partitioned_node_is_kept_while_steps_are_published() -> None:
    job = two_and_a_spare_node()
    run_partition_check(job, "ac")
    job.send(NodeProgressed(node="a", generation=0, published=9, steps={0: 10}))
    assert not is_lost_at_its_next_report(job)


def test_probes_from_an_earlier_partition_are_ignored() -> None:
    job = two_and_a_spare_node()
    run_partition_check(job, "ac")
    job.send(ReachabilityChanged(node="b", answered=True))
    assert not is_lost_at_its_next_report(job)


def test_probes_are_limited_when_all_nodes_report() -> None:
    nodes = {f"n{number}": 1 for number in range(200)}
    job = cluster(nodes, world_size=200)
    for name in nodes:
        job.send(ReachabilityChanged(node=name, answered=False))
    assert 0 < len(of(Probe, job.past)) < 100
