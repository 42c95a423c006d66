"""Collectives before the training loop: which outputs count as unprotected, and what a peer's exit means."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch

from keepstep.model_aware.collectives import replay_log
from keepstep.model_aware.collectives.process_group import ElasticGroup
from keepstep.model_aware.collectives.registry import GroupRegistry
from keepstep.model_aware.collectives.replay_log import ReplayLog
from keepstep.worker.groups.work import DoneWork


@pytest.mark.parametrize(
    ("temporary_length", "total_bytes"), [(30_000, replay_log.MAX_ALL_FLOATS_BYTES), (30, 0)]
)
def test_a_temporary_that_only_the_backend_still_holds_is_not_reported(
    monkeypatch, temporary_length, total_bytes
) -> None:
    monkeypatch.setattr(replay_log, "MAX_ALL_FLOATS_BYTES", total_bytes)
    held = []

    def broadcast(tensors: list[torch.Tensor], options: object) -> DoneWork:
        held.append(tensors[0].fill_(1))  # like a gloo thread that has not been scheduled again
        return DoneWork(tensors)

    groups = GroupRegistry(2)
    groups.replay_log = ReplayLog()
    groups.set_state(warming_up=False)
    group = ElasticGroup(groups, "world", [0, 1], 0, 2)
    group.inner = SimpleNamespace(broadcast=broadcast)
    kept = torch.zeros(50_000)
    group.broadcast([kept]).wait()
    group.broadcast([torch.zeros(temporary_length)]).wait()
    [warning] = groups.replay_log.end_setup(())
    assert "200000 bytes" in warning and kept.all()


def test_a_peer_that_exits_first_is_a_failure_only_while_a_collective_is_pending() -> None:
    groups = GroupRegistry(2)
    assert not groups._on_hangup("node1") and not groups.aborted
    groups.outstanding.append(SimpleNamespace(is_completed=lambda: False))
    assert groups._on_hangup("node1") and groups.aborted
