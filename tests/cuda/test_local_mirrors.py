"""A node group leaves a broken GPU with no step lost, although its mirrors are on that node."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cuda.lane import Lane
from tests.cuda.test_placement import FSDP, places
from tests.integration import local_mirrors as local
from tests.integration.jobs import SCRIPT, environment
from tests.integration.nodes import Cluster, permit

pytestmark = pytest.mark.timeout(1200)

SHARDED = (str(SCRIPT.with_name("sharded.py")), "fsdp", "--backend", "nccl")


@pytest.mark.parametrize(
    "script", [(*SHARDED, "--until"), (FSDP, "--steps")], ids=["model-aware", "transparent"]
)
def test_node_group_moves_to_a_spare_node(stub: Lane, tmp_path: Path, script: tuple[str, ...]) -> None:
    arguments = (*script, "70")
    baseline = stub.baseline(arguments, 4)
    permit(tmp_path, 8)
    command = (*arguments, "--permit", str(tmp_path / "permit"))
    # Without a log of their collectives, survivors restart in place.
    variables = environment(KEEPSTEP_SHARD_LOG_BYTES="1")
    with Cluster(tmp_path, command, spares=2, options=local.LOCAL, environment=variables) as job:
        for name, gpus in (("node0", "0,1"), ("node1", "2,3"), ("spare0", "4,5")):
            prefix = ("env", f"CUDA_VISIBLE_DEVICES={gpus}")
            job.add(name, slots=2, spare=name == "spare0", prefix=prefix, start=False).start(
                "--drain-grace", "1h"
            )
        job.wait_for_spares(["warm", "warm"], 300)
        local.settle(job, 0)
        local.break_gpu(job, "node1")
        local.settle(job, 2)
        assert job.ledger("incident_closed")[0]["rebuilt_from_mirrors"]["2"] == "node1"
        assert places(job)[2:] == [("spare0", 0), ("spare0", 1)]
        local.signal_rank(job, 3)
        assert local.terminate(job, job.nodes["node1"]) == 0, "it leaves once its mirrors are freed"
        local.settle(job, 3)
        local.assert_ends_like(job, baseline)
        local.assert_no_step_lost(job)
        assert "no mirror holds this rank's tensors" not in job.worker_logs()
