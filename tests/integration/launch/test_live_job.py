"""Inspecting and controlling a job during and after `keepstep run`, and the access checks for it.

The workers are fakes that speak the wire protocol without torch.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil
import pytest

from keepstep.cli.main import run
from keepstep.ledger.rundir import RunDirectory
from keepstep.system import private_files
from keepstep.wire import codec
from keepstep.wire.messages import PROTOCOL_VERSION, Fenced, Hello
from keepstep.wire.transport import framing
from tests.integration.launched import (
    DEADLINE_S,
    LONG,
    ROOT,
    TWO_AND_A_SPARE,
    FakeWorkerJob,
    assert_cleaned_up,
)

ERASE_LINE = b"\x1b[2K"

pytestmark = [pytest.mark.integration, pytest.mark.timeout(180)]


# ---- incidents ------------------------------------------------------------------------------------


def assert_readable_remotely(job: FakeWorkerJob, incident: Any, capsys: pytest.CaptureFixture[str]) -> None:
    """Assert the same results with the read-only token, and over a shared disk with a foreign pid."""
    capsys.readouterr()

    def cli(*command: str) -> str:
        assert run(list(command)) == 0, capsys.readouterr().err
        return capsys.readouterr().out

    named = ("--join", job.address().url, "--token-file", str(job.run_dir / "token.read"))
    assert json.loads(cli("incidents", *named, "show", "1", "--json")) == incident
    assert json.loads(cli("status", *named, "--json"))["live"]
    assert "worker 2 on node0 runs rank 1" in cli("logs", *named, "--rank", "1")
    assert json.loads(cli("replicas", *named, "--json"))["live"]
    file = RunDirectory(job.run_dir).address_file
    before = file.read_text()
    private_files.replace(file, json.dumps({**json.loads(before), "machine": "another", "pid": 2**22 + 7}))
    assert json.loads(cli("status", str(job.run_dir), "--json"))["live"]
    private_files.replace(file, before)


def assert_watch_redraws(job: FakeWorkerJob) -> None:
    """Assert that `status --watch` on a terminal redraws its table in place with a newer step."""
    leader, follower = os.openpty()
    watcher = subprocess.Popen(
        [sys.executable, "-m", "keepstep", "status", "--watch", str(job.run_dir)],
        cwd=ROOT,
        stdout=follower,
        env={**os.environ, "TERM": "xterm"},
    )
    os.close(follower)
    drawn = b""

    def step_advanced() -> bool:
        nonlocal drawn
        drawn += os.read(leader, 4096)  # raises if the watcher has exited
        steps = set(re.findall(rb"running  step (\d+)", drawn))
        return len(steps) > 1 and drawn.count(b"training") >= 4  # a read can end between title and rows

    try:
        job.until(step_advanced)
        assert ERASE_LINE in drawn, "the table must be redrawn in place"
    finally:
        watcher.kill()
        watcher.wait()
        os.close(leader)


def test_incident_is_readable_during_and_after_the_job(
    launch: Callable[..., FakeWorkerJob], capsys: pytest.CaptureFixture[str]
) -> None:
    job = launch(*TWO_AND_A_SPARE, *LONG)
    job.until(job.training)
    assert_watch_redraws(job)
    job.worker(1).kill()
    job.until(lambda: "incident 1 resolved" in job.output)
    job.until(
        lambda: "blame" in job.incidents("show", "1")
    )  # diagnostics may arrive after the incident closes
    live = job.incidents("show", "1")
    assert_readable_remotely(job, live, capsys)
    _, status = job.ask("/api/status")
    assert [one["worker"] for one in status["workers"] if one["rank"] == 1] == [2]
    job.process.send_signal(signal.SIGTERM)
    assert job.end() == 143
    assert job.incidents("show", "1") == live
    assert live["state"] == "closed" and live["rank"] == 1 and live["worker"] == 1
    assert "SIGKILL" in live["reason"] and live["replacements"] == {"1": 2}
    assert set(live["phases_s"]) == {"detect", "decide", "connect", "vote", "transfer", "resume"}
    assert live["steps_lost"] == 0 and live["phases_s"]["vote"] == 0.002
    assert_cleaned_up(job)


def test_status_watch_follows_a_job_until_it_ends(
    launch: Callable[..., FakeWorkerJob], tmp_path: Path
) -> None:
    job = launch(*TWO_AND_A_SPARE, *LONG, "--until-file", str(tmp_path / "finish"))
    job.until(job.training)
    command = [sys.executable, "-m", "keepstep", "status", "--run", str(job.run_dir), "--watch", "--json"]
    output = tmp_path / "watched"
    with output.open("w") as file, subprocess.Popen(command, cwd=ROOT, stdout=file) as watch:
        try:
            job.until(lambda: "\n" in output.read_text())
            (tmp_path / "finish").touch()
            assert watch.wait(DEADLINE_S) == 0
        finally:
            watch.kill()
    snapshots = [json.loads(line) for line in output.read_text().splitlines()]
    assert snapshots[0]["live"] and snapshots[0]["state"] == "running"
    assert (
        not snapshots[-1]["live"] and snapshots[-1]["state"] == "finished" and snapshots[-1]["exit_code"] == 0
    )
    assert job.end() == 0


def test_observe_mode_logs_actions_without_taking_them(launch: Callable[..., FakeWorkerJob]) -> None:
    job = launch(*TWO_AND_A_SPARE, "--mode", "observe", *LONG)
    job.until(job.training)
    job.worker(1).kill()
    assert job.end() != 0
    assert "observe:" in job.output and "would" in job.output
    assert_cleaned_up(job)


# ---- unauthenticated clients ----------------------------------------------------------------------


def test_every_endpoint_rejects_a_wrong_token(launch: Callable[..., FakeWorkerJob]) -> None:
    job = launch("--nproc-per-node", "2", *LONG)
    job.until(job.training)
    for path in ("/api/status", "/api/incidents", "/api/incidents/1"):
        assert job.ask(path, token="guess")[0] == 401
    assert job.ask("/api/stop", "POST", token="guess")[0] == 401
    environment = job.worker(0).environ()
    with socket.socket(socket.AF_UNIX) as sock:
        sock.settimeout(10)
        sock.connect(environment["KEEPSTEP_SOCKET"])
        hello = Hello(version=PROTOCOL_VERSION, token="guess", worker=0, pid=os.getpid(), role="control")
        framing.send_frame(sock, codec.encode(hello))
        answers: list[object] = []
        with contextlib.suppress(ConnectionError):
            while (data := framing.recv_frame(sock)) is not None:
                answers.append(codec.decode(data))
    assert all(isinstance(one, Fenced) for one in answers)
    addresses = [
        connection.laddr.ip
        for process in (psutil.Process(job.process.pid), *job.members())
        for connection in process.net_connections("inet")
        if connection.status == psutil.CONN_LISTEN
    ]
    assert addresses and set(addresses) == {"127.0.0.1"}, "without --bind, only loopback may be used"
    assert job.process.poll() is None and job.training()
