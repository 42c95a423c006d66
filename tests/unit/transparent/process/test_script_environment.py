"""A replacement takes over what the script has set, and nothing that describes another node or job."""

import os
from unittest import mock

import pytest

from keepstep.transparent.process import script_environment


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that stands for the launch and the setup of a process."""
    monkeypatch.setattr(script_environment, "_launch_variables", None)
    monkeypatch.chdir(tmp_path)

    def enter(directory):
        os.makedirs(directory, exist_ok=True)
        os.chdir(directory)

    def run(launch=(), setup=(), *, launched_in="job", works_in="."):
        os.environ.clear()
        os.environ.update(launch)
        enter(tmp_path / launched_in)
        script_environment.note_launch()
        os.environ.update(setup)
        enter(works_in)
        return script_environment.ScriptEnvironment()

    with mock.patch.dict(os.environ):
        yield run


def test_unique_values_reach_the_replacement_of_a_replacement(start, tmp_path):
    state = start(setup={"RUN_ID": "a" * 32}, works_in="first").capture()
    for name in ("second", "third"):
        replacement = start(setup={"RUN_ID": name}, works_in=name)
        replacement.restore(*state)
        state = replacement.capture()
        assert (os.environ["RUN_ID"], os.getcwd()) == ("a" * 32, str(tmp_path / "job/first"))


def test_values_of_another_job_are_not_taken(start, tmp_path):
    def run(job, **more):
        launch = {"SLURM_JOB_ID": job, "PATH": f"/{job}", "SITE": job, **more}
        setup = {"STAGE": f"/scratch/{job}/x", "MASTER_PORT": job[0], "WANDB_SERVICE": job[0], "MODE": job[0]}
        return start(launch, setup, works_in=tmp_path / job)

    rank = run("1001")
    os.environ.update(PATH="/1001:/tools", PHASE="2")
    state = rank.capture()
    resumed = run("2002", MODE="2")
    own = dict(os.environ)
    resumed.restore(*state)
    assert dict(os.environ) == own | {"PHASE": "2"}
    assert os.getcwd() == str(tmp_path / "2002")


def test_secrets_of_the_setup_are_not_stored(start):
    setup = {"HF_TOKEN": "hush", "DB_NAME": "db://me:hush@db", "HOOK": "hush" * 8, "COPY": "-u hush-hush"}
    assert "hush" not in str(start({"API_KEY": "hush-hush"}, setup).capture())


def test_directories_move_with_the_launch_directory(start, tmp_path):
    rank = start(works_in="run/phase")
    early = rank.capture()
    os.chdir("..")
    late = rank.capture()
    os.rename(tmp_path / "job", tmp_path / "moved")
    for state, expected in ((early, "moved/run/phase"), (late, "moved/run")):
        start(launched_in="moved", works_in="other").restore(*state)
        assert os.getcwd() == str(tmp_path / expected)


def test_released_snapshot_continues_in_the_new_setups_directory(start, tmp_path):
    resumed = start(works_in="new")
    os.chdir("..")  # as after the sandbox, in which alone the directory existed
    os.rmdir("new")
    resumed.capture()
    resumed.restore(None, None)
    resumed.restore_released({b"PHASE": b"2"}, None)
    assert (os.environ["PHASE"], os.getcwd()) == ("2", str(tmp_path / "job/new"))
    assert "PHASE" in resumed.capture()[1]


def test_variable_that_was_only_set_for_the_warm_up_stays_unset(start):
    state = start().capture()
    replacement = start(setup={"TRACKER_MODE": "disabled"})
    del os.environ["TRACKER_MODE"]
    replacement.capture()
    replacement.restore(*state)
    assert "TRACKER_MODE" not in os.environ and replacement.capture() == state
