"""A job withdraws only its own exclusion of a node that turns out not to be at fault."""

from dataclasses import replace

import pytest

from keepstep.core.actions import LiftExclusion
from keepstep.core.events import ExclusionsChanged
from tests.unit.core.harness import of
from tests.unit.core.job.scheduling.test_exclusions import BROKEN
from tests.unit.core.policy.test_large_jobs import DRAIN, gpu_cluster, poll


def is_lifted(exclusions=(), quarantined=()):
    """Node a is drained first, and then all nodes report the same symptom."""
    job = gpu_cluster({"s": 8}, job="own", exclusions_dir="record")
    job.send(ExclusionsChanged(current=exclusions))
    job.machine.state.members.quarantine(quarantined)
    poll(job, DRAIN, "abs", 3)
    assert "a" not in job.machine.state.moves.draining
    return LiftExclusion(machine="a") in of(LiftExclusion, job.past)


@pytest.mark.parametrize(("owners", "expected"), [([], True), (["own"], True), (["other"], False)])
def test_exclusion_stays_only_if_it_is_another_jobs(owners, expected):
    exclusions = tuple(replace(BROKEN, node="a", job=owner) for owner in owners)
    assert is_lifted(exclusions) == expected


def test_node_with_a_faulty_gpu_stays_excluded():
    assert not is_lifted(quarantined=[("a", 0)])
