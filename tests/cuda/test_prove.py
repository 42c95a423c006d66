"""`keepstep prove` and `keepstep replicas` with scripts that train on GPUs, which may be too few."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from keepstep.platforms.gpu_sharing import LIMITS
from tests.cuda import hardware
from tests.integration.jobs import keepstep
from tests.integration.operations.test_prove import prove, prove_noisy

pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("baselines")]

# An unmodified script. Each process notes whether NCCL takes it for a host of its own.
TRAIN = """
import os, sys, torch
uses_gpu = "cpu" not in sys.argv
device = torch.device("cuda", int(os.environ["LOCAL_RANK"])) if uses_gpu else torch.device("cpu")
if uses_gpu:
    torch.cuda.set_device(device)
torch.distributed.init_process_group("nccl" if uses_gpu else "gloo")
assert ("NCCL_HOSTID" in os.environ) == ("shared" in sys.argv)
torch.manual_seed(torch.distributed.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8).to(device))
optimizer = torch.optim.AdamW(model.parameters())
for step in range(10):
    model(torch.randn(4, 8, device=device)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
torch.distributed.destroy_process_group()
"""


@pytest.fixture
def script(tmp_path: Path) -> str:
    (tmp_path / "train.py").write_text(TRAIN)
    return str(tmp_path / "train.py")


def show_gpus(count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave this many GPUs visible, without the lane's own sharing. The command has to arrange that itself."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "0,1,2,3,4").split(",")[:count]
    for name in hardware.sharing_variables():
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", ",".join(visible))


def test_one_gpu_is_shared_by_all_runs(lane, script, monkeypatch):
    show_gpus(1, monkeypatch)
    code, result, output = prove("--kill=rank=1,step=4", "--gpu-error=rank=0,step=7", script, "shared")
    assert (code, result["identical"], result["equals_torchrun"]) == (0, True, True), output
    assert output.count("2 ranks and 1 spare share 1 GPU") == output.count(LIMITS) == 1
    assert result["shared_gpu"] == LIMITS


@pytest.mark.several_gpus
@pytest.mark.parametrize(("gpus", "arguments"), [(2, ["shared"]), (3, [])], ids=["two", "three"])
def test_baselines_share_if_the_run_with_faults_must(lane, script, monkeypatch, gpus, arguments):
    show_gpus(gpus, monkeypatch)
    code, result, output = prove("--kill=rank=1,step=4", script, *arguments)
    assert (code, result["identical"], result["equals_torchrun"]) == (0, True, True), output
    assert (" share " in output, result["shared_gpu"]) == ((True, LIMITS) if arguments else (False, None))


def test_cpu_script_recovers_on_a_machine_with_a_gpu(lane, script, monkeypatch):
    """Newer releases of PyTorch initialize CUDA in the first update, which a replacement's warm-up never runs."""
    show_gpus(1, monkeypatch)
    code, result, output = prove("--kill=rank=1,step=4", script, "shared", "cpu")
    assert (code, result["identical"], result["equals_torchrun"]) == (0, True, True), output


def test_replicas_shares_one_gpu(lane, script, monkeypatch):
    show_gpus(1, monkeypatch)
    assert "2 ranks share 1 GPU" in keepstep("replicas", "--ranks=2", script, "shared")


@pytest.mark.parametrize(
    ("cases", "expected"), [([], (3, "equal")), (["hidden"], (1, "different"))], ids=["noisy", "hidden"]
)
def test_default_fault_leaves_losses_to_compare(tmp_path, cases, expected):
    code, result, output = prove_noisy(tmp_path, ["--kill=rank=1,step=7", "--spares=0"], "cuda", *cases)
    assert (code, result["comparison"]["result"]) == expected, output
    assert result["incidents"][0]["comparison"]["loss_ranks"] == 2 - len(cases), (
        output
    )  # a trial takes one rank
