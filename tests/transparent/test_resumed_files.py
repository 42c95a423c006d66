"""After a resume, the script's files are those of an undisturbed run, and nothing that it wrote is deleted."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess

import pytest

from tests.transparent.harness import (
    JobDescription,
    Kill,
    Stop,
    assert_continues,
    run_baseline,
    run_protected,
)
from tests.transparent.test_own_checkpoints import power_cut

pytestmark = pytest.mark.timeout(600)


def job_in(folder, *arguments, script="writes_results.py", options=("--checkpoint-every", "13steps"), **more):
    more = {"spares": 0, **more}
    return JobDescription(script, arguments, options=options, checkpoints=folder / "checkpoints", **more)


def set_aside(job):
    """Return the contents of the files that resumes have kept, by their path in the job's directory."""
    found = {}
    for folder in sorted(job.checkpoints.glob("set-aside/*")):
        found |= {
            str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()
        }
    return found


@pytest.mark.parametrize("ending", ["--flag", "--exit"])
def test_stop_leaves_each_row_once_and_keeps_what_the_script_wrote_at_its_end(tmp_path, ending):
    job = job_in(tmp_path, ending, options=())
    first = run_protected(tmp_path / "first", job, [Stop(5, number=signal.SIGTERM)])
    stopped = first.files()
    second = run_protected(tmp_path / "second", job, after=first)
    assert_continues(run_baseline(tmp_path / "baseline", job), first, second)
    kept = set_aside(job)
    assert (
        kept["buffered.csv.tail"] == stopped["buffered.csv"] and kept["final/step"] == stopped["final/step"]
    )
    assert f"set aside in {job.checkpoints}/set-aside/" in second.console, second.describe()
    assert "is not as it was" not in second.console, second.describe()


def test_files_survive_a_recovery_and_two_power_cuts_after_one_checkpoint(tmp_path):
    job = job_in(tmp_path, "--rotate", spares=1)
    wait, cut = power_cut(13, at=22)
    first = run_protected(tmp_path / "first", job, [wait, Kill(16, at="written", ranks=(0,)), cut])
    assert "saves/step-20/rank-1" in first.files(), first.describe()
    second = run_protected(tmp_path / "second", job, [Stop(15)], after=first)
    saves = {name for name in second.files() if name.startswith("saves/")}
    assert saves == {"saves/step-12/rank-0", "saves/step-12/rank-1"}, second.describe()
    third = run_protected(tmp_path / "third", job, [Kill(15, at="written", ranks=(0,))], after=first)
    assert "resumed at step 13" in second.console and "resumed at step 13" in third.console
    assert_continues(run_baseline(tmp_path / "baseline", job), first, second, third)


def test_resume_on_an_empty_disk_brings_back_what_the_setup_wrote_and_the_job_kept(tmp_path):
    job = job_in(tmp_path, script="setup_output.py", spares=1)
    first = run_protected(tmp_path / "first", job, [Kill(6, ranks=(0,)), Stop(13, saved=True)])
    shutil.rmtree(first.outputs / "scratch")
    second = run_protected(tmp_path / "second", job, [Kill(22, ranks=(0,))], after=first)
    baseline = run_baseline(tmp_path / "baseline", job)
    assert_continues(baseline, first, second)
    assert sorted(os.listdir(second.outputs / "scratch")) == ["data", "finished", "latest", "model"]


def test_rollback_leaves_each_row_once(tmp_path):
    job = job_in(tmp_path, options=("--checkpoint-every", "13steps", "--redundancy", "off"))
    wait, _ = power_cut(13, at=0)
    outcome = run_protected(tmp_path / "job", job, [wait, Kill(21, at="written", ranks=(0, 1))])
    assert outcome.incidents[-1]["resolution"] == "rollback" and outcome.incidents[-1]["steps_lost"] > 4
    assert_continues(run_baseline(tmp_path / "baseline", job), outcome)


def test_script_reads_the_version_that_its_checkpoint_saw(tmp_path):
    job = job_in(tmp_path, script="reloads_weights.py", spares=1)
    first = run_protected(tmp_path / "first", job, power_cut(13, at=22))
    # After a copy, all files are younger than the job, like those that the sandbox hides.
    old = job.checkpoints.rename(tmp_path / "old")
    subprocess.run(["cp", "-r", old, job.checkpoints], check=True)
    second = run_protected(tmp_path / "second", job, after=first)
    assert "restored the files of step 13: good.pt" in second.console, second.describe()
    assert_continues(run_baseline(tmp_path / "baseline", job), first, second)


def test_resume_fails_once_the_script_reads_a_file_whose_version_is_gone(tmp_path):
    job = job_in(tmp_path, script="reloads_weights.py", spares=1)
    first = run_protected(tmp_path / "first", job, power_cut(13, at=22))
    shutil.rmtree(job.checkpoints / "undo-log/versions")
    second = run_protected(tmp_path / "second", job, after=first)
    assert second.exit_code == 71, second.describe()
    assert "good.pt, which the resume could not return" in second.console, second.describe()


def test_rows_that_another_program_has_appended_stay(tmp_path):
    job = job_in(tmp_path, options=())
    first = run_protected(tmp_path / "first", job, [Stop(5, number=signal.SIGTERM)])
    names = ("shared.csv", "written-1.csv")
    for name in names:
        with open(first.outputs / name, "a") as file:
            file.write("a note\n")
    second = run_protected(tmp_path / "second", job, after=first)
    assert second.exit_code == 0, second.describe()
    rows = second.files()["shared.csv"].splitlines()
    assert len(rows) == len(set(rows)) == 61 and b"a note" in rows
    assert b"a note" in second.files()["written-1.csv"]
    assert second.files()["written-0.csv"].count(b"\n") == 30


def test_lightning_writes_each_metric_and_checkpoint_once(tmp_path):
    job = job_in(tmp_path, script="lightning_results.py", preload=("lightning",), volatile=["*.ckpt"])
    first = run_protected(tmp_path / "first", job, power_cut(13, at=21))
    second = run_protected(tmp_path / "second", job, after=first)
    assert "resumed at step 13" in second.console, second.describe()
    assert_continues(run_baseline(tmp_path / "baseline", job), first, second)
