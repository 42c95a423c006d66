"""What an incident is charged with when it closes, and what the log says of it."""

import pytest

from keepstep.core.actions import Log
from keepstep.core.events import Resumed
from keepstep.core.repeated_step import StepComparison
from keepstep.core.state.launch import STEPS_UNKNOWN
from tests.unit.core.harness import of
from tests.unit.core.transparent_job import in_setup, kill_rank, training


def closed(job, resolution, **facts):
    state = job.machine.state
    state.open_incident("death", "a rank has exited", job.now_s, None, None)
    return state.close_incident(job.now_s, resolution, **facts)


@pytest.mark.parametrize(
    ("resolution", "job_succeeded", "steps_lost"),
    [("unresolved", False, 5), ("unprotected", False, 5), ("unresolved", True, 0), ("rebuilt", False, 0)],
)
def test_unsaved_steps_are_lost_only_if_the_job_fails(resolution, job_succeeded, steps_lost):
    incident = closed(training(), resolution, job_succeeded=job_succeeded)
    assert incident.steps_lost == steps_lost
    assert STEPS_UNKNOWN not in incident.evidence


@pytest.mark.parametrize(("resolution", "is_unknown"), [("unresolved", True), ("restarted_in_setup", False)])
def test_loss_is_unknown_if_the_job_ends_before_its_first_commit(resolution, is_unknown):
    assert closed(in_setup(), resolution).evidence.get(STEPS_UNKNOWN, False) == is_unknown


@pytest.mark.parametrize(("difference", "is_inexact"), [(0.0, False), (0.25, True)])
def test_repeated_step_with_another_loss_is_a_warning(difference, is_inexact):
    job = training()
    kill_rank(job, 1)
    for worker in job.generation.ranks:
        comparison = StepComparison(loss_difference=difference)
        job.send(Resumed(worker=worker, generation=1, step=6, comparison=comparison))
    [line] = [line for line in of(Log, job.past) if "the repeated step was compared" in line.text]
    assert ("is inexact" in line.text) == (line.level == "warning") == is_inexact
