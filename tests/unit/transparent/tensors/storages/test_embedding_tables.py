"""Which embedding tables are protected, and at which optimizer's step."""

import types
import weakref

import pytest
import torch

from keepstep.transparent import library_limits
from keepstep.transparent.integrations import torchrec
from keepstep.transparent.tensors.optim import optimizers
from keepstep.transparent.tensors.storages import embedding_tables


@pytest.fixture(autouse=True)
def _no_tables(monkeypatch):
    monkeypatch.setattr(embedding_tables, "table_storages", weakref.WeakSet())
    monkeypatch.setattr(library_limits, "_unprotected", [])


def create_tables(**elements):
    tables = torch.nn.ParameterDict({name: torch.empty(count) for name, count in elements.items()})
    torchrec._create_tables(lambda _: None, tables)
    return tables


def test_large_tables_need_mirrors_to_be_requested():
    tables = [create_tables(weights_dev=8 << 20, momentum1_dev=8 << 20, momentum2_uvm=1)]
    assert not embedding_tables.why_too_large("auto") and not library_limits.why_unprotected()
    tables.append(create_tables(weights_host=2))
    assert "--redundancy mirror" in embedding_tables.why_too_large("auto")
    assert not embedding_tables.why_too_large("mirror")
    assert not embedding_tables.why_too_large("local")


def test_tables_in_unified_memory_end_protection():
    create_tables(weights_uvm=8)
    assert "unified memory" in library_limits.why_unprotected()


def test_combined_optimizer_leaves_the_commit_point_to_its_members(monkeypatch):
    class Combined(torch.optim.SGD):
        pass

    monkeypatch.setattr(optimizers, "with_wrappers", list)
    monkeypatch.setattr(optimizers, "delegating_classes", set())
    torchrec._install_optimizers(types.SimpleNamespace(CombinedOptimizer=Combined), None)
    weights = [torch.zeros(1, requires_grad=True)]
    points = optimizers.CommitPoints()
    assert not points.includes(Combined(weights), 0)
    assert points.includes(torch.optim.SGD(weights), 0)
