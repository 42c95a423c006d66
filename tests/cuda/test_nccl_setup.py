"""NCCL's settings and setup timeouts, and the communicators that other libraries ask for."""

from __future__ import annotations

import gc
import os
import signal

import pytest
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

from keepstep.worker.session.session import Session

pytestmark = pytest.mark.timeout(300)


def own_session() -> Session:
    return next(found for found in gc.get_objects() if issubclass(type(found), Session))


def loses_a_rank_of_a_sharded_model():
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    model = fully_shard(torch.nn.Linear(1024, 1024, device="cuda"))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(12):
        loss = model(torch.ones(1024, device="cuda")).sum()
        if step == 8 and dist.get_rank() == 1 and own_session().generation_number == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    assert own_session().segment.workload.startup_s > 0


def test_measurements_outlive_the_restart_of_all_survivors(stub):
    job = stub.run(loses_a_rank_of_a_sharded_model, spares=1)
    assert job.status == 0, job.output
    assert job.ledger("incident_closed")[0]["restarted_in_place"] == [0]
