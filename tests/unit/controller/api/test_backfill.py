"""Validation and persistence of backfill requests."""

from __future__ import annotations

import asyncio
import json
import time
from pathlib import Path
from typing import Any

from keepstep.core import actions as act
from keepstep.core import events as evt
from keepstep.core.events import BackfillAdded, BackfillRemoved
from keepstep.ledger.store import LedgerReader
from tests.unit.controller.scripted import END, Job, ScriptedMachine, run_scenario


class RejectingMachine(ScriptedMachine):
    """Knows only backfill job 1."""

    def rejection_reason(self, event: Any) -> str | None:
        return (
            "there is no such backfill job"
            if isinstance(event, BackfillRemoved) and event.fill != 1
            else None
        )


def test_invalid_backfill_requests_get_one_line_errors(tmp_path: Path) -> None:
    machine = RejectingMachine({evt.StopRequested: END})
    good = {"command": ["a", "-b"], "directory": "/x", "priority": -3, "by": "me"}

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        async def post(path: str, body: object) -> tuple[int, Any]:
            return await job.request("POST", f"/api/fill{path}", body=json.dumps(body).encode())

        for invalid in (
            [],
            {},
            {**good, "command": "a -b"},
            {**good, "command": []},
            {**good, "command": [""]},
            {**good, "command": ["a\0b"]},
            {**good, "command": ["a", 1]},
            {**good, "command": ["a"] * 1001},
            {**good, "priority": 1001},
            {**good, "priority": True},
            {**good, "directory": "/x\ny"},
            {**good, "nonsense": 1},
        ):
            status, response = await post("", invalid)
            assert status == 400 and "\n" not in response["error"], invalid
        for invalid in ({}, {"fill": "1"}, {"fill": 1, "more": 2}):
            assert (await post("/remove", invalid))[0] == 400
        assert await post("/remove", {"fill": 2}) == (409, {"error": "there is no such backfill job"})
        assert (await post("", good))[0] == (await post("/remove", {"fill": 1}))[0] == 202
        assert (await job.request("POST", "/api/fill", "guess", json.dumps(good).encode()))[0] == 401
        await job.request("POST", "/api/stop", body=b'{"hard": true}')

    run_scenario(tmp_path, machine, scenario)
    requests = [event for event in machine.received if isinstance(event, (BackfillAdded, BackfillRemoved))]
    assert requests == [
        BackfillAdded(command=("a", "-b"), directory="/x", priority=-3, by="me"),
        BackfillRemoved(fill=1),
    ]


def test_accepted_request_is_already_in_the_ledger(tmp_path: Path) -> None:
    """Even with a slow disk, a controller that is killed right after responding must not lose the request."""
    queued = act.Persist(kind="note", body={"about": "fill", "stage": "queued"})
    machine = RejectingMachine({evt.StopRequested: END, BackfillAdded: [queued]})

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        append_all = job.ledger.append_all
        job.ledger.append_all = lambda *args: time.sleep(0.3) or append_all(*args)  # type: ignore[method-assign]
        status, _ = await job.request("POST", "/api/fill", body=b'{"command": ["a"]}')
        assert status == 202
        assert [entry.kind for entry in LedgerReader(tmp_path / "ledger.sqlite").entries()] == ["note"]
        await job.request("POST", "/api/stop", body=b'{"hard": true}')

    run_scenario(tmp_path, machine, scenario)


def test_text_in_any_script_or_encoding_is_accepted_and_served(tmp_path: Path) -> None:
    latin_1_name = "caf\udce9.py"
    incident = act.Persist(kind="incident", body={"number": 1, "reason": latin_1_name})
    machine = RejectingMachine({evt.StopRequested: END, BackfillAdded: [incident]})

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        body = {"command": ["python", latin_1_name], "directory": "/実験\u3000一"}
        assert (await job.request("POST", "/api/fill", body=json.dumps(body).encode()))[0] == 202
        status, served = await job.request("GET", "/api/status")
        assert status == 200 and served["incident"]["reason"] == latin_1_name
        await job.request("POST", "/api/stop", body=b'{"hard": true}')

    run_scenario(tmp_path, machine, scenario)
