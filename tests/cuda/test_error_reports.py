"""A GPU's persistent error is reported at the script's line, whichever thread has met it first."""

from __future__ import annotations

import ctypes
import os
import re
import time

import pytest
import torch
import torch.distributed as dist

from tests.cuda.lane import Lane
from tests.cuda.stub import control

pytestmark = pytest.mark.timeout(300)

ILLEGAL_ADDRESS = 700


def train_until_the_gpu_fails() -> None:
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    dist.init_process_group("nccl")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(16, 4).to(device))
    optimizer = torch.optim.AdamW(model.parameters())
    for step in range(8):
        loss = model(torch.ones(8, 16, device=device)).square().mean()
        # No journal undoes a link that the C library has made.
        is_due = (dist.get_rank(), step) == (1, 5)
        if is_due and ctypes.CDLL(None).symlink(b"x", os.fsencode(os.environ["TEST_MARKER"])) == 0:
            control.inject_cuda_error(int(os.environ["TEST_ERROR"]))
            time.sleep(float(os.environ["TEST_PAUSE_S"]))
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    dist.destroy_process_group()


@pytest.mark.parametrize("code", [control.DEVICE_ASSERT, ILLEGAL_ADDRESS], ids=["assert", "illegal address"])
@pytest.mark.parametrize(
    ("pause_s", "line"), [(60, "time.sleep("), (0, "")], ids=["watcher first", "script first"]
)
def test_report_shows_only_the_script(stub: Lane, tmp_path, code: int, pause_s: int, line: str) -> None:
    env = {"TEST_MARKER": str(tmp_path / "marker"), "TEST_ERROR": str(code), "TEST_PAUSE_S": str(pause_s)}
    job = stub.run(
        train_until_the_gpu_fails, spares=1, env=env, options=["--drill-interval", "0"], timeout_s=250
    )

    [incident] = job.ledger("incident_closed")
    assert incident["steps_lost"] == 0, job.output
    evidence = incident["evidence"]
    report = evidence.get("traceback") or "\n".join(evidence["1"]["traceback"])
    assert "in train_until_the_gpu_fails" in report and line in report and "CUDA error" in report, report
    assert report.count("Traceback") == 1, report
    assert not re.findall(r"keepstep/worker/\S+|Exception in thread", report + job.output + job.worker_log())
