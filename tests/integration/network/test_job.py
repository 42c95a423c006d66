"""A real job on the namespace fabric leaves a lossy uplink, and stays on a busy one."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.integration.network import demo
from tests.support.fabric import fabric_or_skip

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]

WINDOW_S = 1
BUSY_WINDOWS = 10  # a loss would be confirmed after 2 windows, and acted on 5 s later


def test_a_rank_migrates_away_from_a_lossy_uplink(tmp_path: Path) -> None:
    with fabric_or_skip(demo.HOSTS, offload=False) as network:
        outcome = demo.run(network, tmp_path)
        assert not outcome.problems(network), outcome
    saved = json.loads((tmp_path / "controller" / "run" / "net" / "diagnosis.json").read_text())
    assert saved["state"] == "ended"
    history = json.loads((tmp_path / "controller" / "run" / "net" / "clock-history.json").read_text())
    assert demo.VICTIM in history["hosts"]


def test_saturating_traffic_causes_no_migration(tmp_path: Path) -> None:
    with (
        fabric_or_skip(demo.HOSTS, offload=False) as network,
        demo.monitored_job(network, tmp_path, ("--net-window", str(WINDOW_S))) as job,
    ):

        def congestion_readings() -> int:
            nodes = job.get("/api/health")["nodes"].values()
            readings = (one for node in nodes for one in node["readings"] if one["kind"] == "congestion")
            return max((one["count"] for one in readings), default=0)

        network.limit(network.uplink(demo.VICTIM), 20)
        network.limit(network.downlink(demo.VICTIM), 20)
        network.traffic(demo.VICTIM, "node0")
        network.traffic("node0", demo.VICTIM)
        job.train(1)
        job.wait_until(lambda: congestion_readings() >= BUSY_WINDOWS, "the congestion to be reported")
        job.train(1)
        assert not job.notes("drain") and not job.notes("move"), job.cluster.last_output()
