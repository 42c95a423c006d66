"""The owner of a tensor's memory is read from PyTorch's structures only if they pass a self-test."""

import functools
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from keepstep.transparent.snapshot.views import buffers


@pytest.fixture(autouse=True)
def _fresh_self_test(monkeypatch):
    monkeypatch.setattr(buffers, "_deleters", functools.cache(buffers._deleters.__wrapped__))


@pytest.mark.parametrize("wrong_field", ["data", "context"])
def test_owner_is_unknown_if_the_layout_differs(monkeypatch, wrong_field):
    structure = buffers._StorageFields

    def misread(address):
        fields = structure.from_buffer_copy(structure.from_address(address))
        setattr(fields, wrong_field, 8)
        return fields

    monkeypatch.setattr(buffers, "_StorageFields", SimpleNamespace(from_address=misread))
    storage = torch.from_numpy(np.zeros(2)).untyped_storage()
    assert buffers.base_of(storage) is None
    assert buffers.is_borrowed_storage(storage)
    assert not buffers.is_borrowed_storage(torch.zeros(2).untyped_storage())


def test_owner_of_a_buffer_is_found_if_pytorch_cannot_use_numpy(monkeypatch):
    def from_numpy(array):
        raise RuntimeError("Numpy is not available")

    monkeypatch.setattr(torch, "from_numpy", from_numpy)
    owner = bytearray(8)
    assert buffers.base_of(torch.frombuffer(owner, dtype=torch.uint8).untyped_storage()) is owner
