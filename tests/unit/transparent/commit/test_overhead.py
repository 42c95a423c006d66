"""The parts of a commit point that count as overhead in the status."""

import pytest

from keepstep.transparent import step_retry
from keepstep.wire.memory.shared_memory import OverheadCause
from keepstep.worker.process import overhead


def note_causes(stand_in) -> list:
    """Return a list that gets the cause which each call of `stand_in` is charged to."""
    causes = []
    answer = stand_in.side_effect or (lambda *_, **__: stand_in.return_value)

    def noted(*args, **kwargs):
        causes.append(overhead._meter.open.causes[-1])
        return answer(*args, **kwargs)

    stand_in.side_effect = noted
    return causes


@pytest.mark.parametrize("part", ["mirror", "migration"])
def test_work_before_the_barrier_counts(rank, part):
    causes = note_causes(getattr(rank.parts, part).before_barrier)
    rank.step()
    assert causes == [OverheadCause.SNAPSHOT]


@pytest.mark.parametrize("wait", ["wait_idle", "barrier"])
def test_wait_for_the_gpu_or_for_other_ranks_does_not_count(rank, wait):
    causes = note_causes(getattr(rank.parts.collectives, wait))
    rank.step()
    assert causes == [None]


def test_search_for_nan_gradients_counts(make_rank, monkeypatch):
    rank = make_rank(on_nan="retry")
    rank.parts.check_gradients.side_effect = step_retry.check_gradients
    monkeypatch.setattr(step_retry, "check_gradients", rank.parts.check_gradients)
    causes = note_causes(rank.parts.check_gradients)
    rank.step()
    assert causes == [OverheadCause.SNAPSHOT]
