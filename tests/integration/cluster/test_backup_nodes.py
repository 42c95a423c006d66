"""Per-rank state is kept on two other nodes."""

from __future__ import annotations

from pathlib import Path

import pytest

from keepstep.client.job import replicas_of
from tests.integration.jobs import DDP, HOT, reference, with_steps
from tests.integration.nodes import assert_matches_baseline, cluster, permit

pytestmark = [pytest.mark.integration, pytest.mark.timeout(240)]


def test_node_lost_with_one_of_its_backup_nodes_is_restored_exactly(references: Path, tmp_path: Path) -> None:
    """The script has dropout, BatchNorm and a data loader, so a replica's per-rank state would not match."""
    arguments = (*with_steps(DDP, 24), *HOT)
    baseline = reference(references, arguments, 3)
    layout = {"nodes": 3, "ranks_per_node": 1, "spare_nodes": 2, "spares": 2}
    with cluster(tmp_path, arguments, **layout, permitted=8, options=("--record-ack", "10s")) as job:
        job.wait_until(lambda: any(note["about"] == "setup_over" for note in job.ledger("note")), 90, "setup")
        job.wait_for_spares(["hot", "hot"])
        permit(tmp_path, 12)
        job.wait_for_step(11)
        # Followers are added one at a time, and with fewer the controller would lose its majority.
        job.wait_until(lambda: len(job.status()["deputies"]) == 4, 60, "four followers")
        row = replicas_of(job.run)["ranks"][1]
        first, second = row["backup_nodes"]
        assert len({row["node"], first, second}) == 3
        backup, node = job.nodes[first], job.nodes[row["node"]]
        backup.kill([*backup.processes(), *node.processes()])
        permit(tmp_path, 1000)
        assert_matches_baseline(job, baseline, incidents=None)
        assert {incident["bit_exact"] for incident in job.ledger("incident_closed")} == {True}
