"""The controller persists entries before it acts, keeps deadlines and handles its own failures."""

from __future__ import annotations

import asyncio
import errno
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from websockets.exceptions import ConnectionClosedError

from keepstep.controller.shutdown import INTERNAL_ERROR_END
from keepstep.core import actions as act
from keepstep.core import events as evt
from keepstep.errors import InvariantError
from keepstep.ledger.store import LedgerReader
from keepstep.wire.codec import encode
from keepstep.wire.messages import Stop
from tests.support.waiting import wait_until_async
from tests.unit.controller.scripted import (
    END,
    Job,
    ScriptedMachine,
    agent,
    receive,
    run_scenario,
)


def test_entries_are_durable_before_later_actions_run(tmp_path: Path) -> None:
    on_disk_when_logged: list[int] = []
    machine = ScriptedMachine(
        {
            evt.StopRequested: (
                act.Persist(kind="incident", body={"number": 1}),
                act.Persist(kind="generation", body={"number": 1}),
                act.Log(text="now"),
                act.Persist(kind="end", body={}),
                *END,
            )
        }
    )

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        def count_entries(text: str, level: str) -> None:
            with LedgerReader(tmp_path / "ledger.sqlite") as reader:
                on_disk_when_logged.append(len(reader.entries()))

        job.controller._log_line = count_entries
        job.controller.request_stop("SIGTERM")

    _, code = run_scenario(tmp_path, machine, scenario)
    assert code == 5 and on_disk_when_logged == [3]
    with LedgerReader(tmp_path / "ledger.sqlite") as reader:
        assert [entry.kind for entry in reader.entries()] == ["incident", "generation", "end"]


def test_waiting_reports_of_workers_share_a_commit(tmp_path: Path) -> None:
    def restart(event: evt.WorkerExited) -> list[act.Action]:
        return [act.Persist(kind="note", body={"worker": event.worker}), act.Log(text="restarts")]

    machine = ScriptedMachine({evt.WorkerExited: restart, evt.StopRequested: END})
    exits = [evt.WorkerExited(worker=worker, status=81) for worker in range(100)]
    written_when_logged: list[int] = []

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        job.controller._log_line = lambda text, level: written_when_logged.append(job.ledger.tip[0])
        for event in (*exits[:90], evt.Ticked(), *exits[90:]):
            job.controller._put(event)
        job.controller.request_stop("SIGTERM")

    run_scenario(tmp_path, machine, scenario)
    assert machine.received[:-1] == [*exits[:90], evt.Ticked(), *exits[90:]]
    assert written_when_logged == [64] * 64 + [90] * 26 + [100] * 10


def progress(step: int) -> evt.NodeProgressed:
    return evt.NodeProgressed(node="n", generation=0, published=step, steps={1: step})


def test_ledger_write_failure_is_logged_once_and_the_job_continues(tmp_path: Path) -> None:
    machine = ScriptedMachine(
        {
            evt.NodeProgressed: (act.Persist(kind="incident", body={"number": 7}), act.Log(text="continued")),
            evt.PersistFailed: lambda event: [act.Log(text=event.reason, level="error")],
            evt.StopRequested: (act.Persist(kind="end", body={}), *END),
        }
    )

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        async with agent(job) as socket:
            with mock.patch("os.fdatasync", side_effect=OSError(errno.ENOSPC, "disk full")):
                for step in range(3):
                    await socket.send(encode(progress(step)))
                await wait_until_async(lambda: sum(text == "continued" for text, _ in job.logs) == 3)
                status, body = await job.request("GET", "/api/incidents/7")
                assert status == 200 and body["number"] == 7
            job.controller.request_stop("SIGTERM")
            assert isinstance(await receive(socket), Stop)

    job, _ = run_scenario(tmp_path, machine, scenario)
    assert sum(isinstance(event, evt.PersistFailed) for event in machine.received) == 1
    assert [text for text, level in job.logs if level == "error"] == [
        f"cannot write {tmp_path}/ledger.sqlite: disk full"
    ]
    with LedgerReader(tmp_path / "ledger.sqlite") as reader:
        entries = reader.entries()
        assert reader.verify().flaw is None
    assert [entry.kind for entry in entries] == ["incident"] * 3 + ["end"]


def test_deadline_fires_without_other_events(tmp_path: Path) -> None:
    ticked_s = []

    def on_tick(_: evt.Ticked) -> tuple[act.Action, ...]:
        ticked_s.append(time.monotonic())
        return END

    machine = ScriptedMachine({evt.Ticked: on_tick})
    machine.deadline_s = time.monotonic() + 0.2

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        await running

    _, code = run_scenario(tmp_path, machine, scenario)
    assert code == 5 and [type(event) for event in machine.received] == [evt.Ticked]
    assert ticked_s[0] >= machine.deadline_s


def crash(event: Any) -> Sequence[act.Action]:
    raise InvariantError("injected failure")


def test_state_machine_crash_ends_the_job_with_a_hard_stop(tmp_path: Path) -> None:
    changes: list[tuple[str, Any]] = []

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        job.controller.incidents.on_change = lambda event, about: changes.append((event, about))
        async with agent(job) as socket:
            await socket.send(encode(evt.WorkerIdle(worker=1, readiness="warm")))
            assert await receive(socket) == Stop(hard=True, exit_code=70, reason="internal error")

    job, code = run_scenario(tmp_path, ScriptedMachine({evt.WorkerIdle: crash}), scenario)
    assert code == INTERNAL_ERROR_END.exit_code and job.logs[-1][1] == "error"
    assert changes == [("job.ended", {"exit_code": 70, "reason": "internal error"})]


def test_crashed_controller_tells_reconnecting_agents_to_retry(
    tmp_path: Path,
) -> None:
    changes: list[tuple[str, Any]] = []

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        job.controller.incidents.on_change = lambda event, about: changes.append((event, about))
        async with agent(job) as socket:
            await socket.send(encode(evt.WorkerIdle(worker=1, readiness="warm")))
            assert await running == INTERNAL_ERROR_END.exit_code
        with pytest.raises(ConnectionClosedError) as rejected:  # the listener is still open
            async with agent(job):
                pass
        assert rejected.value.rcvd is not None and rejected.value.rcvd.code == 1013

    job, _ = run_scenario(
        tmp_path, ScriptedMachine({evt.WorkerIdle: crash}), scenario, workers_may_outlive=True
    )
    assert "the nodes continue without a controller" in job.logs[-1][0] and not changes, (
        "the job has not ended"
    )
