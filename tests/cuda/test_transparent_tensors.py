"""Transparent mode recovers CUDA tensors exactly, and a capture waits for the device a fixed number of times."""

from __future__ import annotations

import torch

from tests.cuda.lane import Lane
from tests.cuda.stub import control
from tests.support import tensor_scripts as scripts
from tests.support.tensor_ranks import LARGE, SMALL, Job, assert_recovers


def recover_every_script() -> None:
    for script in scripts.EXACT:
        for width in (SMALL, LARGE):
            print(script.__name__, width)
            assert_recovers(script, width, "cuda")


def test_scripts_recover(lane: Lane) -> None:
    lane.spawn(recover_every_script)


class ManyBuffers(scripts.HoldsBatches):
    def build(self):
        self.held |= {f"buffer{index}": torch.zeros(16, device=self.device) for index in range(50)}
        return super().build()


def count_waits() -> None:
    job = Job(ManyBuffers, LARGE, "cuda")
    job.train(5)
    rank = job.survivor
    rank.segment()
    with control.count() as capture:
        rank.capture()
    with control.count() as update:
        rank.update()
    assert (capture.host_copies, capture.synchronizations) == (2, 2), capture
    assert (update.host_copies, update.synchronizations) == (0, 0), update


def test_capture_batches_its_copies(stub: Lane) -> None:
    stub.spawn(count_waits)
