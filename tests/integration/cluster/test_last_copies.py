"""The controller knows where the last copy of each shard is, in a worker or in a mirror."""

from __future__ import annotations

import contextlib
from pathlib import Path

import psutil
import pytest

from keepstep.cli.replicas_view import show
from keepstep.client.job import controller_of, fetch, replicas_of
from keepstep.client.views.status import summary_lines
from tests.integration.cluster.test_lost_mirrors import ARGUMENTS as FSDP
from tests.integration.jobs import HOT, HSDP, reference
from tests.integration.nodes import Cluster, assert_matches_baseline, cluster, permit

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]


def wait_for_note(job: Cluster, about: str) -> None:
    job.wait_until(
        lambda: any(note["about"] == about for note in job.ledger("note")), 90, f"the {about} note"
    )


def test_agent_restart_during_a_recovery_keeps_the_last_copy(references: Path, tmp_path: Path) -> None:
    """Rank 0 holds the last copy of its shard, and its agent hosts the store that the survivors wait on."""
    baseline = reference(references, (*HSDP, *HOT), 4)
    with cluster(tmp_path, (*HSDP, *HOT), spares=3, permitted=6) as job:
        job.wait_for_spares(["hot"] * 3)
        wait_for_note(job, "state")
        wait_for_note(job, "setup_over")
        store, spares = job.nodes["node0"], job.nodes["spare0"].workers().values()
        assert store.agent is not None
        for spare in spares:  # so that the recovery cannot finish yet
            spare.suspend()
        job.nodes["node1"].workers()[2].kill()
        permit(tmp_path, 1000)
        job.wait_until(lambda: len(job.ledger("generation")) > 1, 60, "the replacement", poll_s=0.02)
        store.agent.process.kill()
        store.agent.process.wait()
        for spare in spares:
            with contextlib.suppress(psutil.NoSuchProcess):  # it was found stopped, and replaced
                spare.resume()
        job.wait_until(lambda: len(job.ledger("generation")) > 2, 60, "the response to the broken store")
        store.start()
        assert_matches_baseline(job, baseline, incidents=None)
        assert "node node0 is lost" not in job.controller.output
        assert not replicas_of(job.run)["mirrors"]["mirrored_ranks"]


def test_mirrors_are_shown_and_survive_a_controller_restart(
    references: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    baseline = reference(references, FSDP, 2)
    with cluster(tmp_path, FSDP, ranks_per_node=1, spares=1, permitted=0) as job:
        job.wait_until(lambda: len(job.ledger("generation")) == 1, 90, "the first generation")
        permit(tmp_path, 12)
        job.wait_until(lambda: "mirrors: 2 ranks on" in job.controller.output, 90, "the start-up line")
        job.wait_for_spares(["hot"])
        wait_for_note(job, "setup_over")
        table = replicas_of(job.run)
        assert "every rank is mirrored on another node" in table["line"]
        for row in table["ranks"]:
            assert row["node"] != row["mirror_node"] == row["covered_on"]
            assert 0 < row["step_bytes"] < row["mirror_bytes"]
            assert {row["node"], *row["backup_nodes"]} == job.nodes.keys()
        monkeypatch.setenv("COLUMNS", "200")
        show(table)
        assert capsys.readouterr().out.count(" covered") == 2
        assert "mirrors: 2 ranks covered" in summary_lines(job.status())
        assert b"\nkeepstep_mirrored_ranks 2.0\n" in fetch(controller_of(job.run), "/metrics", 1 << 20)

        job.controller.process.kill()
        job.controller.process.wait()
        job.nodes["node1"].kill()
        job.controller = job._start(job._command)
        permit(tmp_path, 1000)
        assert_matches_baseline(job, baseline)
        (incident,) = job.ledger("incident_closed")
        assert incident["rebuilt_from_mirrors"] == {"1": table["ranks"][1]["mirror_node"]}
