"""A connected node is declared lost only if it alone is partitioned and its state has other copies."""

from __future__ import annotations

import pytest

from keepstep.core.actions import DropAgent, Probe
from keepstep.core.events import NodeProgressed, ProbeAnswered, ReachabilityChanged
from tests.unit.core.harness import Job, of
from tests.unit.core.job.failures.test_node_failure import cluster, place, two_and_a_spare_node
from tests.unit.core.job.protection.test_mirrors import covered, report

MISSED = ReachabilityChanged(node="b", answered=False)


def is_lost_in_partition(job: Job, *parts: str, seconds: int = 8, each_report=lambda: None) -> bool:
    """Have node b keep reporting a partition, and answer the probes. Nodes in the same part reach each other."""
    for _ in range(2 * seconds):
        for probe in of(Probe, job.send(MISSED)):
            together = any(probe.by in part and probe.node in part for part in parts)
            job.send(ProbeAnswered(node=probe.node, by=probe.by, outcome="reached" if together else "silent"))
        each_report()
        job.advance_time(0.5)
    return place(job, 2) != "b"


@pytest.mark.parametrize(
    ("parts", "lost"),
    [(("acd",), True), ((), False), (("abd",), False), (("ac", "bd"), False)],
    ids=["only this node", "the whole network", "only its backup node", "two halves"],
)
def test_node_is_lost_only_if_it_alone_is_partitioned(parts: tuple[str, ...], lost: bool) -> None:
    job = cluster(dict.fromkeys("abcd", 2), world_size=4, shards="xyxy")
    assert is_lost_in_partition(job, *parts) == lost
    assert bool(of(DropAgent, job.send(ReachabilityChanged(node="b", answered=True)))) == lost, (
        "it must rejoin"
    )


def test_partitioned_node_with_the_last_copy_is_kept() -> None:
    job = cluster(dict.fromkeys("abc", 2), world_size=4, shards="xxyy")
    assert not is_lost_in_partition(job, "ac")


@pytest.mark.parametrize(("connected", "lost"), [("acde", True), ("ace", False)])
def test_partitioned_node_is_kept_if_its_replicas_are_cut_off_too(connected: str, lost: bool) -> None:
    job = cluster(dict.fromkeys("abcde", 2), world_size=8, shards="xxyyxxyy")
    assert is_lost_in_partition(job, connected) == lost


def test_partitioned_node_is_kept_while_steps_are_published() -> None:
    job = two_and_a_spare_node()

    def train():
        step = job.machine.state.progress.published + 1
        job.send(NodeProgressed(node="a", generation=0, published=step, steps={0: step}))

    assert not is_lost_in_partition(job, "ac", each_report=train)


def test_probes_from_an_earlier_partition_are_ignored() -> None:
    job = two_and_a_spare_node()
    for _ in range(4):
        assert not is_lost_in_partition(job, "ac", seconds=2)
        job.send(ReachabilityChanged(node="b", answered=True))
    assert not job.persisted("incident")


def test_probes_are_limited_when_all_nodes_report() -> None:
    nodes = {f"n{number}": 1 for number in range(200)}
    job = cluster(nodes, world_size=200)
    for name in nodes:
        job.send(ReachabilityChanged(node=name, answered=False))
    assert 0 < len(of(Probe, job.past)) < 100


@pytest.mark.parametrize("was_covered", [True, False])
def test_mirror_that_times_out_in_the_partition_still_counts(was_covered: bool) -> None:
    job = covered(dict.fromkeys("abcd", 2), "wxyz")
    if was_covered:
        assert not is_lost_in_partition(job, "acd", seconds=2)
    report(job, 2, "unreachable")
    assert is_lost_in_partition(job, "acd") == was_covered
