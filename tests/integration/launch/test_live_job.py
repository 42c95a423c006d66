"""What can be seen and asked of a job that `keepstep run` started, during it and afterwards; and by whom.

The workers are small scripts that speak the wire without torch.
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
from typing import Any

import psutil
import pytest

from keepstep.cli.main import run
from keepstep.ledger.rundir import RunDirectory, write_private
from keepstep.wire import codec, framing
from keepstep.wire.messages import PROTOCOL_VERSION, Fenced, Hello
from tests.integration.launched import (
    DEADLINE_S,
    FAKE,
    LONG,
    ROOT,
    TWO_AND_A_SPARE,
    Launched,
    assert_nothing_is_left,
)

ERASE_LINE = b"\x1b[2K"

pytestmark = [pytest.mark.integration, pytest.mark.timeout(180)]


# ---- incidents ------------------------------------------------------------------------------------


def assert_seen_from_elsewhere(job: Launched, incident: Any, capsys: pytest.CaptureFixture[str]) -> None:
    """Any machine sees the same with the token that may only read; over a shared disk too, where no pid can be looked at."""
    capsys.readouterr()

    def told(*command: str) -> str:
        assert run(list(command)) == 0, capsys.readouterr().err
        return capsys.readouterr().out

    named = ("--join", job.address().url, "--token-file", str(job.run_dir / "token.read"))
    assert json.loads(told("incidents", *named, "show", "1", "--json")) == incident
    assert json.loads(told("status", *named, "--json"))["live"]
    assert "worker 2 on node0 plays rank 1" in told("logs", *named, "--rank", "1")
    assert json.loads(told("replicas", *named, "--json"))["live"]
    file = RunDirectory(job.run_dir).address_file
    before = file.read_text()
    write_private(file, json.dumps({**json.loads(before), "machine": "another", "pid": 2**22 + 7}))
    assert json.loads(told("status", str(job.run_dir), "--json"))["live"]
    write_private(file, before)


def assert_drawn_again_while_it_lives(job: Launched) -> None:
    """`status --watch` on a terminal: the same table in place, with a newer step."""
    leader, follower = os.openpty()
    watcher = subprocess.Popen(
        [sys.executable, "-m", "keepstep", "status", "--watch", str(job.run_dir)],
        cwd=ROOT,
        stdout=follower,
        env={**os.environ, "TERM": "xterm"},
    )
    os.close(follower)
    drawn = b""

    def goes_on() -> bool:
        nonlocal drawn
        drawn += os.read(leader, 4096)  # fails when the watcher has ended
        return len(set(re.findall(rb"running  step (\d+)  generation 0", drawn))) > 1

    try:
        job.until(goes_on)
        assert drawn.count(b"playing") >= 4 and ERASE_LINE in drawn, "what was drawn is drawn over"
    finally:
        watcher.kill()
        watcher.wait()
        os.close(leader)


def test_a_killed_rank_is_an_incident_that_can_be_read_while_the_job_runs_and_afterwards(
    launch: Callable[..., Launched], capsys: pytest.CaptureFixture[str]
) -> None:
    job = launch(*TWO_AND_A_SPARE, *LONG)
    job.until(job.training)
    assert_drawn_again_while_it_lives(job)
    job.worker(1).kill()
    job.until(lambda: "incident 1 is over" in job.said)
    job.until(lambda: "blame" in job.incidents("show", "1"))  # the nodes' evidence may come after the end
    live = job.incidents("show", "1")
    assert_seen_from_elsewhere(job, live, capsys)
    _, status = job.ask("/api/status")
    assert [one["worker"] for one in status["workers"] if one["rank"] == 1] == [2]
    job.process.send_signal(signal.SIGTERM)
    assert job.end() == 143
    assert job.incidents("show", "1") == live
    assert live["state"] == "closed" and live["rank"] == 1 and live["worker"] == 1
    assert "SIGKILL" in live["reason"] and live["replacements"] == {"1": 2}
    assert set(live["phases_s"]) == {"detect", "decide", "connect", "vote", "transfer", "resume"}
    assert live["steps_lost"] == 0 and live["phases_s"]["vote"] == 0.002
    assert_nothing_is_left(job)


def test_status_watches_a_job_until_it_ends(launch: Callable[..., Launched]) -> None:
    job = launch(*TWO_AND_A_SPARE, str(FAKE), "--steps", "150")
    job.until(job.training)
    command = [sys.executable, "-m", "keepstep", "status", "--run", str(job.run_dir), "--watch", "--json"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=DEADLINE_S, check=True)
    pictures = [json.loads(line) for line in done.stdout.splitlines()]
    assert pictures[0]["live"] and pictures[0]["state"] == "running"
    assert not pictures[-1]["live"] and pictures[-1]["state"] == "finished" and pictures[-1]["exit_code"] == 0
    assert job.end() == 0


def test_observing_says_what_it_would_do_and_does_nothing(launch: Callable[..., Launched]) -> None:
    job = launch(*TWO_AND_A_SPARE, "--mode", "observe", *LONG)
    job.until(job.training)
    job.worker(1).kill()
    assert job.end() != 0
    assert "observe:" in job.said and "would" in job.said
    assert_nothing_is_left(job)


# ---- strangers ------------------------------------------------------------------------------------


def test_a_stranger_without_the_token_gets_nothing_from_any_door(launch: Callable[..., Launched]) -> None:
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
    doors = [
        door.laddr.ip
        for process in (psutil.Process(job.process.pid), *job.members())
        for door in process.net_connections("inet")
        if door.status == psutil.CONN_LISTEN
    ]
    assert doors and set(doors) == {"127.0.0.1"}, "without --bind nobody listens beyond this machine"
    assert job.process.poll() is None and job.training()
