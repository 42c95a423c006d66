"""The modes of Keepstep's files, in a private place and in a team's."""

import os
from pathlib import Path

import pytest

from keepstep.checkpoint import layout, signing
from keepstep.config.auth import read_token_file
from keepstep.errors import UsageError
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import Ledger
from keepstep.system import private_files

TOKEN, READ_TOKEN = "the-full-token-of-a-test", "the-read-token-of-a-test"


@pytest.fixture(autouse=True)
def usual_umask():
    before = os.umask(0o022)
    yield
    os.umask(before)


def modes_of_a_job(parent: Path, mode: int) -> dict[str, int]:
    """Create `parent` with `mode`, then a run and a checkpoint in it, and return the modes by name."""
    parent.mkdir()
    parent.chmod(mode)
    run = RunDirectory(parent / "job")
    run.make()
    run.publish_address("http://127.0.0.1:9", "job", TOKEN, READ_TOKEN)
    with Ledger(run.ledger) as ledger:
        ledger.append("job", {})
    layout.create(step := parent / "out" / "checkpoints" / "step-1")
    signing.create_key(step.parent)
    layout.write_atomically(step / layout.MANIFEST, b"{}")
    layout.create_private(step / "rank-0.state", b"variables")
    return {path.name: path.stat().st_mode & 0o777 for path in parent.rglob("*")}


@pytest.mark.parametrize("mode", [0o755, 0o770, 0o2775, 0o2700])
def test_only_the_directories_that_the_user_has_named_get_the_umask(tmp_path, mode):
    modes = modes_of_a_job(tmp_path / "keepstep-runs", mode)
    assert {name: mode for name, mode in modes.items() if mode & 0o077} == {
        "out": 0o755,
        "checkpoints": 0o755,
    }


@pytest.mark.parametrize("mode", [0o2750, 0o2770])
def test_team_reads_all_but_the_keys_and_the_variables(tmp_path, mode):
    modes = modes_of_a_job(tmp_path / "keepstep-runs", mode)
    assert {name for name, mode in modes.items() if not mode & 0o040} == {
        "token",
        "signing-key",
        "rank-0.state",
    }
    assert not any(mode & 0o027 for mode in modes.values())


def test_umask_still_closes_a_team_directory(tmp_path):
    os.umask(0o077)
    assert not any(mode & 0o077 for mode in modes_of_a_job(tmp_path / "keepstep-runs", 0o2750).values())


def test_team_member_gets_the_read_only_token(tmp_path, monkeypatch):
    modes_of_a_job(tmp_path / "team", 0o2750)
    run = RunDirectory(tmp_path / "team" / "job")
    read_text = Path.read_text

    def as_member(path):
        if not path.stat().st_mode & 0o040:
            raise PermissionError
        return read_text(path)

    monkeypatch.setattr(Path, "read_text", as_member)
    assert run.address().token == READ_TOKEN


def test_only_the_read_only_token_file_may_be_a_teams(tmp_path):
    modes_of_a_job(tmp_path / "team", 0o2750)
    run = RunDirectory(tmp_path / "team" / "job")
    assert read_token_file(run.read_token_file) == READ_TOKEN
    run.token_file.chmod(0o640)
    with pytest.raises(UsageError, match="can be read by others"):
        read_token_file(run.token_file)


def test_directory_below_a_file_names_the_cause(tmp_path):
    private_files.touch(tmp_path / "file")
    with pytest.raises(NotADirectoryError):
        private_files.make_directory(tmp_path / "file" / "a" / "b")
