"""Choose between real GPUs and the stub."""

from __future__ import annotations

import functools
import os

import pytest

GPUS_NEEDED = 5  # four ranks and a spare


@functools.cache
def gpu_count() -> int:
    import torch

    return torch.cuda.device_count()


def uses_stub() -> bool:
    choice = os.environ.get("KEEPSTEP_TEST_CUDA", "auto")
    if choice not in ("auto", "stub"):
        raise pytest.UsageError(f"KEEPSTEP_TEST_CUDA must be auto or stub, not {choice!r}")
    return gpu_count() < GPUS_NEEDED or choice == "stub"


def describe() -> str:
    devices = "the CUDA and NCCL stub" if uses_stub() else "real GPUs"
    return f"CUDA lane: ran on {devices} ({gpu_count()} GPUs visible, {GPUS_NEEDED} needed)"
