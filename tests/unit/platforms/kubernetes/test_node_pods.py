"""Counting the node pods that need a replacement."""

from __future__ import annotations

import pytest

from keepstep.core.events import AgentJoined, AgentLost, DrainRequested, Event, LeaveAnnounced
from keepstep.core.job.machine import JobMachine
from keepstep.core.state.job_config import JobConfig
from keepstep.platforms.kubernetes.node_pods import unusable_pods

DRAIN = DrainRequested(node="n0", reason="maintenance", by="user")


@pytest.mark.parametrize(
    ("events", "quarantined", "expected"),
    [
        ([], [], 0),
        ([DRAIN], [], 1),
        ([DRAIN], [("n0", 0)], 1),
        ([DRAIN], [("n1", 0)], 2),
        ([], [("n0", 0), ("n1", 1)], 1),
        ([LeaveAnnounced(node="n0", reason="SIGTERM")], [], 0),
        ([DRAIN, AgentLost(node="n0", reason="deleted")], [], 0),
    ],
)
def test_only_pods_that_the_job_would_not_replace_are_counted(
    events: list[Event], quarantined: list[tuple[str, int]], expected: int
) -> None:
    machine = JobMachine(JobConfig(world_size=8, nodes=4))
    for event in (*(AgentJoined(node=name, slots=2, peer=f"{name}:1") for name in ("n0", "n1")), *events):
        machine.step(event, 0.0)
    machine.state.members.quarantined.update(quarantined)
    assert unusable_pods(machine.snapshot(0)) == expected
