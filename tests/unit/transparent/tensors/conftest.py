"""Frees the ranks of each test."""

from __future__ import annotations

import pytest

from tests.support.tensor_ranks import stop_ranks


@pytest.fixture(autouse=True)
def _free_ranks():
    yield
    stop_ranks()
