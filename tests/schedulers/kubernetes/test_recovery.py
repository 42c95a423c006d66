"""Submitted jobs survive what a cluster does to their pods, and end bit-identical to a baseline run."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from keepstep.core.state.nodes import AgentConnectionState
from tests.integration.jobs import FinishedJob, reference
from tests.schedulers.kubernetes.cluster import Cluster
from tests.schedulers.kubernetes.pods import pod_of, wait_for_phase
from tests.schedulers.kubernetes.training import (
    ARGUMENTS,
    RANKS,
    TEST_TIMEOUT_S,
    rank_nodes,
    spare_nodes,
    submitted,
)

pytestmark = [pytest.mark.root, pytest.mark.integration, pytest.mark.timeout(TEST_TIMEOUT_S)]


@pytest.fixture
def baseline(cluster: Cluster, prefork: None, session_dir: Path) -> FinishedJob:
    """Return the baseline run. It depends on `cluster` so that a skipped test does not run it."""
    return reference(session_dir, ARGUMENTS, RANKS)


def test_deleted_pod_returns_as_a_spare_and_a_drain_migrates_to_it(
    cluster: Cluster, baseline: FinishedJob
) -> None:
    cluster.add_nodes(3)
    with submitted(cluster, "--spare-nodes", "1") as job:
        status = job.wait_for_training(spares=1)
        drained = job.controller_node()  # after the recovery, it also has a rank
        lost = next(node for node in rank_nodes(status) if node != drained)
        old_pod = job.pod_on(lost)

        job.destroy(old_pod)

        status = job.wait_for_training(spares=1, avoiding=lost)
        assert spare_nodes(status) == [lost]
        assert job.pod_on(lost)["status"]["podIP"] != old_pod["status"]["podIP"]

        job.drain(drained)

        assert lost in rank_nodes(job.wait_for_training(spares=0, avoiding=drained))
        assert job.controller_node() != drained
        incidents = job.assert_finishes_like(baseline)
    assert [incident["resolution"] for incident in incidents] == ["rebuilt", "moved"]


def test_new_controller_pod_resumes_and_keeps_a_quarantine(cluster: Cluster, baseline: FinishedJob) -> None:
    cluster.add_nodes(4)
    with submitted(cluster, "--spare-nodes", "1") as job:
        faulty = rank_nodes(job.wait_for_training(spares=1))[0]

        job.post(
            "/api/signals", node=faulty, source="kernel", kind="xid", severity="critical", code=79, slot=0
        )

        before = job.wait_for_training(spares=1, avoiding=faulty)  # the new spare is on the fourth node
        assert faulty not in spare_nodes(before)
        [old_controller] = job.pods("controller")

        job.destroy(old_controller)
        job.destroy(job.pod_on(faulty))  # its replacement fits only on the same node

        after = job.wait_for_training(spares=1)
        [controller] = job.pods("controller")
        assert controller["status"]["podIP"] != old_controller["status"]["podIP"]
        shown = cluster.execute(controller, "keepstep", "status", "--json", "--run", "/var/lib/keepstep/run")
        assert faulty in json.loads(shown)["draining"]
        assert [exclusion["node"] for exclusion in json.loads(shown)["exclusions"]] == [faulty]
        assert rank_nodes(after) == rank_nodes(before)
        job.wait_for(
            lambda status: any(
                node["node"] == faulty and node["state"] == AgentConnectionState.CONNECTED
                for node in status["nodes"]
            ),
            "the new pod on the quarantined node",
        )

        victim = rank_nodes(after)[1]
        job.destroy(job.pod_on(victim))

        status = job.wait_for_training(spares=0, avoiding=victim)
        # The job now lacks a spare, and the quarantined node has the only free slot.
        newest = max(worker["worker"] for worker in before["workers"])
        assert faulty not in [worker["node"] for worker in status["workers"] if worker["worker"] > newest]
        incidents = job.assert_finishes_like(baseline)
    assert [incident["resolution"] for incident in incidents] == ["rebuilt", "rebuilt"]


def test_without_spares_a_rank_preempts_a_pod_and_migrates_to_its_replacement(
    cluster: Cluster, baseline: FinishedJob
) -> None:
    cluster.add_nodes(3, cpus=8)
    cluster.create("priorityclasses", {"metadata": {"name": cluster.namespace}, "value": 1000})
    with submitted(cluster, "--spare-nodes", "0", "--cpu", "4", "--priority-class", cluster.namespace) as job:
        nodes = rank_nodes(job.wait_for_training(spares=0))
        backfill = pod_of("backfill", "sh", "-c", "trap 'exit 0' TERM; sleep 1000 & wait")
        backfill["spec"]["containers"][0]["resources"] = {"requests": {"cpu": "5"}}
        cluster.create("pods", backfill)
        borrowed = wait_for_phase(cluster, "backfill", "Running")["spec"]["nodeName"]
        assert borrowed not in nodes

        cluster.kubectl("cordon", nodes[1])  # the machine is gone
        job.destroy(job.pod_on(nodes[1]))

        assert rank_nodes(job.wait_for_training(spares=0, avoiding=nodes[1])) == [nodes[0], borrowed]
        assert not cluster.list("pods", "app=backfill")
        cluster.wait_for(
            lambda: any(event["reason"] == "Preempted" for event in cluster.list("events")), "the preemption"
        )

        cluster.kubectl("uncordon", nodes[1])
        drained = next(node for node in (nodes[0], borrowed) if node != job.controller_node())
        job.drain(drained)

        assert nodes[1] in rank_nodes(job.wait_for_training(spares=0, avoiding=drained))
        incidents = job.assert_finishes_like(baseline)
    assert [incident["resolution"] for incident in incidents] == ["rebuilt", "moved"]
    assert incidents[1]["steps_recomputed"] == 0
