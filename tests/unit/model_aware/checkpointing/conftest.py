"""Shared setup of the tests that save model-aware checkpoints in this process."""

import pytest

from keepstep.checkpoint.weight_search import WeightSearch


@pytest.fixture(autouse=True)
def _no_script_variables(monkeypatch):
    """Each save searches the script's variables for weights. Here those would be all of pytest's objects."""
    monkeypatch.setattr(WeightSearch, "search_thread", lambda *_: None)
