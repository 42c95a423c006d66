"""Only calls that can never complete count as a deadlock."""

from __future__ import annotations

from keepstep.core.detection.deadlocks import RankStack, confirms, find_absent, suspect_deadlock
from keepstep.core.detection.desync import CallView, DesyncFinding, GroupView, RankView


def view(rank: int, *calls: tuple[str, int | None], size: int = 2, phase: str = "STEP") -> RankView:
    """Return a rank with open calls in the world group, each an operation and its peer."""
    entered = sum(peer is None for _, peer in calls)
    views = tuple(CallView(sequence=entered, operation=name, open=True, peer=peer) for name, peer in calls)
    group = GroupView(identity="g", label="g", size=size, group_rank=rank, entered=entered, calls=views)
    return RankView(rank=rank, worker=rank, phase=phase, groups=(group,))


def stacks(**of_rank_0: bool) -> dict[int, RankStack]:
    first = RankStack(rank=0, text="", **{"is_blocked": True, **of_rank_0})
    return {0: first, 1: RankStack(rank=1, text="", is_blocked=True)}


def test_crossed_receives_need_ranks_that_cannot_send() -> None:
    finding = suspect_deadlock([view(0, ("recv", 1)), view(1, ("recv", 0))], barriers_yield=True)
    assert finding is not None and confirms(stacks(), finding)
    assert not confirms(stacks(is_blocked=False), finding)
    assert not confirms(stacks(has_script_threads=True), finding)


def test_slow_collective_beside_posted_receives_is_no_deadlock() -> None:
    views = [view(rank, ("recv", 1 - rank), ("allreduce", None)) for rank in range(2)]
    assert suspect_deadlock(views, barriers_yield=True) is None


def test_mismatch_is_not_certain_while_its_ranks_wait_for_a_slow_one() -> None:
    views = [view(0, ("barrier", None), size=3), view(1, ("allreduce", None), size=3)]
    assert suspect_deadlock([*views, view(2, size=3)], barriers_yield=True) is None
    assert suspect_deadlock([*views, view(2, ("barrier", None), size=3)], barriers_yield=True) is not None


def test_commit_barrier_only_deadlocks_if_it_cannot_yield() -> None:
    views = [view(0, ("barrier", None)), view(1, phase="GATE")]
    assert suspect_deadlock(views, barriers_yield=True) is None
    assert suspect_deadlock(views, barriers_yield=False) is not None


def test_rank_that_runs_the_script_is_absent_even_if_no_call_is_recorded():
    phases = ["STEP", "STEP", "STEP", "GATE"]
    views = [RankView(rank=rank, worker=10 + rank, phase=phase) for rank, phase in enumerate(phases)]
    stacks = {2: RankStack(rank=2, text="", is_blocked=True)}
    assert find_absent(views, DesyncFinding(kind="nobody", text=""), stacks, waiting={10}) == [1]
