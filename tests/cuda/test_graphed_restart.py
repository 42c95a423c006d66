"""A job whose CUDA graph keeps it unprotected still gets its spare node."""

from pathlib import Path

import pytest

from tests.integration.jobs import environment
from tests.support.cluster import Cluster

SCRIPT = str(Path(__file__).parent / "scripts" / "graphed_resuming.py")


@pytest.mark.timeout(600)
def test_broken_gpu_restarts_the_script_from_its_own_checkpoint(stub, tmp_path):
    baseline = tmp_path / "baseline"
    folder = tmp_path / "job"
    for path in (baseline / "go", folder / "break"):
        path.parent.mkdir()
        path.touch()
    assert stub.run([SCRIPT, str(baseline)]).status == 0
    with Cluster(
        tmp_path, [SCRIPT, str(folder)], ranks_per_node=1, spares=1, environment=environment()
    ) as job:
        for name in ("spare", "a", "b"):
            job.add(name, slots=1, spare=name == "spare")
        job.wait_until(lambda: "where its setup looks" in job.controller.output, 240, "a save", poll_s=0.3)
        (folder / "go").touch()
        assert job.wait_for_exit(240) == 0, job.last_output()
        assert [incident["resolution"] for incident in job.ledger("incident_closed")] == ["rollback"]
    for name in ("result-0", "result-1"):
        weights = (baseline / name).read_text().removeprefix("0 ")
        assert (folder / name).read_text() == f"8 {weights}"
