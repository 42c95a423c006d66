"""Which findings exclude a machine, and what a job does with the exclusions of others."""

from dataclasses import replace

import pytest

from keepstep.core.actions import ExcludeMachine, LiftExclusion, Persist, StartWorker
from keepstep.core.events import (
    AgentJoined,
    DrainRequested,
    ExclusionsChanged,
    LeaveAnnounced,
    SignalSeen,
    SpareChecked,
    UndrainRequested,
)
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.core.job.scheduling.exclusions import LAST_RESORT_WAIT_S
from keepstep.core.types import Exclusion
from tests.unit.core.cluster import cluster
from tests.unit.core.harness import Job, of

BROKEN = Exclusion(node="b", reason="xid 79", job="earlier", since_s=0, until_s=1)
SPARE = "c-job7"


def running(**config):
    config = {"job": "own", "exclusions_dir": "record", **config}
    return cluster({"a": 1, "b": 1, SPARE: 1}, world_size=2, shards="xx", **config)


def starting(exclusion, nodes="ab"):
    job = Job(JobMachine(JobConfig(world_size=2, nodes=2, exclusions_dir="record")))
    job.send(ExclusionsChanged(current=(exclusion,)))
    for name in nodes:
        job.send(AgentJoined(node=name, slots=1))
    return job


def used_nodes(job):
    return sorted(start.node for start in of(StartWorker, job.past))


def xid(node, code=79):
    return SignalSeen(node=node, slot=0, source="kernel", kind="xid", code=code, severity="critical")


def slurm_says(node, severity):
    return SignalSeen(node=node, source="slurm", kind="state", severity=severity)


def fail_self_tests(job):
    for worker in (2, 3):
        job.send(SpareChecked(worker=worker, ok=False, detail="wrong sum"))
        job.die(worker)
        job.advance_time(1.0)


def is_restricted(job):
    snapshot = job.machine.snapshot()
    return bool(snapshot["draining"] or snapshot["kept_out"])


@pytest.mark.parametrize(
    ("fault", "reason", "manual"),
    [
        (lambda job: job.send(xid(SPARE)), "xid 79", False),
        (lambda job: job.send(xid(SPARE, 74)), "xid 74", False),
        (fail_self_tests, "wrong sum", False),
        (lambda job: job.send(DrainRequested(node=SPARE, reason="new fan")), "new fan", True),
    ],
    ids=["node", "slot", "self-test", "drain"],
)
class TestFault:
    def test_excludes_the_machine_under_its_schedulers_name(self, fault, reason, manual):
        job = running()
        fault(job)
        [action] = of(ExcludeMachine, job.past)
        assert (action.machine, action.manual) == ("c", manual)
        assert reason in action.reason

    @pytest.mark.parametrize("name", ["c", SPARE])
    def test_is_lifted_by_undrain_also_for_a_later_controller(self, fault, reason, manual, name):
        job = running()
        fault(job)
        assert is_restricted(job)
        assert of(LiftExclusion, job.send(UndrainRequested(node=name))) == [LiftExclusion(machine="c")]
        assert not is_restricted(job)
        assert not is_restricted(Job(JobMachine.resume(job.machine.config, of(Persist, job.past))))

    def test_ends_with_its_exclusion_unless_a_user_has_drained_the_node(self, fault, reason, manual):
        job = running()
        fault(job)
        job.send(ExclusionsChanged(current=(), ended=("c",)))
        assert is_restricted(job) == manual


@pytest.mark.parametrize(
    ("config", "event"),
    [
        ({}, slurm_says("b", "warn")),
        ({}, LeaveAnnounced(node="b", reason="SIGTERM")),
        ({}, xid("b", 63)),
        ({"is_test": True}, xid("b")),
        ({"observe": True}, xid("b")),
        ({"exclusions_dir": ""}, xid("b")),
    ],
    ids=["scheduler", "leaving", "alert", "injected", "observe", "no record"],
)
def test_other_events_exclude_nothing(config, event):
    assert not of(ExcludeMachine, running(**config).send(event))


