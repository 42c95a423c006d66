"""A real job leaves the node whose rail damages packets, and stays on the one whose storage port does."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.jobs import DDP, HOT, reference
from tests.integration.nodes import assert_matches_baseline, cluster, permit
from tests.integration.operations.test_policy import on_spare0, train_until
from tests.support.ibnetdiscover import ibnetdiscover
from tests.support.rdma import Adapters

POLICY = """
[[rule]]  # the built-in rule without its delay
name = "port-errors"
source = "infiniband"
kind = "port_errors"
severity = "warn"
action = "drain"
"""


@pytest.mark.timeout(240)
def test_lossy_rail_drains_its_node_and_names_the_switch_port(references: Path, tmp_path: Path) -> None:
    arguments = (*DDP, *HOT, "--step-s", "0.02")
    baseline = reference(references, arguments, 2)
    nodes = {name: Adapters(tmp_path / name / "sys", name, 2) for name in ("node0", "node1", "spare0")}
    fabric, policy, settings = (tmp_path / name for name in ("fabric.txt", "policy.toml", "keepstep.toml"))
    fabric.write_text(ibnetdiscover({"leaf0": [f"{name} HCA-0" for name in nodes]}))
    policy.write_text(POLICY)
    settings.write_text('[sources.infiniband]\nroot = "sys/class/infiniband"\n')
    with cluster(
        tmp_path,
        arguments,
        ranks_per_node=1,
        spares=1,
        permitted=6,
        options=("--policy", str(policy), "--net-monitor", "--net-topology", str(fabric)),
        environment={"KEEPSTEP_CONFIG": str(settings), "NCCL_IB_HCA": "^mlx5_1"},
        agent_options=("--sources", "infiniband"),
    ) as job:
        job.wait_for_step(5)
        job.wait_for_spares(["hot"])

        def damage_packets() -> bool:
            for name, rail in (("node0", 1), ("node1", 0)):
                nodes[name].count(rail, port_xmit_packets=20_000, rx_crc_errors=50)
            return bool(job.status()["moves"])

        job.wait_until(damage_packets, 60.0, "the policy's drain", poll_s=0.5)
        train_until(job, tmp_path, lambda: on_spare0(job) == {1}, "rank 1 to move")
        permit(tmp_path, 1000)
        assert_matches_baseline(job, baseline)
        [note] = [note for note in job.ledger("note") if note.get("rule") == "port-errors"]
    assert "mlx5_0/1 of node1" in note["reason"] and "cabled to leaf0 port 2" in note["reason"]
