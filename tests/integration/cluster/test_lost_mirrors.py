"""A lost mirror is rebuilt while training continues, and then protects its rank again."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from keepstep.agent.peers.client import call
from keepstep.client.discovery import peers_from_ledger
from keepstep.client.job import replicas_of
from keepstep.ledger.store import LedgerReader
from keepstep.wire.messages import PeerFetch
from keepstep.wire.transport.tls import TlsFiles
from tests.integration.jobs import HOT, SCRIPT, reference
from tests.integration.nodes import Cluster, Node, assert_matches_baseline, cluster, permit
from tests.support.certificates import Authority

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]

STEPS = 100
ARGUMENTS = (str(SCRIPT.with_name("sharded.py")), "fsdp", "--until", str(STEPS), *HOT)
PATIENCE_S = 0.5  # before another step is permitted


class SteppedJob:
    """An FSDP job that trains only when the test lets it."""

    def __init__(self, job: Cluster, tls: TlsFiles) -> None:
        self.job, self._tls = job, tls
        self.steps = 0

    def train(self, steps: int) -> None:
        self.steps += steps
        assert self.steps < STEPS, f"{self.rows()}\n{self.job.last_output()}"
        permit(self.job.folder, self.steps)
        self.job.wait_for_step(self.steps - 1)

    def train_until(self, reached: Callable[[], bool]) -> None:
        """Workers tend their mirrors only during steps."""
        until_s = time.monotonic() + PATIENCE_S
        while not reached():
            if time.monotonic() > until_s:
                self.train(1)
                until_s = time.monotonic() + PATIENCE_S
            time.sleep(0.05)

    def rows(self) -> list[dict[str, Any]]:
        return replicas_of(self.job.run)["ranks"]

    def mirror_node(self, rank: int) -> Node:
        return self.job.nodes[self.rows()[rank]["mirror_node"]]

    def holders(self, rank: int) -> list[str]:
        """Ask the agents themselves which of them hold a mirror of the rank."""
        with LedgerReader(self.job.run.path / "ledger.sqlite") as ledger:
            peers = peers_from_ledger(list(ledger.entries()))
        found, request = [], PeerFetch(what="mirror", rank=rank)
        for node, address in peers.items():
            options = {"token": self.job.token, "node": "test", "timeout_s": 30.0, "tls": self._tls.client()}
            with contextlib.suppress(OSError):
                if asyncio.run(call(address, request, **options)).data is not None:
                    found.append(node)
        return found

    def settle(self) -> None:
        """Train until each rank has exactly one mirror, which is complete and on another node."""
        self.train_until(
            lambda: all(
                row["covered_on"] == row["mirror_node"] != row["node"]
                and self.holders(row["rank"]) == [row["mirror_node"]]
                for row in self.rows()
            )
        )
        self.train(2)  # the controller's view may have been older than the fault

    def restart_agent(self, node: Node, *options: str) -> None:
        assert node.agent is not None
        node.agent.process.kill()
        node.agent.process.wait()
        self.train(1)
        node.start(*options)

    def assert_rebuilt_after_kill(self, rank: int) -> None:
        row = self.rows()[rank]
        self.job.nodes[row["node"]].workers()[row["worker"]].kill()
        self.train(2)

        def incident() -> dict[str, Any] | None:
            closed = self.job.ledger("incident_closed")
            return next(
                (one for one in closed for it in one["victims"] if it["worker"] == row["worker"]), None
            )

        self.job.wait_until(incident, 60, "the incident")
        assert (incident()["resolution"], incident()["bit_exact"]) == ("rebuilt", True), incident()
        self.settle()


def test_mirror_is_rebuilt_after_losing_its_agent_its_memory_or_its_node(
    references: Path, tmp_path: Path
) -> None:
    """All traffic uses TLS. After each loss, a kill shows that the new mirror is usable."""
    baseline = reference(references, ARGUMENTS, 2)
    tls = Authority(tmp_path / "ca").issue("everybody")
    layout = {"ranks_per_node": 1, "spare_nodes": 2, "spares": 2, "options": ("--record-ack", "2s")}
    with cluster(tmp_path, ARGUMENTS, **layout, permitted=0, environment=tls.environment()) as job:
        stepped = SteppedJob(job, tls)
        stepped.train(6)
        job.wait_for_spares(["hot", "hot"])
        stepped.settle()

        stepped.restart_agent(stepped.mirror_node(0))
        stepped.settle()
        stepped.assert_rebuilt_after_kill(0)

        full = stepped.mirror_node(1)
        stepped.restart_agent(full, "--mirror-memory", "1KiB")
        stepped.settle()
        assert stepped.mirror_node(1) is not full

        lost = stepped.mirror_node(1)
        lost.kill(lost.processes())
        stepped.train(1)
        stepped.settle()
        stepped.assert_rebuilt_after_kill(1)

        permit(tmp_path, STEPS)
        assert_matches_baseline(job, baseline, incidents=None)
        assert "training continues, and the mirror is rebuilt in the background" in job.controller.output


def test_rebuild_waits_for_a_mirror_whose_node_pauses(references: Path, tmp_path: Path) -> None:
    baseline = reference(references, ARGUMENTS, 2)
    tls = Authority(tmp_path / "ca").issue("everybody")
    layout = {"ranks_per_node": 1, "spare_nodes": 2, "spares": 2}
    with cluster(tmp_path, ARGUMENTS, **layout, permitted=0, environment=tls.environment()) as job:
        stepped = SteppedJob(job, tls)
        stepped.train(6)
        job.wait_for_spares(["hot", "hot"])
        stepped.settle()
        row = next(row for row in stepped.rows() if job.nodes[row["mirror_node"]].spare)
        paused = job.nodes[row["mirror_node"]]
        paused.stop()
        job.wait_until(lambda: "unavailable" in job.spares(), 30, "missed heartbeats")
        job.nodes[row["node"]].workers()[row["worker"]].kill()
        permit(tmp_path, stepped.steps + 2)
        job.wait_until(lambda: f"waiting for {paused.name}" in job.worker_logs(), 90, "the failed lookup")
        assert job.status()["waiting_for"] == f"node {paused.name}, which does not respond"
        paused.resume()
        permit(tmp_path, STEPS)
        assert_matches_baseline(job, baseline, incidents=None)
        assert [incident["resolution"] for incident in job.ledger("incident_closed")] == ["rebuilt"]
