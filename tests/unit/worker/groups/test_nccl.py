"""The parts of the NCCL path that need no GPU. The rest is tested in tests/cuda."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist

from keepstep.model_aware.api import Run
from keepstep.worker.groups import nccl
from keepstep.worker.groups.backend_names import NcclRequest
from keepstep.worker.groups.cuda_group import CommunicatorSetupError, NcclGroup
from keepstep.worker.groups.gloo import GlooFabric
from keepstep.worker.groups.nccl2 import Nccl2Group
from keepstep.worker.process import cuda_graphs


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


def test_capture_creates_no_communicator_before_the_peers_have_arrived(monkeypatch):
    """The creation blocks and cannot be aborted, so a lost peer would hang the rank."""
    gloo = Mock(rank=lambda: 0, size=lambda: 2)
    meet = Mock(side_effect=TimeoutError("rank 1 is missing"))
    group = Nccl2Group(Mock(), gloo, NcclRequest(), dist.HashStore(), meet)
    monkeypatch.setattr(group, "_create_backend", Mock(side_effect=AssertionError("it would hang")))
    with pytest.raises(CommunicatorSetupError, match="rank 1 is missing"):
        group.launch_captured([("allreduce", ([torch.ones(1)],))], grouped=False)


@pytest.mark.parametrize(
    ("has_lent", "has_captured", "may_hold"), [(True, True, True), (True, False, False), (False, True, False)]
)
def test_unseen_collectives_need_a_capture_and_a_lent_communicator(
    monkeypatch, has_lent, has_captured, may_hold
):
    monkeypatch.setattr(cuda_graphs, "_has_captured_collective", False)
    monkeypatch.setattr(cuda_graphs, "_has_lent_communicator", False)
    monkeypatch.setattr(cuda_graphs, "has_captured", lambda: has_captured)
    if has_lent:
        cuda_graphs.note_lent_communicator()
    assert cuda_graphs.may_hold_communicators() == may_hold


def test_group_that_blocks_the_gpu_is_aborted_after_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nccl, "select_gpu", Mock())
    monkeypatch.setattr(nccl, "run_concurrently", lambda calls, gives_up: [call() for call in calls])
    events = Mock()
    monkeypatch.setattr(nccl, "time", events)
    fabric = nccl.NcclFabric("127.0.0.1", torch.device("cuda", 0))
    fabric.groups = [events.queued, events.blocking]
    works = [
        Mock(has_left_gpu=lambda: False, reached=Mock(query=lambda value=value: value))
        for value in (False, True)
    ]
    for work, group in zip(works, fabric.groups, strict=True):
        fabric.note_launch(work, id(group))
    fabric.sample_collectives()
    fabric.abort_communicators(5.0, 5.0)
    assert [name for name, _, _ in events.mock_calls] == ["sleep", "queued.abort", "sleep", "blocking.abort"]
