"""Which changed inputs stop a resume."""

import json
import os
import time
from pathlib import Path

import pytest

from keepstep.checkpoint import layout
from keepstep.worker.process.inputs.job_times import JobTimes
from keepstep.worker.process.inputs.resume_check import DESPITE_VARIABLE, ResumeCheck, why_refused
from keepstep.worker.process.inputs.setup_inputs import InputChange, InputChangeKind

SETTING, EDITED, ADDED, REMOVED, HELD_DATA = InputChangeKind
BEFORE_S, RUNNING_S, ENDED_S, IDLE_S, LAUNCHED_S = 50, 150, 200, 201, 300


@pytest.fixture(autouse=True)
def _in_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv(DESPITE_VARIABLE, raising=False)


def stops(
    kind, name="run.yaml", modified_s=IDLE_S, *, state="ended", is_own=None, is_rollback=False, first_s=100
):
    Path(layout.PROGRESS).write_text(json.dumps({"state": state, "runs": {"a": [first_s, ENDED_S]}}))
    if modified_s is not None:
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).touch()
        os.utime(name, (modified_s, modified_s))
    check = ResumeCheck(
        os.getcwd(),
        JobTimes.read(Path()),
        launched_ns=LAUNCHED_S * 10**9,
        is_rollback=is_rollback,
        is_own=lambda name, modified_ns: is_own,
    )
    return bool(check.made_by_user([InputChange("text", kind, name)]))


def test_file_is_the_users_if_no_job_ran_when_it_changed():
    times_s = (BEFORE_S, RUNNING_S, IDLE_S, LAUNCHED_S)
    assert [stops(EDITED, modified_s=time_s) for time_s in times_s] == [True, False, True, False]


def test_job_that_was_cut_off_may_have_written_after_its_last_record():
    assert not stops(EDITED, state="running")
    assert stops(EDITED, modified_s=ENDED_S + 20, state="running")


def test_record_of_the_jobs_writes_overrules_the_time():
    assert stops(EDITED, modified_s=RUNNING_S, is_own=False)
    assert not stops(EDITED, is_own=True)


@pytest.mark.parametrize(
    "name", ["last.pt", "out/pytorch_model.bin", "secrets/gcs.json", "token.json", ".git/HEAD", "data.lock"]
)
def test_checkpoints_credentials_and_files_of_tools_may_change(name):
    assert not stops(EDITED, name)


def test_rollback_is_stopped_only_by_data_or_by_an_edit_after_a_power_cut():
    assert not stops(SETTING, is_rollback=True)
    assert not stops(EDITED, modified_s=RUNNING_S, is_own=False, is_rollback=True)
    assert stops(EDITED, modified_s=ENDED_S + 20, state="running", is_rollback=True)
    assert stops(HELD_DATA, "tokens.bin", RUNNING_S, is_rollback=True)
    assert not stops(HELD_DATA, "tokens.bin", RUNNING_S, is_own=True)


def test_file_that_is_only_read_differently_is_no_change():
    assert stops(ADDED) and not stops(ADDED, first_s=time.time() + 60)
    assert not stops(REMOVED)
    assert stops(REMOVED, "gone.yaml", None) and not stops(REMOVED, "gone/with-its-folder.yaml", None)


def test_refusal_names_the_changes_that_are_not_accepted(monkeypatch):
    changes = [InputChange("new rate", SETTING, "LR"), InputChange("new tokens", HELD_DATA, "tokens.bin")]
    reason = why_refused(changes)
    assert "new rate; new tokens" in reason and "pass --resume-with-changes" in reason
    monkeypatch.setenv(DESPITE_VARIABLE, reason.rpartition("=")[2])
    assert why_refused(changes) is None
    for words, left in (("arguments", "tokens.bin"), ("data", "LR")):
        monkeypatch.setenv(DESPITE_VARIABLE, words)
        assert why_refused(changes).endswith(f"{DESPITE_VARIABLE}={left}")
