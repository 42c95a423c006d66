"""Agent admission, report validation and the read-only token."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import ConnectionClosed

from keepstep.controller.agents import batching
from keepstep.controller.agents.batching import BATCHING_THRESHOLD
from keepstep.core import actions as act
from keepstep.core import events as evt
from keepstep.core.types import Generation
from keepstep.ledger.rundir import RunDirectory
from keepstep.wire.codec import encode
from keepstep.wire.messages import AgentHello
from keepstep.wire.transport.auth import read_token
from tests.support.proofs import send_hello
from tests.support.waiting import wait_until_async
from tests.unit.controller.scripted import END, HELLO, TOKEN, Job, ScriptedMachine, agent, run_scenario

BEGIN = (
    act.StartWorker(worker=4, node="n", slot=0, reason="first"),
    act.Announce(generation=Generation(number=0, ranks=(4, 5), fresh=True), reason="begin"),
)


def machine() -> ScriptedMachine:
    return ScriptedMachine({evt.StopRequested: END, evt.AgentJoined: BEGIN})


async def rejection(job: Job, hello: AgentHello, token: str = TOKEN) -> tuple[int, str]:
    """Return the close code and reason with which this hello is rejected."""
    async with connect(job.websocket_url, proxy=None) as sock:
        await send_hello(sock, hello, token)
        with pytest.raises(ConnectionClosed) as closed:
            await sock.recv(decode=False)
        assert closed.value.rcvd is not None
        return closed.value.rcvd.code, closed.value.rcvd.reason


async def drain(sock: ClientConnection) -> None:
    """Read until the connection closes."""
    while True:
        await sock.recv(decode=False)


def run_with_stop(tmp_path: Path, scenario: Any) -> Job:
    async def wrapper(job: Job, running: asyncio.Task[int]) -> None:
        await scenario(job)
        job.controller.request_stop("SIGTERM")

    job, _ = run_scenario(tmp_path, machine(), wrapper)
    return job


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    with socket.socket() as found:
        found.bind(("127.0.0.1", 0))
        found.listen()
        yield found


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ({"node": "../etc"}, "a node name must be"),
        ({"node": ""}, "a node name must be"),
        ({"node": "n" * 65}, "a node name must be"),
        ({"slots": 0}, "a node must have 1 to"),
        ({"slots": 1 << 40}, "a node must have 1 to"),
        ({"labels": {"rack": "r" * 1000}}, "a node may have at most"),
        ({"workers": (-1,)}, "worker numbers must not be negative"),
        ({"job": "an-earlier-job"}, "belongs to another job"),
        ({"peer": "no-port"}, "not HOST:PORT"),
        ({"token": read_token(TOKEN)}, "this token is read-only"),
    ],
)
def test_invalid_hello_is_rejected(tmp_path: Path, changed: dict[str, Any], expected: str) -> None:
    async def scenario(job: Job) -> None:
        fields = dict(changed)
        token = fields.pop("token", TOKEN)
        code, reason = await rejection(job, replace(HELLO, **fields), token)
        assert 4400 <= code < 4500 and expected in reason

    events = run_with_stop(tmp_path, scenario).machine.received
    assert not any(isinstance(event, evt.AgentJoined) for event in events)


def test_unreachable_agent_is_rejected_with_a_fix(tmp_path: Path) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        peer = f"127.0.0.1:{closed.getsockname()[1]}"  # bound but not listening

        async def scenario(job: Job) -> None:
            code, reason = await rejection(job, replace(HELLO, peer=peer))
            assert code == 4404 and peer in reason and "--advertise" in reason

        job = run_with_stop(tmp_path, scenario)
    (line,) = [text for text, _ in job.logs if "rejected" in text]
    assert peer in line and "it connects from 127.0.0.1" in line and "--advertise" in line


def test_separate_controller_need_not_reach_the_training_network(tmp_path: Path) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.2", 0))
        hello = replace(HELLO, peer=f"127.0.0.2:{closed.getsockname()[1]}", control_address="127.0.0.1")

        async def scenario(job: Job) -> None:
            async with agent(job, hello):
                pass

        job = run_with_stop(tmp_path, scenario)
    assert any("which is on another network" in text for text, _ in job.logs)


def test_reachable_agent_is_admitted(tmp_path: Path, listener: socket.socket) -> None:
    async def scenario(job: Job) -> None:
        async with agent(job, replace(HELLO, peer=f"127.0.0.1:{listener.getsockname()[1]}")):
            pass

    assert any(
        isinstance(event, evt.AgentJoined) for event in run_with_stop(tmp_path, scenario).machine.received
    )


def test_duplicate_node_name_is_rejected_while_in_use(tmp_path: Path) -> None:
    async def scenario(job: Job) -> None:
        async with agent(job):
            code, reason = await rejection(job, replace(HELLO, instance="another with the same PID"))
            assert code == 4410 and "choose a different name with --node" in reason
        async with agent(job, replace(HELLO, instance="another with the same PID")):
            pass  # the first one has left

    run_with_stop(tmp_path, scenario)


@pytest.mark.parametrize("threshold", [0, BATCHING_THRESHOLD])  # with and without batching
@pytest.mark.parametrize(
    ("report", "expected"),
    [
        (evt.WorkerExited(worker=7, status=0), "n reported on worker 7, which runs on m"),
        (evt.ProbeAnswered(node="m", by="m", outcome="silent"), "n reported on behalf of m"),
        (evt.NodeProgressed(node="m", generation=0, published=1, steps={}), "n reported on behalf of m"),
        (evt.NodeProgressed(node="n", generation=0, published=1, steps={7: 1}), "worker 7, which runs on m"),
        (evt.NodeResumed(node="n", generation=0, steps={4: 1, 5: -1}), "steps of worker 5 cannot be -1"),
        (evt.FailureReported(worker=4, generation=3, reason=""), "generation 3 was never announced"),
        (
            evt.FingerprintTaken(worker=4, rank=2, step=1, shard="", digest=""),
            "there is no rank 2 with world size 2",
        ),
        (evt.WorkerExited(worker=4, status=0, step=-3), "step cannot be -3"),
    ],
)
def test_invalid_report_is_logged_and_closes_the_connection(
    tmp_path: Path, report: evt.Event, expected: str, threshold: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batching, "BATCHING_THRESHOLD", threshold)

    async def scenario(job: Job) -> None:
        async with agent(job, replace(HELLO, node="m", workers=(7,))), agent(job) as sender:
            await wait_until_async(lambda: len(job.machine.received) == 2)
            await sender.send(encode(report))
            with pytest.raises(ConnectionClosed) as closed:
                await drain(sender)
            assert closed.value.rcvd is not None and closed.value.rcvd.code == 4400

    job = run_with_stop(tmp_path, scenario)
    assert sum(expected in text for text, level in job.logs if level == "error") == 1
    assert not any(type(event) is type(report) for event in job.machine.received)


def test_agent_cannot_claim_another_nodes_workers(tmp_path: Path) -> None:
    async def scenario(job: Job) -> None:
        async with agent(job, replace(HELLO, node="m", workers=(7,))):
            _, reason = await rejection(job, replace(HELLO, workers=(7,)))
            assert "worker 7 runs on m" in reason

    run_with_stop(tmp_path, scenario)


def test_read_only_token_cannot_stop_the_job(tmp_path: Path) -> None:
    reader = read_token(TOKEN)

    async def scenario(job: Job) -> None:
        for path in ("/api/status", "/api/incidents"):
            status, _ = await job.request("GET", path, token=reader)
            assert status == 200
        status, body = await job.request("POST", "/api/stop", token=reader)
        assert status == 403 and "is read-only" in body["error"]
        assert not any(isinstance(event, evt.StopRequested) for event in job.machine.received)

    run_with_stop(tmp_path, scenario)


def test_token_files_are_private_and_removed_with_the_address(tmp_path: Path) -> None:
    run = RunDirectory(tmp_path / "run")
    run.make()
    run.publish_address("http://127.0.0.1:1", "j", TOKEN, read_token(TOKEN))
    for file, text in ((run.token_file, TOKEN), (run.read_token_file, read_token(TOKEN))):
        assert file.read_text() == text and file.stat().st_mode & 0o777 == 0o600
    assert read_token(TOKEN) != read_token(TOKEN + "x") and TOKEN not in read_token(TOKEN)
    run.withdraw_address()
    assert not run.token_file.exists() and not run.read_token_file.exists()
