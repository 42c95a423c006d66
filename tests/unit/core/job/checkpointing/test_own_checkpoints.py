"""The choice between a snapshot and the script's own checkpoint."""

import itertools
from dataclasses import replace

import pytest

from keepstep.core.actions import Persist
from keepstep.core.checkpoints.types import TrainingProgress
from keepstep.core.events import AgentJoined, OwnCheckpointChecked, SignalDeferred, WorkerFinished
from keepstep.core.job.machine import JobMachine
from tests.unit.core.checkpointing_job import SPEC, CheckpointingJob, stored
from tests.unit.core.harness import of

SNAPSHOT = stored(100, mode="transparent")
KILLED = TrainingProgress(step=130, checkpoint=SNAPSHOT.name)
FINISHED = replace(KILLED, state="finished")
RAISED = replace(KILLED, step=100, state="ended")
STOPPED = replace(RAISED, ended_by="stop")


def resuming(progress, spec=SPEC):
    job = CheckpointingJob(spec, transparent=True, expects_init=False, default_restart_budget=True)
    return job.find(SNAPSHOT, progress=progress).start_ranks(load=False)


def report(job, *outcomes, ahead=None):
    for worker, outcome in zip(job.generation.ranks, outcomes, strict=True):
        assert not job.state.lifecycle.restarting
        event = OwnCheckpointChecked(worker=worker, outcome=outcome, path="last.pt", updates_ahead=ahead)
        job.send(event)
        job.send(event)  # as after a reconnect


@pytest.mark.parametrize(
    ("progress", "since"),
    [
        (None, "snapshot"),
        (KILLED, "snapshot"),
        (FINISHED, "start"),
        (replace(RAISED, ended_by="exit"), "start"),
        (STOPPED, "stop"),
        (replace(STOPPED, step=101), "snapshot"),
        (replace(STOPPED, checkpoint=None), "snapshot"),
    ],
)
def test_end_of_the_previous_run_decides_which_checkpoints_count(progress, since):
    assert resuming(progress).generation.own_saves_since == since


@pytest.mark.parametrize(
    "outcomes", list(itertools.product(["unaffected", "ignored", "loaded", "unusable"], repeat=2))
)
def test_all_ranks_follow_one_choice(outcomes):
    job = resuming(KILLED)
    report(job, *outcomes, ahead=20)
    if set(outcomes) == {"unaffected"}:
        assert not job.state.lifecycle.restarting
        return
    job.find(SNAPSHOT, progress=KILLED).start_ranks()
    uses_own = "loaded" in outcomes and "unusable" not in outcomes
    assert job.generation.checkpoint == ("" if uses_own else SNAPSHOT.name)
    assert job.generation.own_saves_since is None and not job.state.restarts.counted
    assert [note["steps_lost"] for note in job.notes("resumed")] == [10 if uses_own else 30]


@pytest.mark.parametrize(("progress", "path"), [(KILLED, None), (FINISHED, "last.pt"), (RAISED, "last.pt")])
def test_snapshot_of_the_same_step_is_kept_unless_it_would_end_again(progress, path):
    job = resuming(progress)
    report(job, "loaded", "loaded", ahead=0)
    assert [note["own_path"] for note in job.notes("chosen")] == [path]


def test_rollback_chooses_again():
    job = resuming(KILLED)
    report(job, "ignored", "ignored")
    job.find(SNAPSHOT).start_ranks().train(130)
    for worker in job.generation.ranks:
        job.die(worker, step=130)
    job.advance_time(1)
    report(job.find(SNAPSHOT).start_ranks(load=False), "loaded", "loaded", ahead=25)
    job.find(SNAPSHOT, progress=KILLED).start_ranks()
    assert not job.generation.checkpoint
    assert [note["steps_lost"] for note in job.notes("rolled_back")] == [5]


def test_new_controller_keeps_the_choice():
    job = resuming(KILLED)
    report(job, "loaded", "loaded")
    job.machine = JobMachine.resume(job.machine.config, of(Persist, job.past))
    job.state = job.machine.state
    job.send(AgentJoined(node="node0", slots=2, peer="node0:1"))
    job.find(SNAPSHOT, progress=KILLED).start_ranks()
    assert [note["own_path"] for note in job.notes("resumed")] == ["last.pt"]


def leave(job, step):
    ranks = job.train(step).generation.ranks
    for worker in ranks:
        job.send(WorkerFinished(worker=worker, step=step))
    for worker in ranks:
        job.die(worker, 0)
    return job


@pytest.mark.parametrize("outcome", ["loaded", "ignored"])
@pytest.mark.parametrize("restarts_controller", [False, True])
@pytest.mark.parametrize("progress", [KILLED, STOPPED])
def test_script_that_leaves_early_starts_again_once_if_it_resumes(progress, outcome, restarts_controller):
    job = resuming(progress).start_ranks()
    job.state.end_setup()
    leave(job, 100)
    if restarts_controller:
        job.machine = JobMachine.resume(job.machine.config, of(Persist, job.past))
        job.state = job.machine.state
        job.send(AgentJoined(node="node0", slots=2, peer="node0:1"))
    assert not job.state.progress.setup_over
    report(job.find(SNAPSHOT).start_ranks(load=False), outcome, outcome, ahead=0)
    if outcome == "loaded":
        assert not job.find(SNAPSHOT).start_ranks().generation.checkpoint
        leave(job, 5)
    assert job.state.lifecycle.over.exit_code == 0


@pytest.mark.parametrize(("progress", "step"), [(KILLED, 130), (STOPPED, 101), (FINISHED, 100), (None, 100)])
def test_other_exits_end_the_job(progress, step):
    assert leave(resuming(progress).start_ranks(), step).state.lifecycle.over


def test_exit_on_a_signal_ends_the_job():
    job = resuming(KILLED).start_ranks()
    job.send(SignalDeferred(worker=0, signal="SIGUSR1", has_handler=True))
    assert leave(job, 105).state.lifecycle.over
