"""What all routes share: bad input is the client's error, and no route takes what a recovery needs."""

from __future__ import annotations

import asyncio
import json
from urllib.parse import quote

import pytest

from keepstep.controller.api import diagnostics
from keepstep.controller.api.app import build_app
from keepstep.controller.api.stream import ClientStream
from keepstep.core import events as evt
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.wire.codec import encode
from keepstep.wire.messages import Answer, Ask
from tests.support.waiting import wait_until_async
from tests.unit.controller.scripted import END, ScriptedMachine, agent, receive, run_scenario

SIGNAL = {"node": "n", "source": "test", "kind": "xid", "severity": "warn"}
OPTIONAL_SIGNAL_FIELDS = {"device": "d", "detail": "d", "whose": "", "slot": 0, "code": 1, "counter": False}
# A valid body for each route that takes one, and a valid `about` for each query.
BODIES = {
    "/api/moves": {"rank": 0, "to": "n", "reason": "r", "by": "b"},
    "/api/drains": {"node": "n", "reason": "r", "by": "b"},
    "/api/undrains": {"node": "n"},
    "/api/rehearsals": {"by": "b"},
    "/api/node-requests": {"node_requests": []},
    "/api/fill": {"command": ["true"], "directory": "/", "priority": 0, "by": "b"},
    "/api/fill/remove": {"fill": 1},
    "/api/signals": {**SIGNAL, **OPTIONAL_SIGNAL_FIELDS, "value": 1, "limit": 1, "age_s": 0},
}
QUERIES = {
    "/api/nodes/n/logs": {"rank": 0, "node": "n", "since_ns": 0, "whole": True, "cursors": {}},
    "/api/nodes/n/reports": {"ranks": [0], "cursors": {}},
}
ODD_VALUES = (
    *(
        "1e999",
        "-1e999",
        "NaN",
        "-1",
        "1.5",
        "9" * 400,
        "9" * 5000,
        "null",
        "true",
        '""',
        '"\\ud800"',
        '"\\u0000"',
    ),
    *(
        "[]",
        "{}",
        "[1e999]",
        '["\\ud800"]',
        f"[{'9' * 400}]",
        '{"a": 1e999}',
        '{"a": -1}',
        "[" * 200 + "]" * 200,
    ),
)


def odd_objects(valid):
    """Yield JSON texts in which the whole object, or one field, is odd or missing."""
    yield from ("", "{", *ODD_VALUES)
    for name in (*valid, "unknown"):
        yield json.dumps({key: value for key, value in valid.items() if key != name})
        yield from (json.dumps({**valid, name: "?"}).replace('"?"', value) for value in ODD_VALUES)


def run(folder, scenario, machine=None):
    async def then_stop(job, running):
        await scenario(job)
        assert not running.done(), job.logs
        running.cancel()

    with pytest.raises(asyncio.CancelledError):
        run_scenario(folder, machine or ScriptedMachine({evt.StopRequested: END}), then_stop)


@pytest.mark.slow
@pytest.mark.parametrize("path", BODIES)
def test_odd_body_is_accepted_or_is_the_clients_error(tmp_path, caplog, path):
    async def scenario(job):
        posts = {
            route.path
            for route in build_app(job.controller).routes
            if "POST" in getattr(route, "methods", ())
        }
        assert posts == {*BODIES, "/api/stop", "/api/network"}
        async with agent(job):
            await wait_until_async(lambda: job.controller.status()["nodes"])
            for body in odd_objects(BODIES[path]):
                status, answer = await job.request("POST", path, body=body.encode())
                assert status in (202, 400, 404, 409), (body, answer)
            for document in ("status", "health", "incidents", "replicas"):
                assert (await job.request("GET", f"/api/{document}"))[0] == 200

    run(tmp_path, scenario, JobMachine(JobConfig(world_size=4, job="j")))
    assert not caplog.messages


