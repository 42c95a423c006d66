"""Folders and logs that a setup names after the time, and that only a library or the standard streams hold."""

import pytest

from tests.transparent.harness import (
    JobDescription,
    Kill,
    Stop,
    assert_continues,
    check,
    run_baseline,
    run_protected,
)
from tests.transparent.harness.drills import Drills

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]

STEPS = [f"step {step}" for step in range(30)]
FILES = {"ignored": ["*.log", "runs/.scratch*"], "volatile": ["runs/finished/notes.txt"]}


def logs_of(outcome):
    logs = [*outcome.outputs.glob("stdout-*.log"), *outcome.outputs.glob("stderr-*.log")]
    return [log.read_text().splitlines() for log in logs]


def assert_one_folder_with_all_notes(outcome):
    assert [path.name for path in outcome.outputs.glob("runs/[!.]*")] == ["finished"]
    assert set((outcome.outputs / "runs/finished/notes.txt").read_text().splitlines()) == set(STEPS)


@pytest.mark.parametrize("way", ["wrapper", "file", "descriptor"])
def test_replacement_continues_the_folder_and_the_logs_of_its_rank(tmp_path, way):
    plan = [Drills(), Kill(14, ranks=(0,)), Kill(21, ranks=(0,))]
    outcome = check(tmp_path, JobDescription("run_names.py", [way], **FILES), plan)

    assert_one_folder_with_all_notes(outcome)
    assert "labbook" not in outcome.console, "nothing about the library needs a warning"
    logs = logs_of(outcome)
    if way == "descriptor":  # its output is repeated with the step, as on the console
        logs = [list(dict.fromkeys(lines)) for lines in logs]
    assert logs == [STEPS, STEPS]


def test_resumed_job_continues_the_folder_and_the_logs(tmp_path):
    job = JobDescription(
        "run_names.py",
        ["wrapper"],
        options=("--checkpoint-every", "4steps"),
        checkpoints=tmp_path / "saved",
        **FILES,
    )
    first = run_protected(tmp_path / "first", job, [Stop(4, saved=True)])
    second = run_protected(tmp_path / "second", job, [Kill(20, ranks=(0,))], after=first)

    assert_continues(run_baseline(tmp_path / "baseline", job), first, second)
    assert_one_folder_with_all_notes(second)
    assert logs_of(second) == [STEPS, STEPS]


LATE_FILES = {f"runs/{name}/{file}" for name in ("early", "lost", "copied") for file in ("first", "last")}


def files_of(outcome):
    return {str(path.relative_to(outcome.outputs)) for path in outcome.outputs.glob("runs/*/*")}


def test_replacement_keeps_the_ids_that_first_name_a_folder_during_training(tmp_path):
    plan = [Drills(), Kill(14, ranks=(0,)), Kill(ranks=(0,), at="named"), Kill(26, ranks=(0,))]
    assert files_of(check(tmp_path, JobDescription("late_run_ids.py"), plan)) == LATE_FILES


def test_resumed_job_keeps_the_ids_that_first_name_a_folder_during_training(tmp_path):
    options = ("--checkpoint-every", "4steps")
    job = JobDescription("late_run_ids.py", options=options, checkpoints=tmp_path / "saved")
    first = run_protected(tmp_path / "first", job, [Stop(12, saved=True)])
    second = run_protected(tmp_path / "second", job, [Kill(26, ranks=(0,))], after=first)

    assert_continues(run_baseline(tmp_path / "baseline", job), first, second)
    assert files_of(second) == LATE_FILES
