"""The controller's API: authentication, input validation and the listener's lifetime."""

from __future__ import annotations

import asyncio
import http.client
import json
from pathlib import Path

import pytest

from keepstep.controller.api.server import bind
from keepstep.core import actions as act
from keepstep.core import events as evt
from keepstep.errors import UsageError
from keepstep.wire.codec import encode
from tests.support.waiting import wait_until_async
from tests.unit.controller.scripted import (
    END,
    TOKEN,
    Job,
    ScriptedMachine,
    agent,
    run_scenario,
)


def test_api_requires_the_token_and_validates_requests(tmp_path: Path) -> None:
    machine = ScriptedMachine(
        {
            evt.WorkerIdle: (act.Persist(kind="incident", body={"number": 1, "reason": "why"}),),
            evt.StopRequested: END,
        }
    )

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        paths = (
            "/api/job",
            "/api/status",
            "/api/incidents",
            "/api/incidents/1",
            "/api/stop",
            "/",
            "/nonsense",
        )
        for path in paths:
            for token in (None, "guess", TOKEN + "x", TOKEN[:-1], "é"):
                status, body = await job.request("GET", path, token and token.encode().decode("latin-1"))
                assert status == 401 and TOKEN not in json.dumps(body)
        assert (await job.request("POST", "/api/stop", "guess"))[0] == 401
        async with agent(job) as socket:
            await socket.send(encode(evt.WorkerIdle(worker=1, readiness="warm")))
            await wait_until_async(lambda: job.controller.incidents.count() == 1)
        status, body = await job.request("GET", "/api/status")
        assert status == 200 and body["job"] == "j" and body["incident"]["reason"] == "why"
        assert await job.request("GET", "/api/job") == (200, {"job": "j"})
        assert (await job.request("GET", "/api/status?most=0"))[1]["job"] == "j"
        for wrong in ("", "-1", "x", "1" * 100):
            assert (await job.request("GET", f"/api/status?most={wrong}"))[0] == 400
        status, body = await job.request("GET", "/api/incidents")
        assert status == 200 and [item["number"] for item in body["incidents"]] == [1]
        assert (await job.request("GET", "/api/incidents/1"))[1]["reason"] == "why"
        assert await job.request("GET", "/api/incidents/2") == (404, {"error": "there is no incident 2"})
        assert (await job.request("GET", "/nonsense"))[0] == 404
        assert (await job.request("GET", "/api/stop"))[0] == 405
        for wrong in (b"{", b"[]", b'{"hard": 1}', b'{"soft": true}', b"[" * 50_000):
            assert (await job.request("POST", "/api/stop", body=wrong))[0] == 400
        for reason in (b"1", b'"a\\nb"', b'"%s"' % (b"a" * 5000)):
            assert (await job.request("POST", "/api/stop", body=b'{"reason": %s}' % reason))[0] == 400
        assert (await job.request("POST", "/api/stop", body=bytes(100_000)))[0] == 413
        assert (await job.request("POST", "/api/stop?cause=agent_failed"))[0] == 400
        assert not any(isinstance(event, evt.StopRequested) for event in machine.received)
        late = b'{"hard": true, "reason": "it is late"}'
        assert await job.request("POST", "/api/stop?cause=time_limit", body=late) == (
            202,
            {"stopping": True, "hard": True},
        )

    run_scenario(tmp_path, machine, scenario)
    assert machine.received[-1] == evt.StopRequested(
        signal="API", hard=True, reason="it is late", cause="time_limit"
    )


def test_port_in_use_is_a_one_line_error() -> None:
    taken = bind("127.0.0.1", 0)
    port = taken.getsockname()[1]
    with pytest.raises(UsageError, match=f"port {port} on 127.0.0.1 is in use") as caught:
        bind("127.0.0.1", port)
    assert "\n" not in str(caught.value)
    taken.close()


def test_listener_binds_to_loopback_and_closes_on_stop(tmp_path: Path) -> None:
    machine = ScriptedMachine({evt.StopRequested: END})
    urls: list[str] = []

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        urls.append(job.server.url)
        assert job.server._sock.getsockname()[0] == "127.0.0.1"
        job.controller.request_stop("SIGINT")

    run_scenario(tmp_path, machine, scenario)
    with pytest.raises(ConnectionRefusedError):
        http.client.HTTPConnection(urls[0].removeprefix("http://"), timeout=5).connect()


def test_unknown_node_is_404_and_disconnected_node_is_503(tmp_path: Path) -> None:
    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        async with agent(job):
            pass
        await wait_until_async(lambda: not job.controller.nodes)
        assert await job.request("GET", "/api/nodes/m/logs") == (404, {"error": "there is no node m"})
        assert (await job.request("GET", "/api/nodes/n/logs"))[0] == 503
        job.controller.request_stop("SIGINT")

    run_scenario(tmp_path, ScriptedMachine({evt.StopRequested: END}), scenario)
