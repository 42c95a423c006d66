"""A GPU job keeps the ranks of each node together."""

from __future__ import annotations

import pytest

from keepstep.core.actions import Persist, StartWorker
from keepstep.core.events import (
    AgentJoined,
    AgentLost,
    DrainRequested,
    MigrationRequested,
    MigrationSourceReady,
    MigrationTargetReady,
    Progressed,
    ScriptFailed,
    SignalSeen,
    WorkerExited,
    WorkerIdle,
)
from keepstep.core.job.machine import JobMachine
from keepstep.core.job.scheduling.node_groups import EXIT_WAIT_S, MAX_ATTEMPTS, START_WAIT_S
from keepstep.core.policy.rules import Policy, PolicyAction, Rule
from keepstep.core.state.membership import WorkerStage
from keepstep.core.state.scheduling.node_groups import FAILURE_MEMORY_S
from tests.unit.core.cluster import cluster, gpu_cluster, place
from tests.unit.core.harness import Job, of

UNMOVED, MOVED = "a" * 8 + "b" * 8, "s" * 8 + "b" * 8


def layout(job: Job) -> str:
    return "".join(place(job, rank) or "-" for rank in range(len(job.generation.ranks)))


def settle(job: Job) -> str:
    """Let every exit, start, recovery and migration succeed, and return the layout."""
    state = job.machine.state
    for _ in range(8):
        job.advance_time(1)
        for worker in reversed(state.members.alive()):
            if worker.stage is WorkerStage.ENDING:
                job.die(worker.number)
            elif worker.stage is WorkerStage.STARTING:
                job.send(WorkerIdle(worker=worker.number, readiness="warm"))
        for target, rank in state.moves.targets().items():
            job.send(
                MigrationSourceReady(worker=state.moves.by_rank[rank].source, target=target, address="x:1")
            )
            job.send(MigrationTargetReady(worker=target, rank=rank, bytes=1, seconds=0.1))
        if not state.gone():
            job.resume_all(step := state.progress.published + 1)
            job.send(
                Progressed(
                    worker=job.generation.ranks[0],
                    generation=job.generation.number,
                    step=step,
                    published=step,
                )
            )
    return layout(job)


def crash(job: Job, rank: int = 3) -> str:
    job.die(job.generation.ranks[rank])
    return settle(job)


def xid(code: int) -> SignalSeen:
    return SignalSeen(node="a", slot=3, source="kernel", kind="xid", code=code, severity="critical")


def restart_controller(job: Job) -> None:
    members = job.machine.state.members
    job.machine = JobMachine.resume(job.machine.config, of(Persist, job.past))
    for node, slots in members.slots.items():
        workers = tuple(worker.number for worker in members.of_node(node))
        job.send(AgentJoined(node=node, slots=slots, peer=f"{node}:7", workers=workers))
    settle(job)


def test_crashed_rank_restarts_on_its_gpu_without_using_the_budget() -> None:
    job = gpu_cluster({"s": 8}, max_restarts=0)
    assert crash(job) == UNMOVED and job.generation.number == 1
    assert [(start.node, start.slot) for start in of(StartWorker, job.past)[24:]] == [("a", 3)]


def test_observe_mode_predicts_the_restart() -> None:
    job = gpu_cluster({"s": 8}, observe=True)
    job.die(3)
    job.advance_time(1)
    assert "restart rank 3 on the same node" in job.log_text()


def test_budget_applies_without_a_spare() -> None:
    job = gpu_cluster({}, max_restarts=1)
    assert crash(job) == UNMOVED
    assert crash(job, 4)[4] == "-"


def test_ready_spare_is_taken_if_no_group_is_at_stake() -> None:
    for job, node in [
        (gpu_cluster({"a": 9, "s": 8}), "a"),
        (gpu_cluster({"s": 8}, replace_unit="rank"), "s"),
        (cluster({"a": 8, "b": 8, "s": 8}, world_size=16), "s"),
    ]:
        job.die(3)
        assert not of(StartWorker, job.advance_time(0.1))
        assert layout(job) == settle(job) == f"aaa{node}aaaabbbbbbbb"


