"""The parts of the NCCL path that need no GPU. The rest is tested in tests/cuda."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist

from keepstep.model_aware.api import Run
from keepstep.worker.groups.backend_names import NcclRequest
from keepstep.worker.groups.cuda_group import NcclGroup
from keepstep.worker.groups.gloo import GlooFabric


def test_cpu_tensors_use_gloo() -> None:
    fabric = GlooFabric("127.0.0.1")
    group: Any = NcclGroup(
        Mock(), fabric.connect(dist.HashStore(), 0, 1, 5.0), NcclRequest(), dist.HashStore(), Mock()
    )
    total = torch.ones(1)
    running = group.allreduce([total], dist.AllreduceOptions())
    assert isinstance(running, dist.distributed_c10d.Work) and running.wait() and float(total) == 1.0
    group.barrier().wait()
    fabric.abort()


def test_unused_gpus_produce_a_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    logged: list[str] = []
    session: Any = SimpleNamespace(device_type="cpu", log=logged.append)
    run = Run(Mock(session=session))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    assert run.device.type == "cpu" and not logged
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    assert [run.device.type, run.device.type] == ["cpu", "cpu"]
    assert len(logged) == 1 and 'backend="cpu:gloo,cuda:nccl"' in logged[0]
    session.device_type = "cuda"
    assert run.device.type == "cuda"
