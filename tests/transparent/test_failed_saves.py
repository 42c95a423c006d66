"""An outage during the script's own save is recognized, although the writer may not name the error."""

from __future__ import annotations

import errno
from pathlib import Path

import numpy as np
import pytest
import safetensors.torch
import torch

from keepstep.worker.process.errors.storage_errors import storage_error
from tests.support.cluster import Cluster

WEIGHT = torch.ones(256, 256)
WRITERS = {
    "torch": lambda path: torch.save(WEIGHT, path),
    "safetensors": lambda path: safetensors.torch.save_file({"weight": WEIGHT}, path),
    "numpy": lambda path: np.save(path, WEIGHT.numpy()),
}
SCRIPT = """
import sys
import torch, torch.distributed as dist
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
optimizer = torch.optim.AdamW(model.parameters())
for step in range(20):
    model(torch.randn(4, 64)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == 12:
        torch.save(model.module.weight, f"{sys.argv[1 + dist.get_rank()]}/weight.pt")
    dist.barrier()
dist.destroy_process_group()
"""


@pytest.mark.parametrize("writer", WRITERS)
def test_only_an_outage_counts_as_one(file_server, writer: str) -> None:
    client = file_server.mount("client")
    for number, is_outage in ((errno.EIO, True), (errno.ENOTCONN, True), (errno.ENOSPC, False)):
        client.fail(["write"], number)
        with pytest.raises(Exception) as caught:  # each writer has its own class
            WRITERS[writer](client.path / "weight")
        assert bool(storage_error(caught.value, in_step=True)) == is_outage, caught.value
        client.resume()
    assert not list(file_server.root.glob(".keepstep*"))


@pytest.mark.root
@pytest.mark.timeout(600)
def test_job_waits_for_the_storage_of_torch_save(tmp_path: Path, file_server) -> None:
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    client = file_server.mount("client")
    client.fail(["write"], errno.EIO)
    with Cluster(tmp_path, [str(script), str(client.path), str(tmp_path)], nodes=1, ranks_per_node=2) as job:
        job.add("node", slots=2)
        job.wait_until(lambda: job.controller.output.count("trying again in") >= 2, 300, "failed attempts")
        client.resume()
        assert job.wait_for_exit(200) == 0, job.last_output()
        assert not any(incident["steps_lost"] for incident in job.ledger("incident_closed"))
    assert torch.equal(torch.load(file_server.root / "weight.pt"), torch.load(tmp_path / "weight.pt"))
