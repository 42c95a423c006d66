"""The patches of a rank that uses NCCL pass for their originals."""

from __future__ import annotations

import pytest
import torch
import torch.distributed as dist

from tests.cuda.test_transparent_costs import start_ddp
from tests.support.patch_survey import assert_patches_pass

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]


def survey_patches() -> None:
    model, optimizer = start_ddp()
    for _ in range(3):
        model(torch.ones(4, device="cuda")).sum().backward()
        optimizer.step()
    if dist.get_rank() == 0:
        assert_patches_pass("torch._foreach_add_", "shutil.rmtree")


def test_each_patch_passes_for_its_original(stub):
    job = stub.run(survey_patches, timeout_s=300)
    assert job.status == 0, job.output