@pytest.mark.slow
@pytest.mark.parametrize("path", QUERIES)
def test_odd_query_never_reaches_an_agent(tmp_path, caplog, path):
    async def answer_all(socket):
        while True:
            if isinstance(ask := await receive(socket), Ask):
                numbers = [*ask.about.get("ranks", ()), *ask.about["cursors"].values()]
                is_valid = all(type(number) is int and 0 <= number < 1 << 44 for number in numbers)
                is_valid &= "ranks" in ask.about or type(ask.about.get("since_ns")) is int
                await socket.send(encode(Answer(request=ask.request, ok=is_valid, data=b"[]")))

    async def scenario(job):
        async with agent(job) as socket:
            answering = asyncio.create_task(answer_all(socket))
            assert await job.request("GET", f"{path}?about={quote(json.dumps(QUERIES[path]))}") == (200, [])
            for query in ("", *(f"?about={quote(text)}" for text in odd_objects(QUERIES[path]))):
                status, answer = await job.request("GET", path + query)
                assert status in (200, 400), (query, answer)
            answering.cancel()

    run(tmp_path, scenario)
    assert not caplog.messages


def test_nodes_are_asked_one_query_at_a_time_and_only_a_few_at_once(tmp_path, monkeypatch):
    monkeypatch.setattr(diagnostics, "MAX_FETCHES", 2)

    async def scenario(job):
        asked = []
        proceed = asyncio.Event()

        async def ask(node, *_):
            asked.append(node)
            await proceed.wait()
            return Answer(request=1, ok=True, data=b"[]")

        monkeypatch.setattr(job.controller, "ask", ask)
        monkeypatch.setattr(job.controller, "require_node", lambda node: None)
        requests = []
        for node in "aabc":
            requests.append(asyncio.create_task(job.request("GET", f"/api/nodes/{node}/logs")))
            await wait_until_async(lambda: len(job.server._connections.admitted) == len(requests))
        await wait_until_async(lambda: len(asked) >= 2)
        assert asked == ["a", "b"]
        proceed.set()
        assert await asyncio.gather(*requests) == [(200, [])] * 4

    run(tmp_path, scenario)


@pytest.mark.parametrize(
    ("path", "body", "most"),
    [("/api/drains", {"node": "n"}, 0), ("/api/signals", SIGNAL, 2)],
    ids=["drain", "signal"],
)
def test_changes_do_not_pile_up_before_a_failure_report(tmp_path, monkeypatch, path, body, most):
    async def scenario(job):
        async def slow_write(entries):
            await disk_is_free.wait()

        disk_is_free = asyncio.Event()
        job.machine.rejection_reason = lambda event: None
        async with agent(job):
            await wait_until_async(lambda: job.machine.received)
            with monkeypatch.context() as patch:
                patch.setattr(job.controller._writer, "write", slow_write)
                data = json.dumps(body).encode()
                requests = [asyncio.create_task(job.request("POST", path, body=data)) for _ in range(5)]
                admitted = job.server._connections.admitted
                await wait_until_async(lambda: len(admitted) + sum(task.done() for task in requests) == 5)
                await asyncio.sleep(0.1)
                queued = [
                    event for event in job.controller._events._queue if not isinstance(event, evt.Ticked)
                ]
                disk_is_free.set()
            assert len(queued) <= most
            assert [status for status, _ in await asyncio.gather(*requests)] == [202] * 5

    run(tmp_path, scenario)


def test_health_report_takes_a_turn_for_each_node(tmp_path, monkeypatch):
    async def scenario(job):
        for number in range(20):
            job.controller.health.record(f"n{number}", [evt.SignalSeen(**{**SIGNAL, "node": f"n{number}"})])
        steps = []
        take_turn, readings = ClientStream.take_turn, job.controller.health.readings
        expected = job.controller.health.report()
        monkeypatch.setattr(ClientStream, "take_turn", lambda self: steps.append("T") or take_turn(self))
        monkeypatch.setattr(
            job.controller.health, "readings", lambda node: steps.append("r") or readings(node)
        )
        status, report = await job.request("GET", "/api/health")
        assert status == 200 and report == {**expected, "job": "j", "now_s": report["now_s"]}
        assert "Tr" * 20 in "".join(steps)

    run(tmp_path, scenario)
