"""`--nproc-per-node auto` and `gpu` say so if a machine has accelerators that they do not count."""

import os

import pytest

from keepstep.config import gpu_count
from keepstep.config.parsers import ranks_per_node

CPUS = len(os.sched_getaffinity(0))


@pytest.fixture(autouse=True)
def without_devices(monkeypatch, tmp_path):
    monkeypatch.setattr(gpu_count, "DEV", tmp_path)
    monkeypatch.setattr(gpu_count, "visible_gpus", lambda: 0)


@pytest.mark.parametrize("device", ["kfd", "neuron0"])
def test_auto_warns_once_of_another_vendors_device(tmp_path, capsys, device):
    (tmp_path / device).touch()
    assert ranks_per_node("auto") == ranks_per_node("auto") == CPUS
    assert capsys.readouterr().err.count(f"{device}: give their number") == 1


def test_gpu_asks_for_a_number(tmp_path):
    (tmp_path / "kfd").touch()
    with pytest.raises(ValueError, match="kfd: give their number"):
        ranks_per_node("gpu")


def test_clear_cases_get_no_warning(tmp_path, capsys, monkeypatch):
    assert ranks_per_node("auto") == CPUS
    (tmp_path / "kfd").touch()
    assert ranks_per_node("cpu") == CPUS
    monkeypatch.setattr(gpu_count, "visible_gpus", lambda: 7)
    assert ranks_per_node("auto") == ranks_per_node("gpu") == 7
    assert not capsys.readouterr().err
