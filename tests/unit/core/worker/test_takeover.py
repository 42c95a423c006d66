"""Single rules of a takeover. `tests/model/test_takeover.py` checks the rules together."""

from __future__ import annotations

from dataclasses import replace

import pytest

from keepstep.core.worker import takeover

IN_BARRIER = takeover.SurvivorReport(
    lineage="a", next_lineage="b", wants_restart=True, saw_lost_rank_behind=False
)


def test_migration_target_restarts_only_for_another_rank() -> None:
    assert takeover.after_assignment(assigned_rank=2, warmed_up_rank=2) is None
    restart = takeover.after_assignment(assigned_rank=0, warmed_up_rank=2)
    assert restart == takeover.Restart("it is needed for rank 0, but has run the script as rank 2")


@pytest.mark.parametrize(
    ("peer", "expected"),
    [
        (IN_BARRIER, None),
        (replace(IN_BARRIER, next_lineage=None), takeover.KeepState(replica_stays=False)),
        (replace(IN_BARRIER, saw_lost_rank_behind=True), takeover.KeepState(replica_stays=False)),
    ],
)
def test_one_report_suffices_to_show_that_no_rank_has_passed_the_barrier(peer, expected) -> None:
    action = takeover.before_vote(
        IN_BARRIER, [IN_BARRIER, peer], job_has_mirrors=True, mirror_has_gradients=lambda: False
    )
    assert action == expected
