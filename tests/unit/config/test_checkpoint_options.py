"""The checkpoint settings, and the reuse of a run directory."""

import errno

import pytest

from keepstep.checkpoint import layout
from keepstep.config.options import resolve_run_options
from keepstep.controller import resume
from keepstep.core.checkpoints.types import TrainingProgress
from keepstep.errors import UsageError
from keepstep.launcher.archive import archive_previous_run
from keepstep.launcher.head import _spec
from keepstep.ledger.checkpoint_progress import FILE_NAME, read_progress, write_progress
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import Ledger


def options(folder, **given):
    return resolve_run_options(
        given,
        script="x",
        args=(),
        launch="module",
        both=False,
        environ={},
        directory=folder,
        controller_only=True,
    )


@pytest.mark.parametrize(
    ("text", "seconds", "steps"),
    [("30min", 1800, 0), ("0.5s", 0.5, 0), ("500 steps", 0, 500), ("auto", 0, 0)],
)
def test_settings_reach_the_job_and_a_replacement_controller(tmp_path, text, seconds, steps):
    first = options(tmp_path, checkpoint_dir="saves", checkpoint_every=text)
    for found in (first, options(tmp_path / "elsewhere", **first.failover_settings)):
        spec = _spec(found).checkpoints
        assert (spec.directory, spec.every_s, spec.every_steps) == (str(tmp_path / "saves"), seconds, steps)


@pytest.mark.parametrize(
    ("given", "message"),
    [
        *(
            ({"checkpoint_dir": "d", "checkpoint_every": bad}, "such as 30min")
            for bad in ("500", "0s", "0steps", "")
        ),
        ({"checkpoint_dir": "d", "checkpoint_keep": "0"}, "--checkpoint-keep"),
        ({"checkpoint_dir": "d", "mode": "observe"}, "observe"),
        ({"checkpoint_every": "1h"}, "--checkpoint-dir is missing"),
    ],
)
def test_invalid_settings_are_rejected(tmp_path, given, message):
    with pytest.raises(UsageError, match=message):
        options(tmp_path, **given)


def test_only_an_ended_run_is_moved_and_only_its_own_files(tmp_path):
    run_dir = RunDirectory(tmp_path / "run")
    run_dir.make()
    for name in ("logs/saves", "outputs"):
        (run_dir.path / name).mkdir()
    first, again, other = (
        options(tmp_path, checkpoint_dir=path) for path in ("run/logs/saves",) * 2 + ("other",)
    )
    resume.save_job_file(run_dir, _spec(first), "127.0.0.1", 1)
    with Ledger(run_dir.ledger) as ledger:
        ledger.append("job", {})
    assert archive_previous_run(run_dir, again) is None
    with pytest.raises(UsageError, match="was started with --checkpoint-dir"):
        resume.open_run(run_dir, _spec(other), token="t")
    resumed = resume.open_run(run_dir, _spec(again), token="t")
    with resumed.ledger as ledger:
        assert resumed.spec.checkpoints.run == first.checkpoints.run  # its workers may still be running
        ledger.append("end", {})
    assert archive_previous_run(run_dir, options(tmp_path)) is None
    assert "previous-1" in archive_previous_run(run_dir, again)
    assert (run_dir.path / "previous-1/ledger.sqlite").exists() and not run_dir.ledger.exists()
    assert (run_dir.path / "logs/saves").exists() and (run_dir.path / "outputs").exists()


@pytest.mark.parametrize(
    "text",
    ["", "[]", '{"runs": 3}', '{"job": "", "step": -1, "state": "ended", "trained_s": 0, "losses": 0}'],
)
def test_damaged_progress_is_ignored_and_replaced(tmp_path, text):
    (tmp_path / FILE_NAME).write_text(text)
    assert read_progress(tmp_path) is None
    write_progress(tmp_path, TrainingProgress(step=3), "abc")
    assert read_progress(tmp_path) == TrainingProgress(step=3)


def test_progress_is_recorded_on_a_full_disk(tmp_path, monkeypatch):
    def fail(path, data):
        raise OSError(errno.ENOSPC, "No space left on device")

    write_progress(tmp_path, TrainingProgress(step=20, trained_s=1 / 3), "abc")
    monkeypatch.setattr(layout, "write_atomically", fail)
    write_progress(tmp_path, TrainingProgress(step=25, state="ended"), "abc")
    assert read_progress(tmp_path) == TrainingProgress(step=25, state="ended")
