"""The parts of the NCCL path that need no GPU. The rest is tested in tests/cuda."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist

from keepstep.trainer.api import Run
from keepstep.trainer.cuda.group import NcclGroup
from keepstep.trainer.distributed.gloo import GlooFabric


def test_tensors_on_the_cpu_go_to_gloo_as_ever() -> None:
    fabric = GlooFabric("127.0.0.1")
    group: Any = NcclGroup(Mock(), fabric.connect(dist.HashStore(), 0, 1, 5.0), None, dist.HashStore())
    total = torch.ones(1)
    running = group.allreduce([total], dist.AllreduceOptions())
    assert isinstance(running, dist.distributed_c10d.Work) and running.wait() and float(total) == 1.0
    group.barrier().wait()
    fabric.cut()


def test_a_script_that_leaves_gpus_unused_is_told_how_to_use_them(monkeypatch: pytest.MonkeyPatch) -> None:
    said: list[str] = []
    session: Any = SimpleNamespace(device_type="cpu", say=said.append)
    run = Run(Mock(session=session))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    assert run.device.type == "cpu" and not said
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    assert [run.device.type, run.device.type] == ["cpu", "cpu"]
    assert len(said) == 1 and 'backend="cpu:gloo,cuda:nccl"' in said[0]
    session.device_type = "cuda"
    assert run.device.type == "cuda"
