"""Drive a job with `--redundancy local` through failures and drains, on CPUs or GPUs."""

from __future__ import annotations

import itertools
import signal
import time
from collections.abc import Callable
from typing import Any

from tests.integration.jobs import FinishedJob, keepstep
from tests.integration.nodes import Cluster, Node, permit

LOCAL = ("--redundancy", "local", "--max-restarts", "20", "--drill-interval", "0")


def train_until(job: Cluster, reached: Callable[[], object], what: str) -> None:
    """Permit steps ever more slowly, so that the job does not finish first."""
    pauses_s = (0.3 * 1.3**count for count in itertools.count())
    due_s = 0.0

    def step() -> object:
        nonlocal due_s
        status = job.status()
        permitted = int((job.folder / "permit").read_text())
        # The status stands still until the ranks enter a new generation, which they do in their next step.
        is_held = status["step"] >= permitted - 1 or status["state"] in ("migrating", "recovering")
        if is_held and time.monotonic() >= due_s:
            permit(job.folder, permitted + 1)
            due_s = time.monotonic() + next(pauses_s)
        return reached()

    job.wait_until(step, 300, what, poll_s=0.3)


def settle(job: Cluster, incidents: int) -> dict[str, Any]:
    """Train until these incidents are over and every mirror is with its rank. Returns the last incident."""

    def is_settled() -> bool:
        if len(job.ledger("incident_closed")) < incidents:
            return False
        status = job.status()
        return status["state"] == "running" and status["mirrors"]["local_ranks"] == list(range(job.ranks))

    train_until(job, is_settled, f"local mirrors after {incidents} incidents")
    closed = job.ledger("incident_closed")
    assert len(closed) == incidents, job.last_output()
    return closed[-1] if closed else {}


def signal_rank(job: Cluster, rank: int, number: signal.Signals = signal.SIGKILL) -> None:
    job.node_of_rank(rank).workers()[job.ledger("generation")[-1]["ranks"][rank]].send_signal(number)


def break_gpu(job: Cluster, node: str) -> None:
    report = ("--node", node, "--gpu", "0", "--kind", "xid", "--code", "95", "--severity", "critical")
    keepstep("health", "report", "--run", str(job.run.path), *report)


def terminate(job: Cluster, node: Node) -> int | None:
    """Send the drain signal, and return the agent's exit code."""
    agent = node.agent
    assert agent is not None
    agent.process.terminate()
    train_until(job, lambda: agent.exit_code is not None, f"the exit of {node.name}")
    return agent.exit_code


def assert_no_step_lost(job: Cluster) -> None:
    for incident in job.ledger("incident_closed"):
        assert not incident["steps_lost"] and incident["resolution"] != "rollback", job.last_output()


def assert_ends_like(job: Cluster, baseline: FinishedJob) -> None:
    permit(job.folder, 10_000)
    assert job.wait_for_exit(300) == 0, job.last_output()
    finals = job.reports().finals
    for rank in range(job.ranks):
        assert finals[rank].digest and finals[rank].digest == baseline.reports.finals[rank].digest
