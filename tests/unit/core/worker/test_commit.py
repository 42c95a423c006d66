"""The conditions of a rank at its commit points, and the back-off of failing captures."""

from keepstep.core.worker.commit import CommitEvent, RankCondition, may_skip_capture, next_condition


def successors(condition):
    return {next_condition(condition, event) for event in CommitEvent} - {condition}


def test_end_of_protection_cannot_be_undone():
    assert successors(RankCondition.ENDING) == {RankCondition.COUNTING, RankCondition.DETACHED}
    assert successors(RankCondition.COUNTING) == {RankCondition.DETACHED}
    assert successors(RankCondition.DETACHED) == set()


def test_paused_rank_leaves_the_barriers_together_with_the_others():
    for event in (CommitEvent.END_AGREED, CommitEvent.BARRIERS_ENDED):
        assert next_condition(RankCondition.PAUSED, event) is next_condition(RankCondition.COMMITTING, event)


def captured_steps(failing_steps):
    return {
        step
        for step in range(512)
        if not may_skip_capture(step, failing_steps=failing_steps, all_ranks_back_off=True)
    }


def test_back_off_begins_after_eight_failing_steps():
    assert [len(captured_steps(failing_steps)) for failing_steps in (0, 7, 8, 15, 16)] == [
        512,
        512,
        192,
        192,
        96,
    ]


def test_ranks_that_began_to_fail_at_different_steps_capture_together():
    assert captured_steps(9) > captured_steps(100) > captured_steps(10**6) == {0, 1, 2, 256, 257, 258}
