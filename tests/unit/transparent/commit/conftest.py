"""Fixtures that build a `Rank`."""

import functools

import pytest

from keepstep.transparent.deferred import until_backward
from tests.unit.transparent.commit.rank import Rank


@pytest.fixture
def make_rank(monkeypatch, tmp_path):
    yield functools.partial(Rank, monkeypatch, tmp_path)
    until_backward.discard()


@pytest.fixture
def rank(make_rank):
    return make_rank()
