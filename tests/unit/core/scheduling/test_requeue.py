"""Which endings send a job back to the queue."""

from __future__ import annotations

import pytest

from keepstep.core.scheduling.requeue import JobEnd, is_stalled, reason_to_requeue


@pytest.mark.parametrize(
    ("end", "stopped_for", "reason"),
    [
        (None, "", "the controller is lost"),
        (JobEnd(exit_code=75), "", "it has waited too long for nodes or workers"),
        (JobEnd(exit_code=75, cause="storage_failed"), "", "its storage is failing"),
        (JobEnd(exit_code=143, by="stop"), "time", "time"),
        (JobEnd(exit_code=143, by="stop"), "", None),
        (JobEnd(exit_code=0), "time", None),
        (JobEnd(exit_code=1, by="script"), "time", None),
        (JobEnd(exit_code=75, by="script"), "", None),
        (JobEnd(exit_code=137), "", None),
    ],
)
def test_only_endings_that_a_new_allocation_can_fix_are_requeued(
    end: JobEnd | None, stopped_for: str, reason: str | None
) -> None:
    assert reason_to_requeue(end, stopped_for) == reason


@pytest.mark.parametrize(
    ("checkpoints", "stalled"),
    [
        (["", ""], False),
        (["", "", ""], True),
        (["", "", "a"], False),
        (["a", "a", "a"], False),
        (["a", "a", "a", "a"], True),
        (["a", "a", "", ""], True),
        (["a", "b", "a", "a", "a"], True),
        (["a", "a", "a", "b", "b", "b"], False),
        ([str(step) for step in range(99)], False),
    ],
)
def test_third_run_without_a_new_checkpoint_is_the_last(checkpoints: list[str], stalled: bool) -> None:
    assert is_stalled(checkpoints) == stalled
