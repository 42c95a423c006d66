"""Replica checksums are reduced on the device, and diverged CUDA state is restored."""

import pytest
import torch

from keepstep.worker.tensors.checksums import checksums
from tests.cuda.stub import control
from tests.integration.jobs import SCRIPT

pytestmark = pytest.mark.timeout(300)


def checksum_on_device():
    host = {"large": torch.randn(300, 301), "half": torch.randn(77).bfloat16(), "scalar": torch.tensor(3)}
    device = {name: tensor.cuda() for name, tensor in host.items()}
    with control.count() as counted:
        assert checksums(device) == checksums(host)
    assert counted.host_copies == 1, counted


def test_checksums_match_the_cpu_with_one_copy(stub):
    stub.spawn(checksum_on_device)


def test_state_that_differs_by_design_is_restored(lane):
    program = [str(SCRIPT.with_name("diverging.py")), "small", "--backend", "auto"]
    lane.assert_recovers(program, "rank=0,step=7,at=backward", "rank=0,step=14,at=forward")
