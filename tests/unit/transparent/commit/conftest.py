"""Fixtures that build a `Rank`."""

import functools

import pytest

from tests.unit.transparent.commit.rank import Rank


@pytest.fixture
def make_rank(monkeypatch, tmp_path):
    return functools.partial(Rank, monkeypatch, tmp_path)


@pytest.fixture
def rank(make_rank):
    return make_rank()
