"""Slots, visible GPUs, --preload and LOCAL_RANK at launch."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
import torch

import keepstep
from tests.cuda.lane import Lane
from tests.cuda.stub import control


@pytest.mark.parametrize(("visible", "ranks"), [(None, 3), ("2,0", 2), ("GPU-01", 1), ("0,7,1", 1)])
def test_nproc_per_node_counts_visible_gpus(stub: Lane, visible: str | None, ranks: int) -> None:
    code = "from keepstep.config.parsers import ranks_per_node; print(ranks_per_node('gpu'))"
    env = os.environ | {"CUDA_STUB_DEVICES": "3"} | ({"CUDA_VISIBLE_DEVICES": visible} if visible else {})
    assert int(subprocess.check_output([sys.executable, "-c", code], env=env, timeout=60)) == ranks


def test_spare_without_a_gpu_is_explained(stub: Lane) -> None:
    job = stub.run("--parallel ddp", spares=1, env={"CUDA_VISIBLE_DEVICES": "3,4"})
    assert job.status == 0, job.output
    assert "3 slots but 2 visible GPUs" in job.output
    assert "cuda:2 does not exist" in job.output
    assert "use keepstep run --share-gpus" in job.output


@pytest.mark.parametrize(("visible", "gpus"), [("3", "1 GPU"), ("3,4", "2 GPUs")])
def test_ranks_and_spare_share_gpus_when_asked(stub: Lane, visible: str, gpus: str) -> None:
    job = stub.assert_recovers(
        "--parallel ddp", "rank=1,step=5", options=["--share-gpus"], env={"CUDA_VISIBLE_DEVICES": visible}
    )
    assert f"3 workers share {gpus}," in job.output and "slots but" not in job.output, job.output


def use_gpu() -> None:
    run = keepstep.init(backend="auto")
    preloaded = any(name.startswith("tests.cuda.scripts.") for name in sys.modules)
    print(f"{torch.ones(1, device=run.device).device} {preloaded=}")
    assert "PYTORCH_NVML_BASED_CUDA_CHECK" not in os.environ


@pytest.mark.parametrize(("module", "preloaded"), [("probes_cuda", True), ("initializes_cuda", False)])
def test_preloaded_module_leaves_cuda_usable(lane: Lane, module: str, preloaded: bool) -> None:
    job = lane.run(use_gpu, ranks=1, options=["--preload", f"torch,tests.cuda.scripts.{module}"])
    assert job.status == 0 and f"cuda:0 {preloaded=}" in job.output, job.output
    assert (f"{module} initializes CUDA" in job.output) != preloaded


def train_on_local_rank() -> None:
    if os.environ["READ"] == "before_init":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    run = keepstep.init(backend="auto")
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4).to(device))
    optimizer = torch.optim.AdamW(model.parameters())
    run.protect(model=model, optimizer=optimizer)
    for step in run.steps(until=8):
        with step:
            model(torch.randn(4, device=device)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
    print(f"placement: {run.rank} {device} {control.gpus_with_context()}\n", end="")


@pytest.mark.parametrize(("read", "device"), [("before_init", "cuda:0"), ("after_init", "cuda:2")])
def test_replacements_local_rank_selects_its_own_gpu(stub: Lane, read: str, device: str) -> None:
    env = {"CUDA_VISIBLE_DEVICES": "4,5,6", "READ": read}
    job = stub.run(train_on_local_rank, spares=1, faults=["rank=0,step=5,at=forward"], env=env)
    assert job.status == 0, job.output
    assert f"placement: 0 {device} [6]" in job.output, job.output
