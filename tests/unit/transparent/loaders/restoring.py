"""Read loaders as a training loop does, with or without going through a snapshot on the way."""

import contextlib
import random
import sys

import numpy as np
import pytest
import torch

from keepstep.patching.registry import IntegrationRegistry
from keepstep.transparent import loaders
from keepstep.transparent.integrations import catalog, hf_datasets, mosaic, pyarrow
from keepstep.transparent.loaders.detaching import InlineStorages
from keepstep.transparent.snapshot import Heap, decode

_patched = []


def adapt_data_libraries():
    registry = IntegrationRegistry(pytest.fail)
    registry.torch_is_ready()
    catalog.declare()
    for integration in (*hf_datasets.INTEGRATIONS, *mosaic.INTEGRATIONS, *pyarrow.INTEGRATIONS):
        registry.watch(integration)


@contextlib.contextmanager
def patched():
    """Turn the patches on. Other tests in this process get stock iterators."""
    if not _patched:
        _patched.append(False)
        loaders.install(lambda: _patched[0])
        adapt_data_libraries()
    _patched[0] = True
    try:
        yield
    finally:
        _patched[0] = False
        loaders.before_restore()


def _storages():
    """Name the file systems of streams, which a real replacement builds for itself."""
    local = sys.modules.get("fsspec.implementations.local")
    return InlineStorages(dict(local.LocalFileSystem._cache) if local else {})


def capture(state):
    return Heap(_storages(), isolated=True).capture((), state)


def restored(state):
    """Return a copy of `state` that was built from a snapshot, and the doubts about it."""
    snapshot = capture(state)
    assert not snapshot.problems
    heap = Heap(_storages(), isolated=True)
    heap.capture((), None)
    loaders.before_restore()
    copy = heap.restore(decode(snapshot.pages), ())
    return copy, loaders.after_restore()


def read(make_loader, *, epochs=2, restore_at=(), limit=None, on_epoch=lambda loader, epoch: None):
    """Return all batches as lists, and the doubts. A restore precedes each of the steps in `restore_at`."""
    torch.manual_seed(0)
    random.seed(0)
    np.random.seed(0)
    loader, batches, doubts = make_loader(), [], []
    for epoch in range(epochs):
        on_epoch(loader, epoch)
        iterator, end = iter(loader), limit and len(batches) + limit
        while len(batches) != end:
            if len(batches) in restore_at:
                (loader, iterator), doubt = restored((loader, iterator))
                doubts += [doubt] if doubt else []
            if (batch := next(iterator, None)) is None:
                break
            # Training draws from the generator that the sampler uses.
            batches.append(
                ((batch["x"] if isinstance(batch, dict) else batch).tolist(), torch.rand(()).item())
            )
    return batches, doubts


def assert_exact(make_loader, restore_at, **options):
    """Assert that a patched loader gives stock PyTorch's batches, also after restores. Returns the batches."""
    expected, _ = read(make_loader, **options)
    assert len(expected) > max(restore_at)
    with patched():
        actual, doubts = read(make_loader, restore_at=restore_at, **options)
    assert not doubts
    assert actual == expected
    return expected
