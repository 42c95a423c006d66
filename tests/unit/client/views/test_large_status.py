"""The truncated status of a large job has few rows but renders the same as the full status."""

from __future__ import annotations

import io
from typing import Any

import pytest

from keepstep.client.views import status as status_view
from keepstep.client.views.console import Console
from keepstep.core.actions import StartWorker
from keepstep.core.events import AgentDisconnected, AgentJoined, NodeProgressed, WorkerExited, WorkerIdle
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.ledger.incidents import IncidentIndex
from keepstep.ledger.status import live_status
from tests.support.work import lines_run
from tests.unit.core.harness import Job, of

SLOTS, SPARES = 8, 8


def trained(nodes: int) -> Job:
    """Return a job whose ranks are at step 50, except for the last, which is one step behind."""
    ranks = nodes * SLOTS - SPARES
    job = Job(JobMachine(JobConfig(world_size=ranks, spares=SPARES, job="j", gather_s=0.0)))
    for number in range(nodes):
        job.send(AgentJoined(node=f"n{number}", slots=SLOTS), after_s=0.0)
    for order in of(StartWorker, list(job.past)):
        job.send(WorkerIdle(worker=order.worker, readiness="warm"), after_s=0.0)
    steps = dict.fromkeys(job.generation.ranks, 50) | {job.generation.ranks[-1]: 49}
    job.send(NodeProgressed(node="n0", generation=0, published=49, steps=steps))
    return job


def statuses(job: Job) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the full status and the truncated one that the terminal uses."""
    whole, small = (
        live_status(job.machine.snapshot(most), IncidentIndex(), mode="run", started_s=0.0)
        for most in (None, status_view.MAX_ROWS)
    )
    return whole, small


def render(status: dict[str, Any]) -> str:
    console = Console(width=160, record=True, file=io.StringIO())
    console.print(status_view.draw_table(status))
    return console.export_text()


@pytest.mark.slow
def test_truncated_status_renders_like_full_status() -> None:
    job = trained(nodes=80)
    job.send(NodeProgressed(node="n0", generation=0, published=49, steps={job.generation.ranks[5]: 60}))
    job.send(AgentDisconnected(node="n70", reason="gone"))
    whole, small = statuses(job)
    assert len(small["workers"]) < 2 * status_view.MAX_ROWS < len(whole["workers"])
    assert len(small["workers"]) + small["workers_not_shown"] == len(whole["workers"])
    assert small["step"] == whole["step"] == 49
    assert status_view.progress_line(small) == status_view.progress_line(
        whole
    ) and "8 spares" in status_view.progress_line(small)
    assert render(small) == render(whole)
    assert "disconnected" in render(small) and "560-567" in render(small)


def test_truncated_status_counts_every_disconnected_agent() -> None:
    job = trained(nodes=100)
    for number in range(90):
        job.send(AgentDisconnected(node=f"n{number}", reason="cut"))
    whole, small = (status_view.summary_lines(job_status) for job_status in statuses(job))
    assert small == whole and "... and 86 more" in small


def test_small_job_status_is_not_truncated() -> None:
    whole, small = statuses(trained(nodes=3))
    assert whole == small and "workers_not_shown" not in whole


def test_truncated_status_includes_dead_ranks() -> None:
    job = trained(nodes=40)
    for spare in job.machine.snapshot()["spares"]:
        job.send(WorkerExited(worker=spare["worker"], status=-9))
    victim = job.generation.ranks[123]
    job.send(WorkerExited(worker=victim, status=-9, step=50))
    _, small = statuses(job)
    assert [row["rank"] for row in small["workers"] if row["state"] == "dead"] == [123]


def test_many_connected_nodes_take_one_line() -> None:
    whole, _ = statuses(trained(nodes=status_view.MAX_ROWS + 1))
    assert "65 nodes, all connected" in render(whole)


@pytest.mark.slow
def test_truncated_status_is_much_cheaper_than_full_status() -> None:
    """It is built about once a second, and blocks the controller's event loop."""
    machine = trained(nodes=400).machine

    def lines(most: int | None) -> int:
        return lines_run(
            lambda: live_status(machine.snapshot(most), IncidentIndex(), mode="run", started_s=0.0)
        )

    assert 3 * lines(status_view.MAX_ROWS) < lines(None)
