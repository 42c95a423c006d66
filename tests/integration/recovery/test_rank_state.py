"""Per-rank state, large and small, through kills, a migration, an agent restart and a node loss."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.jobs import FinishedJob, assert_identical, reference, run_job
from tests.integration.nodes import assert_matches_baseline, cluster, permit
from tests.integration.paused_job import paused_job

SCRIPT = (str(Path(__file__).parents[1] / "scripts" / "rank_state.py"),)

pytestmark = [pytest.mark.integration, pytest.mark.timeout(240)]


@pytest.fixture
def baseline(references: Path) -> FinishedJob:
    return reference(references, SCRIPT, 2)


def test_state_survives_kills_and_a_migration(baseline: FinishedJob, tmp_path: Path) -> None:
    faults = ("rank=0,step=4,at=backward", "rank=0,step=73,at=block_end")
    with paused_job(tmp_path, SCRIPT, ranks=2, faults=faults) as running:
        running.ready("warm")
        code, output = running.migrate(0)
        assert code == 0, output
        job = running.finish()
    assert_identical(baseline, job)
    assert [incident["bit_exact"] for incident in job.ledger("incident_closed")] == [True] * 3


def test_state_survives_an_agent_restart_and_a_node_loss(baseline: FinishedJob, tmp_path: Path) -> None:
    """The backup node restarts, so most of the rollout is restored from chunks that were sent a second time."""
    options = ("--record-ack", "5")
    with cluster(tmp_path, SCRIPT, ranks_per_node=1, spares=1, permitted=12, options=options) as job:
        job.wait_for_spares(["warm"])
        job.wait_for_step(11)
        victim = job.node_of_rank(0)
        for node in job.nodes.values():
            if node is not victim:
                assert node.agent is not None
                node.agent.process.kill()
                node.agent.process.wait()
                node.start()
                job.wait_until(
                    lambda node=node: "the previous agent" in node.agent.output, 60, "the restarted agent"
                )
        permit(tmp_path, 17)
        job.wait_until(lambda: job.status()["step"] == 17, 60, "step 17")
        victim.kill()
        permit(tmp_path, 1000)
        assert_matches_baseline(job, baseline)
        assert job.ledger("incident_closed")[0]["bit_exact"]


def test_a_lost_late_change_is_not_reported_as_bit_exact(tmp_path: Path) -> None:
    arguments = (*SCRIPT, "--rollout-mib", "1", "--steps", "9")
    job = run_job(tmp_path / "run", arguments, ranks=2, spares=1, faults=["rank=0,step=5,at=update"])
    assert job.status == 0, job.output + job.worker_log()
    assert [incident["bit_exact"] for incident in job.ledger("incident_closed")] == [False]
