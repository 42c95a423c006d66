"""Plant a secret in a job, and search for it in everything that other users or services get to see."""

import contextlib
import os
import signal
import subprocess
import tempfile
from pathlib import Path

import psutil
import pytest

from keepstep.agent.workers import cleanup
from keepstep.ledger.rundir import RunDirectory
from keepstep.wire.transport.auth import read_token
from tests.integration.checkpointed_jobs import SCRIPTS, CheckpointedJob
from tests.support.dashboard import Viewer
from tests.support.job import KEEPSTEP
from tests.transparent.harness.drills import drill_results
from tests.unit.controller.test_webhook import Receiver

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]
SECRET = "correct-horse-battery"  # no pattern matches it


def open_to_others(folder: Path) -> set[Path]:
    """Return the files and directories in `folder` that another user could read if they got that far."""
    found = set()
    for path in folder.glob("*"):
        with contextlib.suppress(FileNotFoundError):
            if not path.is_symlink() and path.stat().st_mode & 0o077:
                found |= {path, *open_to_others(path)}
    return found


def assert_nothing_is_exposed(job: CheckpointedJob, temporary: Path, secrets: set[str]) -> None:
    users = {job.checkpoints, job.run_dir / "results", job.run_dir / "results" / "notes.txt"}
    assert open_to_others(job.run_dir) == users
    assert {path.stat().st_mode & 0o777 for path in users} == {0o755, 0o644}
    shared = [path for path in open_to_others(cleanup.SHARED_MEMORY) if job._name in str(path)]
    assert not shared
    # PyTorch has its own directories there.
    assert not [path for path in open_to_others(temporary) if path.is_file() or "keepstep" in path.name]
    seen = [console.read_text() for console in job.folder.glob("launch-*.txt")]
    for process in job.processes():
        with contextlib.suppress(psutil.Error):
            seen += process.cmdline()
    assert not [line for text in seen for line in text.splitlines() if any(word in line for word in secrets)]


def tokens_of(job: CheckpointedJob) -> set[str]:
    token = RunDirectory(job.run_dir).address().token
    return {token, read_token(token), Viewer.of(lambda: job.output).token}


def test_planted_secret_reaches_no_other_user(tmp_path, monkeypatch):
    with contextlib.ExitStack() as stack:
        stack.callback(os.umask, os.umask(0o022))
        temporary = Path(stack.enter_context(tempfile.TemporaryDirectory()))  # short enough for sockets
        monkeypatch.setenv("TMPDIR", str(temporary))
        monkeypatch.setenv("SERVICE_PASSWORD", SECRET)
        webhook = stack.enter_context(contextlib.closing(Receiver()))
        job = stack.enter_context(CheckpointedJob(tmp_path, "transparent", "ddp"))
        job.script = (str(SCRIPTS / "careless.py"),)

        job.start("--spares", "1", "--webhook", webhook.url)
        job.train()
        secrets = {SECRET, *tokens_of(job)}
        job.until(lambda: drill_results(job.run_dir), "a drill")
        job.rank(1).kill()
        job.until(lambda: job.ledger("incident_closed"), "the recovery")
        job.train()
        assert_nothing_is_exposed(job, temporary, secrets)
        job.process.send_signal(signal.SIGTERM)
        assert job.exit_codes() == [143], job.output
        assert_nothing_is_exposed(job, temporary, secrets)

        job.start("--max-restarts", "0", "--webhook", webhook.url)
        job.train()
        secrets |= tokens_of(job)
        assert job.notes("resumed")
        (tmp_path / "fail").touch()
        assert job.exit_codes() != [0]
        subprocess.run([*KEEPSTEP, "report", str(job.run_dir), "--html"], check=True, timeout=120)
        assert_nothing_is_exposed(job, temporary, secrets)

    texts = {
        name: (job.run_dir / name).read_bytes() for name in ("ledger.sqlite", "controller.log", "report.html")
    }
    texts["webhook"] = b"".join(body for _, _, body in webhook.seen)
    assert [name for name, text in texts.items() if b"has rejected ***" in text] == list(texts)
    holders = {
        path.name
        for path in job.run_dir.rglob("*")
        if path.is_file() and SECRET.encode() in path.read_bytes()
    }
    assert SECRET.encode() not in texts["webhook"]
    assert {Path(name).suffix for name in holders} == {".stdout", ".stderr", ".state"}, holders
