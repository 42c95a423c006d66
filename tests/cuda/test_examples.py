"""The examples train on GPUs without modification."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from tests.cuda import hardware
from tests.cuda.lane import Lane

pytestmark = pytest.mark.timeout(300)

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"


def test_gpt_recovers_exactly(lane: Lane) -> None:
    program = [str(EXAMPLES / "gpt.py"), "--steps", "6", "--batch", "1"]
    if not hardware.uses_stub():  # a GPU sums the gradients of attention in any order
        program.append("--deterministic")
    job = lane.assert_recovers(program, "rank=1,step=4,at=backward")
    assert "run.device is the CPU" not in job.output


def test_checkpoint_holds_gpu_tensors_and_is_resumed(lane: Lane, tmp_path: Path) -> None:
    for steps in ("3", "6"):
        job = lane.run([str(EXAMPLES / "own_checkpoints.py"), "--folder", str(tmp_path), "--steps", steps])
        assert job.status == 0, job.output
    assert [line.values["done"] for line in job.reports.lines[0]] == [3, 4, 5]
    devices: set[str] = set()
    torch.load(tmp_path / "6.pt", map_location=lambda storage, device: devices.add(device) or storage)
    assert "cuda:0" in devices
