"""The options that the subcommands of `keepstep submit` share."""

from __future__ import annotations

from pathlib import Path

import click
import pytest

from keepstep.cli.declaration import command
from keepstep.cli.submit.options import Script, ScriptArgs, SubmitCommand, resolve_submission
from keepstep.errors import UsageError
from keepstep.platforms.api import Submission


@pytest.fixture(autouse=True)
def _project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()


def submission(line: str, *, shares_files: bool = True) -> Submission:
    @command(cls=SubmitCommand)
    def scheduler(ctx: click.Context, script: Script = None, args: ScriptArgs = None) -> Submission:
        return resolve_submission(ctx, script, args, shares_files=shares_files)

    found = scheduler.main(line.split(), standalone_mode=False)
    assert isinstance(found, Submission)
    return found


def test_flags_are_split_by_command() -> None:
    job = submission(
        "--nodes 4 --spare-nodes 1 --gpus-per-node 8 --net-monitor --labels a=b train.py --nodes 9"
    )
    assert job.flags_for("controller") == ["--nproc-per-node=8", "--nnodes=4", "--spares=8", "--net-monitor"]
    assert job.flags_for("agent") == ["--labels=a=b"]
    assert (job.nodes, job.args, job.named) == (4, ("--nodes", "9"), False)


def test_settings_file_counts_only_if_the_job_sees_it() -> None:
    Path("keepstep.toml").write_text("[run]\nnnodes = 3\nnproc_per_node = 2\n")
    assert (submission("train.py").nodes, submission("train.py").ranks_per_node) == (3, 2)
    assert submission("--nnodes 2 train.py").nodes == 2
    assert submission("--policy in-image.toml in-image.py", shares_files=False).nodes == 1


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--nodes 2", "no script given"),
        ("missing.py", "there is no script"),
        ("--nodes 0 train.py", "--nodes must"),
        ("--nodes 2 --nnodes 3 train.py", "the same option"),
        ("--name a/b train.py", "--name must"),
        ("--node-rank 1 train.py", "cannot be used with keepstep submit"),
        ("--hang-timeout soon train.py", "--hang-timeout"),
        ("--checkpoint-keep 2 train.py", "--checkpoint-dir is missing"),
    ],
)
def test_mistake_is_reported_before_submitting(line: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        submission(line)
