"""Choose between real GPUs and the stub, and between a GPU for each worker and one for all."""

from __future__ import annotations

import functools
import os

import pytest

from keepstep.core.devices import visible_devices
from keepstep.platforms.gpu_sharing import SHARED_GPUS_VARIABLE, loopback_variables
from tests.cuda.stub import build

GPUS_NEEDED = 5  # four ranks and a spare


@functools.cache
def gpu_count() -> int:
    import torch

    return torch.cuda.device_count()


def uses_stub() -> bool:
    """Return whether the lane runs on the stub. The scripts of its jobs may ask too."""
    choice = os.environ.get("KEEPSTEP_TEST_CUDA", "auto")
    if choice not in ("auto", "stub"):
        raise pytest.UsageError(f"KEEPSTEP_TEST_CUDA must be auto or stub, not {choice!r}")
    return choice == "stub" or "CUDA_STUB_DIR" in os.environ or not gpu_count()


def device_count() -> int:
    """Return the number of devices that the lane can use, real or not."""
    return int(os.environ.get("CUDA_STUB_DEVICES", build.DEVICES)) if uses_stub() else gpu_count()


def shares_gpu() -> bool:
    """Return whether all workers of the lane's jobs train on the first GPU, as `cuda:0`. Scripts may ask too."""
    return SHARED_GPUS_VARIABLE in os.environ or device_count() < GPUS_NEEDED


def sharing_variables() -> dict[str, str]:
    """Return the variables with which every job shares the first GPU, also one whose agents start separately."""
    first, *_ = visible_devices(os.environ.get("CUDA_VISIBLE_DEVICES")) or ("0",)
    return {
        "CUDA_VISIBLE_DEVICES": first,
        "KEEPSTEP_SHARE_GPUS": "1",
        SHARED_GPUS_VARIABLE: "1",
        "KEEPSTEP_LOCAL_RANK_IS_VIRTUAL": "1",
        **loopback_variables(os.environ),
    }


def describe() -> str:
    devices = "the CUDA and NCCL stub" if uses_stub() else "real GPUs"
    use = "all workers shared one device" if shares_gpu() else "each worker had its own device"
    return f"CUDA lane: ran on {devices}, and {use}"
