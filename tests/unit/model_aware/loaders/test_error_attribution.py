"""Errors in the data package's helpers are Keepstep's, unless they occur while the script's data is loaded."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from torch.utils.data import DataLoader, WeightedRandomSampler

from keepstep.model_aware.loaders import batches, indices, loader_workers, samplers
from keepstep.model_aware.loaders.map_style import Cursor
from keepstep.worker.process.errors.error_origin import is_internal

BAD: Any = None
ROWS: Any = [0, 1]
CALLS: dict[str, tuple[Callable[[], Any], bool]] = {
    "batches": (lambda: batches._versions(BAD), True),
    "indices": (lambda: len(indices.IndexSource(BAD, "sampler")), True),
    "samplers": (lambda: samplers.sampler_chain(BAD), True),
    "loader_workers": (lambda: loader_workers._seed_and_unwrap([], 0, 0, None, ""), True),
    "the script's sampler": (
        lambda: Cursor(DataLoader(ROWS, sampler=WeightedRandomSampler([-1.0, 1.0], 2))).next_batch(),
        False,
    ),
}


@pytest.mark.parametrize("case", CALLS)
def test_error_origin(case: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("multiprocessing.process._current_process._config", {})
    call, internal = CALLS[case]
    with pytest.raises((TypeError, AttributeError, RuntimeError)) as caught:
        call()
    assert is_internal(caught.value) is internal
