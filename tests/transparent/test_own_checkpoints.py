"""A chain of jobs is never behind the checkpoints that its script saves, and otherwise resumes from a snapshot."""

from __future__ import annotations

import dataclasses
import re
import signal

import pytest

from keepstep.ledger.checkpoint_progress import read_progress, write_progress
from tests.support.waiting import wait_until
from tests.transparent.harness import Call, JobDescription, Stop, run_protected
from tests.transparent.harness.runs import shared_baseline

OWN = "the script continues from its own checkpoint"


class Chain:
    """Jobs with one command, in one working directory."""

    def __init__(self, folder, *arguments, script="own_checkpoints.py", every="12steps", **options):
        self.folder = folder
        self.runs = []
        self.job = JobDescription(
            script,
            arguments,
            spares=0,
            options=("--checkpoint-every", every),
            checkpoints=folder / "checkpoints",
            **options,
        )

    def run(self, *plan):
        after = self.runs[-1] if self.runs else None
        self.runs.append(run_protected(self.folder / f"job{len(self.runs)}", self.job, plan, after=after))
        assert not self.runs[-1].pending, self.runs[-1].describe()
        return self.runs[-1]

    def finish(self):
        """Run the last job, and compare its result with that of one job under torchrun."""
        last = self.run()
        assert last.exit_code == 0, last.describe()
        baseline = shared_baseline(self.folder / "baseline", dataclasses.replace(self.job, environment={}))
        assert last.files().get("result0") == baseline.files()["result0"], last.describe()
        saves = [int(step) for run in self.runs for step in re.findall(r"own save (\d+)", run.console)]
        assert "never" in self.job.arguments or saves == sorted(saves)
        return last


def power_cut(after_saved, at):
    return Call(after_saved, wait_for_snapshot, pace_s=1.0), Stop(at)


def wait_for_snapshot(run_dir):
    wait_until(lambda: list(run_dir.parents[1].glob("checkpoints/*/manifest.json")), 60)


@pytest.mark.parametrize(("code", "every"), [(0, "4steps"), (3, "9steps")])
def test_script_that_leaves_at_a_limit_advances_in_every_job(tmp_path, code, every):
    chain = Chain(tmp_path, "file", "adam", every=every, environment={"LIMIT": "9", "EXIT_CODE": str(code)})
    for last_step in (9, 18):
        run = chain.run()
        assert run.exit_code == code and f"own save {last_step}." in run.console, run.describe()
    assert OWN in chain.finish().console


@pytest.mark.parametrize("arguments", [("pointer", "sgd"), ("dcp", "adam")], ids=" ".join)
def test_killed_job_continues_from_the_newer_checkpoint_of_the_script(tmp_path, arguments):
    chain = Chain(tmp_path, *arguments)
    chain.run(*power_cut(12, at=22))
    last = chain.finish()
    assert OWN in last.console and "starting at 20." in last.console


def test_script_that_reads_its_checkpoint_without_resuming_gets_the_snapshot(tmp_path):
    chain = Chain(tmp_path, "never", "sgd")
    chain.run(*power_cut(12, at=22))
    last = chain.finish()
    assert "resumed at step 12" in last.console and "starting at" not in last.console
    assert "last.pt, but calls no load_state_dict()" in last.console


@pytest.mark.parametrize(("style", "code"), [("file", 0), ("dcp", 3), ("never", 3)])
def test_old_start_time_wastes_no_job_of_a_script_that_resumes(tmp_path, style, code):
    (clock := tmp_path / "clock").write_text("0")
    environment = {"CLOCK": str(clock), "EXIT_CODE": str(code), "KEEPSTEP_RESUME_DESPITE": str(clock)}
    chain = Chain(tmp_path, style, "adam", environment=environment)
    chain.run(Stop(7, number=signal.SIGTERM))
    clock.write_text("1000")
    if style == "never":
        last = chain.run()
        assert last.exit_code == code and last.console.count("own save") == 1, last.describe()
    else:
        last = chain.finish()
    assert "the script has left at step" in last.console, last.describe()


def test_script_whose_training_ends_at_the_snapshot_does_not_start_again(tmp_path):
    chain = Chain(tmp_path, "file", "adam", environment={"STEPS": "10"}, every="10steps")
    (chain.run().outputs / "out/last.pt").unlink()
    progress = read_progress(tmp_path / "checkpoints")
    write_progress(
        tmp_path / "checkpoints", dataclasses.replace(progress, state="ended", ended_by="stop"), "stopped"
    )
    last = chain.run()
    assert "the script has left at step 10" in last.console, last.describe()
    assert last.exit_code == 0 and "starting at" not in last.console, last.describe()


def test_checkpoint_of_the_same_step_leaves_the_snapshot_in_use(tmp_path):
    chain = Chain(tmp_path, "file", "adam", every="10steps")
    chain.run(*power_cut(10, at=14))
    assert "resumed at step 10" in chain.finish().console


def test_torn_checkpoint_leaves_the_snapshot_in_use(tmp_path):
    chain = Chain(tmp_path, "file", "adam")
    own = chain.run(*power_cut(12, at=18)).outputs / "out/last.pt"
    own.write_bytes(own.read_bytes()[:500])
    last = chain.finish()
    assert "is incomplete" in last.console and "resumed at step 12" in last.console


def test_flag_that_a_signal_sets_is_not_carried_into_the_next_job(tmp_path):
    chain = Chain(tmp_path, "never", "sgd", every="1h")
    for step, number in ((4, signal.SIGUSR1), (12, signal.SIGHUP)):
        run = chain.run(Stop(step, number=number))
        assert run.exit_code == 128 + number and "is saved" in run.console, run.describe()
    assert "resumed at step" in chain.finish().console


@pytest.mark.parametrize("script", ["hf_trainer.py", "lightning_trainer.py"])
@pytest.mark.parametrize("arguments", [("--resume",), ()], ids=["resumes", "only saves"])
def test_trainers_continue_from_their_own_checkpoint_only_if_asked_to(tmp_path, script, arguments):
    chain = Chain(tmp_path, *arguments, script=script, every="14steps")
    chain.run(*power_cut(14, at=22))
    last = chain.run()
    assert last.exit_code == 0, last.describe()
    assert (OWN if arguments else "resumed at step 14") in last.console, last.describe()
