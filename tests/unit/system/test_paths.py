"""A file that cannot be examined is not taken for a missing one, on any Python."""

import errno
import os
import re
from pathlib import Path
from unittest.mock import Mock

import pytest

from keepstep.errors import UsageError
from keepstep.launcher.archive import move_run_files
from keepstep.launcher.wrapping.checkpoint_dirs import JobCommand, choose_number
from keepstep.ledger.checkpoints import other_runs
from keepstep.ledger.rundir import RunDirectory
from keepstep.system.paths import exists, is_dir, is_file, matching
from keepstep.transparent.integrations.wandb.transaction_log import earlier_parts
from tests.support.lanes import ROOT


def test_files_directories_and_missing_paths_are_told_apart(tmp_path):
    (tmp_path / "file").touch()
    (tmp_path / "loop").symlink_to("loop")
    (tmp_path / "link").symlink_to("file")

    def answers(name):
        return [test(tmp_path / name) for test in (exists, is_file, is_dir)]

    assert answers("file") == answers("link") == [True, True, False]
    assert answers(".") == [True, False, True]
    for name in ("missing", "file/below", "loop", "null\0byte"):
        assert answers(name) == [False, False, False]


@pytest.mark.parametrize("test", [exists, is_file, is_dir])
@pytest.mark.parametrize("number", [errno.EIO, errno.ESTALE, errno.EACCES])
def test_storage_error_is_raised(tmp_path, monkeypatch, test, number):
    def fail(*args, **kwargs):
        raise OSError(number, os.strerror(number))

    with monkeypatch.context() as patch:
        patch.setattr(Path, "stat", fail)
        with pytest.raises(OSError, match=os.strerror(number)):
            test(tmp_path)


def test_matching_entries_include_hidden_ones(tmp_path):
    for name in ("b.lock", ".a.lock", "c.json"):
        (tmp_path / name).touch()
    assert matching(tmp_path, "*.lock") == [tmp_path / ".a.lock", tmp_path / "b.lock"]
    assert matching(tmp_path / "missing", "*") == matching(tmp_path / "c.json", "*") == []


def choose_checkpoint_directory(folder):
    job = JobCommand.of(["train.py"], ".", {})
    choose_number(folder / "ck", job, position=2, with_changes=False, claim=lambda number: True, warn=print)


@pytest.mark.parametrize(
    ("look", "error_type"),
    [
        pytest.param(lambda folder: other_runs(folder, "own"), OSError, id="locks"),
        pytest.param(lambda folder: RunDirectory(folder).latest(), OSError, id="ledger"),
        pytest.param(choose_checkpoint_directory, UsageError, id="checkpoints-of-a-sweep"),
        pytest.param(
            lambda folder: move_run_files(folder, Mock(checkpoints=None)), OSError, id="previous-run"
        ),
        pytest.param(lambda folder: earlier_parts(f"{folder}/run.wandb"), OSError, id="wandb-logs"),
    ],
)
def test_directory_that_cannot_be_listed_is_not_taken_for_empty(tmp_path, monkeypatch, look, error_type):
    def fail(*args):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with monkeypatch.context() as patch:
        patch.setattr(os, "listdir", fail)
        patch.setattr(os, "scandir", fail)
        with pytest.raises(error_type, match=os.strerror(errno.EIO)):
            look(tmp_path)


def test_source_does_not_use_the_methods_that_hide_errors():
    """An `entry` of `os.scandir` still raises. The ledger's verifier cannot import Keepstep."""
    method = re.compile(r"(?<!\bentry)\.(exists|is_file|is_dir)\(\)")
    sources = [path for path in (ROOT / "keepstep").rglob("*.py") if path.name != "verify_ledger.py"]
    assert [path for path in sources if method.search(path.read_text(encoding="utf-8"))] == []
