"""A step mismatch is diagnosed from a deadlock, never from a slow rank."""

from __future__ import annotations

from dataclasses import replace

import pytest

from keepstep.core.detection.desync import CallView, RankView
from keepstep.core.job.ending.step_mismatch import diagnose_deadlock
from tests.unit.core.detection.test_desync import group, rank

LEFT = rank(1, group("g", 1), phase="GATE", loop_exit_step=9)
IN_FINAL_BARRIER = rank(1, group("g", 1, "barrier"), phase="DONE", step=10, loop_exit_step=9)
REDUCING = rank(0, group("g", 0, "allreduce"))
RECEIVE = CallView(sequence=0, operation="recv", open=True, peer=1)
EARLIER_SEND = CallView(sequence=0, operation="send", peer=0)

DEADLOCKS = {
    "collective": [REDUCING, LEFT],
    "pipeline": [
        rank(0, replace(group("g", 0), calls=(RECEIVE,))),
        replace(LEFT, groups=(replace(group("g", 1), calls=(EARLIER_SEND,)),)),
    ],
    "barrier after the loop": [rank(0, group("g", 0), phase="GATE", step=10), IN_FINAL_BARRIER],
}
NO_MISMATCH = {
    "slow loader": [rank(0, group("g", 0), phase="BETWEEN"), LEFT],
    "slow trailing micro-batch": [rank(0, group("g", 0)), LEFT],
    "slow last update": [rank(0, group("g", 0), phase="UPDATE", step=8), LEFT],
    "joined rank may still answer": [REDUCING, replace(LEFT, phase="DONE")],
    "all in the loop": [REDUCING, replace(LEFT, loop_exit_step=None)],
    "recovery is due": [REDUCING, replace(LEFT, died=True)],
}


@pytest.mark.parametrize("views", DEADLOCKS.values(), ids=DEADLOCKS)
def test_deadlock_names_the_rank_and_step(views: list[RankView]) -> None:
    assert "rank 1 left the loop at step 9, but rank 0 continued" in str(diagnose_deadlock(views))


@pytest.mark.parametrize("views", NO_MISMATCH.values(), ids=NO_MISMATCH)
def test_no_false_alarm(views: list[RankView]) -> None:
    assert diagnose_deadlock(views) is None
