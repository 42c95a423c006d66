"""When a job asks its scheduler for nodes, and when it gives them back."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

import pytest

from keepstep.core.scheduling.replenishment import (
    FIRST_RETRY_S,
    HEALTHY_NODE_WAIT_S,
    JOIN_TIMEOUT_S,
    SETTLE_S,
    JoinedNode,
    MachineState,
    NodeRequest,
    ReleaseNode,
    Replenisher,
    with_repair_progress,
)
from keepstep.core.types import Exclusion

BUSY, IDLE = JoinedNode(usable_slots=8, has_ranks=True), JoinedNode(usable_slots=8)
LOST, DRAINED = JoinedNode(usable_slots=8, lost=True), JoinedNode(usable_slots=0)
WHOLE = {"a": BUSY, "b": BUSY, "c": IDLE}
SHORT = {"a": BUSY, "b": LOST, "c": BUSY}
QUEUED, GRANTED = NodeRequest(id="1"), NodeRequest(id="2", node="d")


class Job:
    def __init__(self) -> None:
        self.replenisher, self.now_s = Replenisher("abc", 8, 0.0), 0.0

    def after(
        self, seconds: float, members: Mapping[str, JoinedNode], requests: Sequence[NodeRequest] = ()
    ) -> list[str]:
        """Return the ids to release, and "+" for each node to request."""
        self.now_s += seconds
        actions = self.replenisher.step(members, requests, self.now_s)
        return [action.id if isinstance(action, ReleaseNode) else "+" for action in actions]

    def settled(self, members: Mapping[str, JoinedNode], requests: Sequence[NodeRequest] = ()) -> list[str]:
        first = self.after(0, members, requests)
        return first + self.after(SETTLE_S, members, [one for one in requests if one.id not in first])


def test_each_missing_node_is_requested_once() -> None:
    job = Job()
    assert job.settled(WHOLE) == []
    assert job.settled(SHORT) == ["+"]
    assert job.after(9999, SHORT, [QUEUED]) == []
    assert job.after(1, SHORT, [GRANTED]) == []
    assert job.after(1, {**SHORT, "d": IDLE}, [GRANTED]) == []
    assert job.settled({"a": LOST, "b": LOST, "c": DRAINED, "d": BUSY}, [GRANTED]) == ["+", "+"]


def test_one_quarantined_slot_needs_a_node() -> None:
    job, members = Job(), {**WHOLE, "a": JoinedNode(usable_slots=7, has_ranks=True)}
    assert job.settled(members) == ["+"]
    assert job.settled({**members, "d": IDLE}, [GRANTED]) == []


def test_node_that_returns_at_once_is_not_replaced() -> None:
    job = Job()
    assert job.after(0, SHORT) + job.after(1, WHOLE) + job.after(SETTLE_S, SHORT) == []


def test_node_that_never_joins_is_replaced() -> None:
    job, members = Job(), {"a": BUSY, "b": BUSY}
    assert job.settled(members) + job.after(JOIN_TIMEOUT_S, members) == []
    assert job.settled(members) == ["+"]
    assert job.after(1, members, [GRANTED]) == []
    assert job.after(JOIN_TIMEOUT_S, members, [GRANTED]) == ["2"]


def test_surplus_is_released_queued_first_and_never_with_ranks() -> None:
    assert Job().settled({**SHORT, "d": IDLE}, [QUEUED, GRANTED]) == ["1"]
    assert Job().settled({**WHOLE, "d": IDLE}, [QUEUED, GRANTED]) == ["1", "2"]
    assert Job().settled({**WHOLE, "d": BUSY}, [GRANTED]) == []


def test_unusable_replacement_is_exchanged_once_its_ranks_have_left() -> None:
    assert Job().settled({**SHORT, "d": LOST}, [GRANTED]) == ["2", "+"]
    assert Job().settled({**SHORT, "d": DRAINED}, [GRANTED]) == ["2", "+"]
    assert Job().settled({**SHORT, "d": JoinedNode(usable_slots=0, has_ranks=True)}, [GRANTED]) == ["+"]


def test_requests_that_vanish_are_repeated_ever_more_slowly() -> None:
    job = Job()
    asked_s = [job.now_s for _ in range(300) if job.after(1, SHORT)]
    assert [at_s - asked_s[0] for at_s in asked_s] == [n * FIRST_RETRY_S for n in (0, 1, 3, 7)]


def test_job_never_holds_more_replacements_than_it_had_nodes() -> None:
    members = dict.fromkeys("abcdef", JoinedNode(usable_slots=1))
    assert Job().settled(members, [NodeRequest(id=name, node=name) for name in "def"]) == []


BROKEN = Exclusion(node="x", reason="xid 79", job="demo", since_s=1000, until_s=9000)


def test_repaired_machine_is_accepted_only_after_a_wait_for_another() -> None:
    job, exclusions = Job(), [BROKEN, replace(BROKEN, node="y", repaired=True)]
    job.settled(SHORT)
    job.after(1, SHORT, [QUEUED])
    assert job.replenisher.machines_to_avoid(exclusions, job.now_s) == {"x", "y"}
    job.after(HEALTHY_NODE_WAIT_S, SHORT, [QUEUED])
    assert job.replenisher.machines_to_avoid(exclusions, job.now_s) == {"x"}
    job.after(1, SHORT, [GRANTED])
    assert job.replenisher.machines_to_avoid(exclusions, job.now_s) == {"x", "y"}


def test_machine_is_repaired_once_it_is_in_service_after_an_outage_or_a_reboot() -> None:
    up, down = MachineState(in_service=True, boot_s=10), MachineState(in_service=False)
    assert with_repair_progress(BROKEN, up) == BROKEN
    assert not (in_repair := with_repair_progress(BROKEN, down)).repaired
    assert with_repair_progress(in_repair, up).repaired
    assert with_repair_progress(BROKEN, replace(up, boot_s=2000)).repaired


@pytest.mark.parametrize(
    ("member", "now_s", "published"), [(DRAINED, 9001.0, 7), (DRAINED, 9600.0, 5), (LOST, 9001.0, 5)]
)
def test_a_node_is_kept_until_its_mirrors_are_replaced(
    member: JoinedNode, now_s: float, published: int
) -> None:
    replenisher = Replenisher("abc", 8, 0.0)
    serving = WHOLE | {"d": replace(DRAINED, serves_mirrors=True)}
    assert not replenisher.step(serving, [GRANTED], 0.0, 5)
    assert not replenisher.step(serving, [GRANTED], 8000.0, 5)
    assert not replenisher.step(WHOLE | {"d": DRAINED}, [GRANTED], 9000.0, 5)
    assert not replenisher.step(WHOLE | {"d": IDLE}, [GRANTED], 9000.5, 6)
    (action,) = replenisher.step(WHOLE | {"d": member}, [GRANTED], now_s, published)
    assert action.id == GRANTED.id


def test_a_node_that_only_serves_mirrors_does_not_block_its_replacement() -> None:
    job = Job()
    job.replenisher = Replenisher("a", 8, 0.0)
    assert job.settled({"a": LOST, "d": replace(DRAINED, serves_mirrors=True)}, [GRANTED]) == ["+"]