@pytest.mark.parametrize(("pause_s", "expected"), [(3600.0, MOVED), (FAILURE_MEMORY_S, UNMOVED)])
def test_second_crash_of_a_day_moves_the_group(pause_s: float, expected: str) -> None:
    job = gpu_cluster({"s": 8})
    crash(job)
    restart_controller(job)
    job.advance_time(pause_s)
    assert crash(job) == expected


def test_avoided_gpu_is_used_if_there_is_no_other() -> None:
    job = gpu_cluster({})
    assert crash(job) == crash(job) == UNMOVED


def test_hardware_error_moves_the_group_at_once() -> None:
    job = gpu_cluster({"s": 8})
    job.send(ScriptFailed(worker=3, step=5, summary="uncorrectable ECC error", traceback="", hardware=True))
    assert settle(job) == MOVED


@pytest.mark.parametrize(("exits", "wait_s"), [(False, EXIT_WAIT_S), (True, START_WAIT_S)])
def test_wait_for_the_own_gpu_has_a_deadline(exits: bool, wait_s: float) -> None:
    job = gpu_cluster({"s": 8})
    job.die(3, gone=exits)
    job.advance_time(wait_s - 1)
    assert place(job, 3) == ""
    job.advance_time(2)
    assert place(job, 3) == "s"


@pytest.mark.parametrize(
    ("event", "generations"),
    [
        (xid(79), 2),
        (xid(95), 2),
        (xid(74), 1),
        (DrainRequested(node="a", reason="fan"), 1),
        (AgentLost(node="a", reason="off"), 1),
    ],
)
def test_group_moves_to_the_node_that_has_room_for_it(event, generations: int) -> None:
    job = gpu_cluster({"r": 7, "s": 8})
    job.send(event)
    assert settle(job) == MOVED and job.generation.number == generations


def test_two_lost_nodes_get_a_spare_node_each() -> None:
    job = gpu_cluster({"r": 8, "s": 8}, nodes="abc")
    for node in "ab":
        job.send(AgentLost(node=node, reason="off"))
    assert settle(job) == "r" * 8 + "s" * 8 + "c" * 8 and job.generation.number == 1


def test_split_group_is_reunited_when_a_node_joins() -> None:
    job = gpu_cluster({"r": 1})
    job.send(xid(95))
    assert settle(job).startswith("aaaraaaa") and job.log_text().count("now run on a, r") == 1
    job.send(AgentJoined(node="s", slots=8, peer="s:7"))
    assert settle(job) == MOVED


def test_attempts_to_reunite_a_group_are_limited() -> None:
    job = gpu_cluster({"r": 1})
    job.send(xid(95))
    settle(job)
    job.send(AgentJoined(node="s", slots=8, peer="s:7"), 1.0)
    for _ in range(100):
        for target in job.machine.state.moves.targets():
            job.send(WorkerIdle(worker=target, readiness="warm"))
            job.die(target)
    assert not job.machine.state.moves.by_rank
    assert job.log_text().count("migrating rank 0 ") <= MAX_ATTEMPTS


def test_rank_that_a_user_migrated_stays_apart() -> None:
    job = gpu_cluster({"s": 8})
    job.send(MigrationRequested(rank=3, reason="test"))
    settle(job)
    restart_controller(job)
    assert layout(job).startswith("aaasaaaa")


def test_rank_does_not_return_to_the_slot_that_the_policy_moved_it_from() -> None:
    job = gpu_cluster({"r": 1}, policy=Policy(rules=(Rule(name="own", action=PolicyAction.MIGRATE),)))
    job.send(xid(74))
    assert settle(job).startswith("aaaraaaa")


def test_restart_of_all_ranks_skips_the_node_that_lost_a_gpu() -> None:
    job = gpu_cluster({"s": 8})
    job.send(xid(95))
    settle(job)
    for worker in job.generation.ranks:
        job.send(WorkerExited(worker=worker, status=-9, gone=False), 0.0)
    assert settle(job) == "b" * 8 + "s" * 8 and job.generation.fresh
