"""Slots get the GPUs that the ranks were seen to use."""

from __future__ import annotations

import json

import pytest

from keepstep.core.actions import Announce, AssignGpus, KillWorker, Persist, StartWorker
from keepstep.core.devices import gpus_in_order
from keepstep.core.events import AgentJoined, GpuChosen, ModeChosen, Progressed, SignalSeen, WorkerIdle
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.core.job.validation import why_report_is_impossible
from tests.unit.core.harness import Job, of

ALL = gpus_in_order(4)


def two_nodes(**config) -> Job:
    """Return a job with two ranks and a spare on each of the nodes a and b. Worker n has rank n."""
    job = Job(JobMachine(JobConfig(world_size=4, nodes=2, ranks_per_node=2, spares=2, **config)))
    for node in "ab":
        job.send(AgentJoined(node=node, slots=3))
    job.send(ModeChosen(worker=0, mode="transparent"))
    for worker in range(6):
        job.send(WorkerIdle(worker=worker, readiness="warm"))
    return job


def choose(job: Job, index, visible=lambda rank: ALL, ranks=range(4), count=4) -> None:
    for rank in ranks:
        job.send(
            GpuChosen(worker=rank, device_index=index(rank), visible=visible(rank), launcher_gpu_count=count)
        )


def offset(rank: int) -> int:
    return 2 + rank % 2


def train(job: Job) -> None:
    job.send(Progressed(worker=0, generation=0, step=5, published=5))


def tables(job: Job) -> list[str]:
    latest = {action.node: " ".join(action.gpus) for action in of(AssignGpus, job.past)}
    return [latest[node] for node in sorted(latest)]


@pytest.mark.parametrize(
    ("index", "visible", "expected"),
    [
        pytest.param(lambda rank: rank % 2, lambda rank: ALL, [], id="local-rank"),
        pytest.param(offset, lambda rank: ALL, ["@2 @3"] * 3, id="offset"),
        pytest.param(
            lambda rank: 1 - rank % 2, lambda rank: ALL, ["@1 @0 @2", "@1 @0 @2", "@0 @1 @2"], id="reversed"
        ),
        pytest.param(lambda rank: rank, lambda rank: ALL, ["@0 @1 @2", "@2 @3 @0", "@0 @1 @2"], id="modulo"),
        pytest.param(lambda rank: rank % 2, lambda rank: ALL[:2], ["@0 @1"] * 3, id="own-list"),
        pytest.param(lambda rank: rank % 2, lambda rank: ("7", "@1", "5"), ["7 @1 5"] * 3, id="longer-list"),
        pytest.param(lambda rank: 0, lambda rank: (ALL[rank % 2],), ["@0 @1 @2"] * 3, id="own-gpu"),
        pytest.param(lambda rank: 0, lambda rank: (ALL[offset(rank)],), ["@2 @3"] * 3, id="own-gpu-offset"),
        pytest.param(lambda rank: 0, lambda rank: ALL, ["@0 @0"] * 3, id="shared"),
    ],
)
def test_slots_of_the_ranks_nodes_and_of_a_new_one_get_only_allowed_gpus(index, visible, expected):
    job = two_nodes()
    choose(job, index, visible)
    job.send(AgentJoined(node="c", slots=3))
    assert tables(job) == expected
    assert all(action.device_indexes == tuple(map(index, range(4))) for action in of(AssignGpus, job.past))


def test_slot_beyond_the_nodes_gpus_gets_no_spare():
    job = two_nodes()
    choose(job, lambda rank: rank % 2, lambda rank: ALL[:2], count=2)
    assert [kill.worker for kill in of(KillWorker, job.past)] == [4, 5]
    assert len(job.machine.snapshot()["notices"]) == 1


def test_rank_restarts_on_its_slot_without_budget_in_place_of_a_spare():
    job = two_nodes(max_restarts=0)
    choose(job, offset)
    train(job)
    job.die(4)
    job.die(5)
    assert not of(StartWorker, job.advance_time(60))
    actions = job.die(3) + job.advance_time(1)
    assert [(start.node, start.slot) for start in of(StartWorker, actions)] == [("b", 1)]


def test_missing_reports_are_inferred_before_a_recovery():
    job = two_nodes()
    choose(job, lambda rank: 1 - rank % 2, ranks=(0, 1))
    assert not tables(job)
    train(job)
    job.die(2)
    job.advance_time(1)
    *_, assignment, announcement = of((AssignGpus, Announce), job.past)
    assert assignment.device_indexes == (1, 0, 1, 0) and announcement.generation.number == 1


def test_late_reports_correct_the_layout_at_once_for_all():
    job = two_nodes()
    train(job)
    choose(job, offset)
    assert tables(job) == ["@2 @3"] * 2 and len(of(AssignGpus, job.past)) == 4


def test_layout_survives_the_controller_and_resent_reports():
    job = two_nodes()
    choose(job, offset)
    train(job)
    entries = [
        Persist(kind=entry.kind, body=json.loads(json.dumps(entry.body))) for entry in of(Persist, job.past)
    ]
    later = Job(JobMachine.resume(job.machine.config, entries))
    later.send(AgentJoined(node="a", slots=3, workers=(0, 1)))
    choose(later, offset, ranks=(0,))
    assert of(AssignGpus, later.past) == of(AssignGpus, job.past)[:1]


def test_signals_from_the_setup_follow_their_gpus():
    job = two_nodes()
    for slot in (1, 2):
        job.send(
            SignalSeen(node="a", source="report", kind="nhc", severity="warn", slot=slot, device=f"gpu{slot}")
        )
    choose(job, offset)
    train(job)
    assert [(verdict["node"], verdict["slot"]) for verdict in job.machine.snapshot()["verdicts"]] == [
        ("a", 0)
    ]


@pytest.mark.parametrize(("index", "count"), [(-1, 4), (4, 4), (0, 1 << 40)])
def test_impossible_choice_is_rejected(index, count):
    choice = GpuChosen(worker=0, device_index=index, visible=ALL, launcher_gpu_count=count)
    assert why_report_is_impossible(choice, world_size=4, newest=0)
