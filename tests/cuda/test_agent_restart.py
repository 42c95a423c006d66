"""The restart of the store's agent causes no recovery when the script later connects something new."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cuda.lane import Lane
from tests.support.cluster import Cluster

SCRIPT = """
import os, pathlib, sys, time
import torch
import torch.distributed as dist

folder = pathlib.Path(sys.argv[1])
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4, device="cuda"))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(30):
    if step in (12, 20):
        (folder / f"reached-{step}").touch()
        while not (folder / f"continue-{step}").exists():
            time.sleep(0.05)
    if step == 12:
        dist.all_to_all_single(torch.empty(2, device="cuda"), torch.ones(2, device="cuda"))
    if step == 20:
        dist.all_reduce(torch.ones(1), group=dist.new_group(backend="gloo"))
    model(torch.ones(4, device="cuda")).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
dist.destroy_process_group()
"""


@pytest.mark.timeout(600)
def test_first_all_to_all_and_new_gloo_group_wait_for_the_next_agent(stub: Lane, tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    with Cluster(tmp_path, [str(script), str(tmp_path)], nodes=1) as job:
        node = job.add("node0", slots=2)
        for step in (12, 20):
            job.wait_until((tmp_path / f"reached-{step}").exists, 240, f"step {step}")
            job.wait_for_spares([])
            assert node.agent is not None
            node.agent.process.kill()
            node.agent.process.wait()
            (tmp_path / f"continue-{step}").touch()
            node.start()
        assert job.wait_for_exit() == 0, job.last_output()
        assert len(job.ledger("generation")) == 1, job.last_output()
