"""A fully sharded job survives the loss of its nodes, each of which may also hold another rank's mirror."""

from __future__ import annotations

from pathlib import Path

import pytest

from keepstep.client.job import replicas_of, status_of
from tests.integration.jobs import HOT, SCRIPT, reference
from tests.integration.nodes import assert_matches_baseline, cluster, permit

pytestmark = [pytest.mark.integration, pytest.mark.timeout(240)]

ARGUMENTS = (str(SCRIPT.with_name("sharded.py")), "fsdp", "--until", "18", *HOT)


def test_both_nodes_are_lost_one_after_the_other(references: Path, tmp_path: Path) -> None:
    baseline = reference(references, ARGUMENTS, 2)
    with cluster(tmp_path, ARGUMENTS, ranks_per_node=1, spare_nodes=2, spares=2, permitted=6) as job:
        lost = set()

        def has_live_followers() -> bool:
            """Losing a second follower before the first is replaced would cost the controller its majority."""
            followers = status_of(job.run)["deputies"]
            return len(followers) >= 2 and lost.isdisjoint(followers)

        job.wait_for_spares(["hot", "hot"])
        for rank, steps in enumerate((6, 12)):
            job.wait_for_step(steps - 1)
            job.wait_until(
                lambda: all(
                    one["covered_on"] not in ("", one["node"]) for one in replicas_of(job.run)["ranks"]
                ),
                60,
                "mirrors on other nodes",
            )
            job.wait_until(has_live_followers, 60, "two live followers")
            node = job.node_of_rank(rank)
            lost.add(node.name)
            node.kill(node.processes())
            permit(tmp_path, steps + 6)
        permit(tmp_path, 100)
        assert_matches_baseline(job, baseline, incidents=2)
        for rank, incident in enumerate(job.ledger("incident_closed")):
            assert incident["bit_exact"] and list(incident["rebuilt_from_mirrors"]) == [str(rank)], incident
