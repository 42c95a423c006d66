"""A URL is never taken for a local directory."""

import os
import shlex
from pathlib import Path

import pytest

from keepstep.cli.main import run
from keepstep.config.parsers import folder
from tests.support.checkpoints import save

URL = "s3://bucket/run"
JOB = "--no-python true"


@pytest.fixture
def error_of(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)

    def refused(line):
        before = os.listdir()
        assert run(shlex.split(line)) == 2
        assert os.listdir() == before
        return capsys.readouterr().err

    return refused


@pytest.mark.parametrize(
    "line",
    [
        f"run --checkpoint-dir {URL} {JOB}",
        f"run --log_dir {URL} bash -c true",
        f"run --exclusions-dir {URL} {JOB}",
        f"controller --take-over {URL}",
        f"submit slurm --dry-run --checkpoint-dir {URL} {JOB}",
        f"submit kubernetes --dry-run --image i --volume c:/c --checkpoint-dir {URL} {JOB}",
        f"submit kubernetes --dry-run --image i --env KEEPSTEP_CHECKPOINT_DIR={URL} {JOB}",
        f"checkpoint list {URL}",
        f"checkpoint export . {URL}",
        f"status {URL}",
        f"logs --run {URL}",
        f"prove --keep {URL} train.py",
    ],
)
def test_url_on_the_command_line_is_refused(error_of, line):
    assert "not a URL (s3://...): use a mounted file system" in error_of(line)


@pytest.mark.parametrize(
    "name", ["KEEPSTEP_CHECKPOINT_DIR", "KEEPSTEP_LOG_DIR", "KEEPSTEP_SANDBOX_DIR", "PET_LOG_DIR"]
)
def test_url_in_a_variable_is_refused(error_of, monkeypatch, name):
    monkeypatch.setenv(name, URL)
    assert f"{name} must be a path" in error_of(f"run {JOB}")


@pytest.mark.parametrize(("table", "key"), [("run", "checkpoint_dir"), ("sources.report", "directory")])
def test_url_in_the_settings_file_is_refused(error_of, table, key):
    Path("keepstep.toml").write_text(f'[{table}]\n{key} = "{URL}"')
    assert "must be a path" in error_of(f"run {JOB}")


@pytest.mark.parametrize(
    "text", ["s3:/bucket", " GS://b", "file:///data", "simplecache::s3://b", "sftp://u:hunter2@h/x"]
)
def test_every_form_of_url_is_refused_without_its_password(text):
    with pytest.raises(ValueError, match="not a URL") as raised:
        folder(text)
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("text", ["./s3:/bucket", "/data/s3://bucket", "run-12:30/saves"])
def test_path_with_a_colon_can_be_passed_on(text):
    assert folder(str(folder(text))).absolute() == Path(text).absolute()


def test_checkpoints_that_were_saved_under_a_url_are_named(error_of, tmp_path):
    saved = save(tmp_path / URL, 5)
    error = error_of(f"run --checkpoint-dir {URL} {JOB}")
    assert f"{saved.name}. To resume, pass {saved.parent}," in error
    assert run(["checkpoint", "verify", str(saved.parent)]) == 0
