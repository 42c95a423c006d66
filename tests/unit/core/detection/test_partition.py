"""A node that is heard and reaches nobody is given up, but only when it alone is cut off and nothing goes with it."""

from __future__ import annotations

import pytest

from keepstep.core.actions import DropAgent, Probe
from keepstep.core.events import NodeProgressed, ProbeAnswered, ReachabilityChanged
from tests.unit.core.detection.test_node_failure import cluster, place, two_and_a_spare_node
from tests.unit.core.harness import Job, of

MISSED = ReachabilityChanged(node="b", answered=False)


def call_the_roll(job: Job, *parts: str) -> None:
    """b reports. `parts`: nodes that reach each other."""
    for probe in of(Probe, job.tell(MISSED)):
        together = any(probe.by in part and probe.node in part for part in parts)
        job.tell(ProbeAnswered(node=probe.node, by=probe.by, outcome="reached" if together else "silent"))


def is_lost_at_its_next_report(job: Job) -> bool:
    job.tell(MISSED, after_s=0.5)
    job.let_time_pass(0.1)
    return place(job, 2) != "b"


@pytest.mark.parametrize(
    ("parts", "lost"),
    [(("acd",), True), ((), False), (("abd",), False), (("ac", "bd"), False)],
    ids=["it alone", "the whole network", "its keeper", "two halves"],
)
def test_it_depends_on_what_is_cut_off(parts: tuple[str, ...], lost: bool) -> None:
    job = cluster(dict.fromkeys("abcd", 2), world_size=4, shards="xyxy")
    call_the_roll(job, *parts)
    assert is_lost_at_its_next_report(job) == lost
    assert bool(of(DropAgent, job.tell(ReachabilityChanged(node="b", answered=True)))) == lost, "to join anew"


def test_the_last_copy_is_waited_for() -> None:
    job = cluster(dict.fromkeys("abc", 2), world_size=4, shards="xxyy")
    call_the_roll(job, "ac")
    assert not is_lost_at_its_next_report(job)


def test_a_node_whose_ranks_train_on_stays() -> None:
    job = two_and_a_spare_node()
    call_the_roll(job, "ac")
    job.tell(NodeProgressed(node="a", generation=0, published=9, steps={0: 10}))
    assert not is_lost_at_its_next_report(job)


def test_answers_from_an_earlier_cut_do_not_count() -> None:
    job = two_and_a_spare_node()
    call_the_roll(job, "ac")
    job.tell(ReachabilityChanged(node="b", answered=True))
    assert not is_lost_at_its_next_report(job)


def test_when_all_report_few_are_asked_about() -> None:
    nodes = {f"n{number}": 1 for number in range(200)}
    job = cluster(nodes, world_size=200)
    for name in nodes:
        job.tell(ReachabilityChanged(node=name, answered=False))
    assert 0 < len(of(Probe, job.past)) < 100
