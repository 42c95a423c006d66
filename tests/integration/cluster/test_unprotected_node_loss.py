"""A real job without protection records its lost node, and the guarantee counts it."""

import json

import pytest

from keepstep.cli.main import run
from tests.support.cluster import Cluster

SCRIPT = """
import pathlib, sys, time
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(100_000):
    time.sleep(0.05)
    model(torch.ones(2, 4)).sum().backward()
    optimizer.step()
    if step == 3 and dist.get_rank() == 0:
        optimizer.step()  # on one rank only, which ends protection
    if step == 10:
        pathlib.Path(sys.argv[1]).touch()
"""


@pytest.mark.timeout(300)
@pytest.mark.parametrize("options", [(), ("--no-transparent",)], ids=["protection off", "no mode"])
def test_lost_node_counts_against_the_guarantee(tmp_path, capsys, options):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    training = tmp_path / "training"
    with Cluster(tmp_path, (str(script), str(training)), ranks_per_node=1, options=options) as job:
        for name in ("node0", "node1"):
            job.add(name, slots=1)
        job.wait_until(training.exists, 180, "step 10")
        job.nodes["node1"].kill()
        assert job.wait_for_exit() == 1
        [incident] = job.ledger("incident_closed")
    assert incident["cause"] == "node"
    assert [victim["node"] for victim in incident["victims"]] == ["node1"]
    assert run(["guarantee", "report", str(job.run.path), "--json"]) == 0
    total = json.loads(capsys.readouterr().out)["total"]
    assert (total["supported_failures"], total["resolved"]) == (1, 0)
    assert run(["incidents", "--run", str(job.run.path)]) == 0
    assert ("unknown" in capsys.readouterr().out) == bool(options)
