"""Which GPU a rank is seen to use, and how a later worker puts its own in that place."""

from __future__ import annotations

import os
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from keepstep.transparent.process import gpu_choice, launch
from keepstep.worker.process import local_rank
from keepstep.worker.process.local_rank import GpuTarget
from keepstep.worker.session import rank_environment

VARIABLE = "CUDA_VISIBLE_DEVICES"


@pytest.fixture(autouse=True)
def on_slot_2(monkeypatch, tmp_path):
    monkeypatch.setattr(rank_environment, "_pending", None)
    monkeypatch.setattr(local_rank, "DEV", tmp_path)
    monkeypatch.setattr(local_rank, "device_order_is_fixed", lambda: False)
    variables = {VARIABLE: "4,5,6", "LOCAL_RANK": "2", "LOCAL_WORLD_SIZE": "2"}
    monkeypatch.setattr(launch, "original", lambda: SimpleNamespace(environment=variables))
    with mock.patch.dict(os.environ, variables):
        yield
        os.environ.__class__ = os._Environ


def take_rank_0(target: GpuTarget | None) -> mock.Mock:
    refuse = mock.Mock()
    rank_environment.guard_rank_variables(lambda: 0, gpu_target=lambda rank: target, on_missing_gpu=refuse)
    rank_environment.await_final()
    return refuse


@pytest.mark.parametrize(
    ("target", "setting", "expected"),
    [
        (GpuTarget("@2", 1), None, "4,6,5"),
        (GpuTarget("@2", 0), "5", "6"),
        (GpuTarget("@2", 1), "4,5,6", "4,6,5"),
        (GpuTarget("@2", 1), "", ""),
        (GpuTarget("0", 3), "0,1,2,3", "3,1,2,0"),
        (None, "4,5,6", "6,5,4"),
        (None, "0", "6"),
    ],
)
def test_scripts_index_selects_the_slots_gpu(target, setting, expected):
    take_rank_0(target).assert_not_called()
    if setting is not None:
        os.environ[VARIABLE] = setting
    os.environ[VARIABLE] = os.environ[VARIABLE]
    assert os.environ[VARIABLE] == expected and os.environ["LOCAL_RANK"] == "0"


def test_setting_for_a_child_process_is_left_alone(monkeypatch):
    take_rank_0(GpuTarget("@2", 0))
    monkeypatch.setattr(local_rank, "device_order_is_fixed", lambda: True)
    os.environ[VARIABLE] = "7"
    assert os.environ[VARIABLE] == "7"


@pytest.mark.parametrize(
    ("target", "has_driver"),
    [
        (GpuTarget("", 0), False),
        (GpuTarget("@3", 0), False),
        (GpuTarget("@2", 3), False),
        (GpuTarget("@2", 0), True),
    ],
)
def test_worker_refuses_a_rank_that_would_not_get_its_gpu(monkeypatch, target, has_driver):
    monkeypatch.setattr(local_rank, "device_order_is_fixed", lambda: has_driver)
    take_rank_0(target).assert_called_once()


@pytest.mark.parametrize(
    ("setting", "drivers", "expected"),
    [
        ("4,5,6", "456", "@0"),
        ("6,7", "67", "@2"),
        ("7", "7", "7"),
        ("6,5,4", "654", "@2"),
        # The driver had already started.
        ("7", "456", "@0"),
        ("6,5,4", "456", "@0"),
    ],
)
def test_reported_gpu_is_the_one_that_the_driver_uses(monkeypatch, setting, drivers, expected):
    monkeypatch.setattr(torch._C, "_cuda_getDeviceCount", lambda: len(drivers), raising=False)
    monkeypatch.setattr(torch.cuda, "_raw_device_uuid_nvml", lambda: [f"GPU-{index}" for index in range(8)])
    monkeypatch.setattr(
        torch.cuda, "get_device_properties", lambda index: SimpleNamespace(uuid=drivers[index])
    )
    os.putenv(VARIABLE, setting)
    assert gpu_choice.describe_choice(0, 0).gpu == expected
