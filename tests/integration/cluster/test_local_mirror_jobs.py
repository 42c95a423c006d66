"""With mirrors in the ranks' own agents, only a lost host costs steps."""

from __future__ import annotations

import json
import signal
from pathlib import Path

import pytest

from tests.integration import local_mirrors as local
from tests.integration.jobs import SCRIPT, keepstep, reference
from tests.integration.nodes import cluster, network

pytestmark = [pytest.mark.integration, pytest.mark.timeout(1200)]

SCRIPTS = {
    "model-aware": (str(SCRIPT.with_name("sharded.py")), "fsdp", "--until"),
    "transparent": (
        str(Path(__file__).parents[2] / "cuda" / "scripts" / "paced_fsdp.py"),
        "--cpu",
        "--steps",
    ),
}
PATIENT = ("--drain-grace", "1h")


@pytest.mark.parametrize("mode", SCRIPTS)
def test_only_a_lost_host_rolls_back(references: Path, tmp_path: Path, mode: str) -> None:
    arguments = (*SCRIPTS[mode], "150")
    baseline = reference(references, arguments, 2)
    options = (*local.LOCAL, "--checkpoint-dir", str(tmp_path / "saves"))
    with cluster(
        tmp_path,
        arguments,
        ranks_per_node=1,
        spare_nodes=0,
        permitted=6,
        options=options,
        agent_options=PATIENT,
    ) as job:
        local.settle(job, 0)
        local.signal_rank(job, 1, signal.SIGSTOP)
        assert local.settle(job, 1)["rebuilt_from_mirrors"]["1"] == "node1"

        # The agent exits long before its deadline, because its old mirror is freed.
        job.add("spare0", slots=1, spare=True, start=False).start("--drain-grace", "20")
        assert local.terminate(job, job.nodes["node1"]) == 0
        local.signal_rank(job, 1)
        assert local.settle(job, 3)["rebuilt_from_mirrors"]["1"] == "spare0"

        # This node has to leave before the next one arrives.
        keepstep("drain", "spare0", "--run", str(job.run.path), "--wait", "0")
        assert local.terminate(job, job.nodes["spare0"]) == 128 + signal.SIGTERM
        job.add("spare1", slots=1, spare=True)
        assert local.settle(job, 4)["rebuilt_from_mirrors"]["1"] == "node0"

        # This one is out of service, but keeps the only copy of a dead rank.
        keepstep("drain", "spare1", "--run", str(job.run.path), "--wait", "0")
        local.signal_rank(job, 1)
        job.wait_until(lambda: job.status()["state"] == "waiting", 60, "the wait for a node", poll_s=0.3)
        job.add("spare2", slots=1, spare=True)
        assert local.settle(job, 5)["rebuilt_from_mirrors"]["1"] == "spare1"
        local.assert_no_step_lost(job)

        job.add("spare3", slots=1, spare=True)
        job.nodes["spare2"].kill()
        assert local.settle(job, 6)["resolution"] == "rollback"
        local.assert_ends_like(job, baseline)
    lost_host = json.loads(keepstep("guarantee", "report", "--json", str(job.run.path)))["incidents"][-1]
    assert (lost_host["counted"], lost_host["supported"], lost_host["resolved"]) == (True, True, False)


@pytest.mark.root
@pytest.mark.parametrize("mode", SCRIPTS)
def test_rebuild_over_a_slow_link_outlasts_the_hang_timeout(
    references: Path, tmp_path: Path, mode: str
) -> None:
    """The link takes 40 s for a rank's 10 MB of frozen weights."""
    arguments = (*SCRIPTS[mode], "40", "--frozen", "5000000")
    baseline = reference(references, arguments, 2)
    options = (*local.LOCAL, "--hang-timeout", "20")
    with (
        network() as links,
        cluster(
            tmp_path, arguments, ranks_per_node=1, spares=1, permitted=6, options=options, network=links
        ) as job,
    ):
        job.wait_for_spares(["warm"], 300)
        local.settle(job, 0)
        # At this rate, the default burst queues packets for a second, and probes then find the node unreachable.
        links.limit("node1", 2, burst_kb=40)
        local.signal_rank(job, 1)
        local.assert_ends_like(job, baseline)
        local.assert_no_step_lost(job)
        (incident,) = job.ledger("incident_closed")
        assert incident["rebuilt_from_mirrors"]["1"] == "node1"
        assert [victim["rank"] for victim in incident["victims"]] == [1]
        assert job.nodes["spare0"].reader.reports.finals.keys() == {1}