def test_ranks_start_on_the_spare_node_instead_of_an_excluded_one():
    job = starting(BROKEN)
    job.advance_time(LAST_RESORT_WAIT_S / 2)
    job.send(AgentJoined(node="c", slots=1, labels={"keepstep": "spare"}))
    job.advance_time(LAST_RESORT_WAIT_S)
    assert used_nodes(job) == ["a", "c"]
    assert job.machine.snapshot()["draining"] == {"b": "job earlier has excluded it: xid 79"}


def test_excluded_node_is_the_last_resort_and_stays_excluded():
    job = starting(BROKEN)
    job.advance_time(LAST_RESORT_WAIT_S + 0.1)
    assert used_nodes(job) == ["a", "b"]
    assert not of(LiftExclusion, job.past)


def test_node_that_a_user_has_drained_is_no_last_resort():
    job = starting(replace(BROKEN, manual=True))
    job.advance_time(5 * LAST_RESORT_WAIT_S)
    assert used_nodes(job) == ["a"]


def test_repaired_node_is_used_when_the_scheduler_grants_it():
    assert used_nodes(starting(replace(BROKEN, repaired=True))) == ["a", "b"]


def test_later_controller_uses_a_node_whose_exclusion_has_ended_meanwhile():
    job = starting(BROKEN, "abc")
    later = Job(JobMachine.resume(job.machine.config, of(Persist, job.past)))
    assert is_restricted(later)
    later.send(ExclusionsChanged(current=()))
    assert not is_restricted(later)


def test_another_jobs_exclusion_leaves_a_node_in_use_alone():
    job = running()
    job.send(ExclusionsChanged(current=(BROKEN,)))
    job.send(AgentJoined(node="b", slots=1, workers=(1,), peer="b:7"))
    assert not is_restricted(job)


def test_undrain_lifts_the_exclusion_of_a_machine_outside_the_job():
    job = running()
    undrain = UndrainRequested(node="z")
    assert job.machine.rejection_reason(undrain) == "node z is not being drained"
    job.send(ExclusionsChanged(current=(replace(BROKEN, node="z"),)))
    assert of(LiftExclusion, job.send(undrain)) == [LiftExclusion(machine="z")]


def test_node_is_used_again_when_its_scheduler_resumes_it():
    job = running()
    for _ in range(2):  # the second drain is within the rule's cooldown
        job.send(slurm_says("b", "warn"))
        assert is_restricted(job)
        job.send(slurm_says("b", "info"))
        assert not is_restricted(job)


def taint(name, severity):
    return SignalSeen(node="b", source="kubernetes", kind="taint", device=name, severity=severity)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([slurm_says("b", "warn")], [slurm_says("b", "info")]),
        ([taint("x", "warn")], [taint("harmless", "info"), taint("x", "info")]),
        ([taint("x", "warn")], [taint("y", "warn"), taint("x", "info"), taint("y", "info")]),
        (
            [taint("x", "warn"), taint("y", "warn"), taint("x", "info")],
            [taint("y", "warn"), taint("y", "info")],
        ),
    ],
)
def test_later_controller_uses_a_node_once_its_last_warning_ends(before, after):
    job = running()
    for signal in before:
        job.send(signal)
    later = Job(JobMachine.resume(job.machine.config, of(Persist, job.past)))
    for worker, node in enumerate(("a", "b", SPARE)):
        later.send(AgentJoined(node=node, slots=1, workers=(worker,), peer=f"{node}:7"))
    for signal in after:
        assert is_restricted(later)
        later.send(signal)
    assert not is_restricted(later)


def test_scheduler_does_not_end_a_quarantine_for_a_fault():
    job = running()
    for event in (xid("b", 74), slurm_says("b", "warn"), slurm_says("b", "info")):
        job.send(event)
    assert job.machine.snapshot()["kept_out"] == [{"node": "b", "slot": 0}]


def test_node_stays_drained_until_its_last_taint_is_removed():
    job = running()
    steps = [("x", "warn", True), ("y", "warn", True), ("x", "info", True), ("y", "info", False)]
    for name, severity, restricted in steps:
        job.send(taint(name, severity))
        assert is_restricted(job) == restricted


def test_reading_the_record_does_not_start_the_wait_for_nodes():
    job = starting(BROKEN, nodes="")
    job.advance_time(86400)
    assert job.past == []
