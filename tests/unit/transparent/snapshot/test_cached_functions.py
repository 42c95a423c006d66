"""Restoring the entries of `functools.lru_cache`."""

import functools
import itertools

import pytest

from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot.type_rules.caches import CachedFunctions, only_result, set_only_result


def cached_counter(start, **options):
    numbers = itertools.count(start)
    return functools.lru_cache(**options)(lambda *args, **kwargs: next(numbers))


@pytest.mark.parametrize("maxsize", [None, 8])
@pytest.mark.parametrize("typed", [False, True])
def test_restored_entries_replace_those_of_the_warm_up(maxsize, typed):
    source = cached_counter(0, maxsize=maxsize, typed=typed)
    target = cached_counter(100, maxsize=maxsize, typed=typed)
    assert [source("a"), source(1, 2), source(1, scale=2)] == [0, 1, 2]
    assert [target("a"), target("stale")] == [100, 101]
    CachedFunctions().restore(target, CachedFunctions().capture(source))
    assert [target("a"), target(1, 2), target(1, scale=2), target("stale")] == [0, 1, 2, 102]


@pytest.mark.parametrize("result", ["restored", cpython.EMPTY], ids=["built", "unbuilt"])
def test_singleton_of_the_warm_up_is_replaced(result):
    singleton = functools.cache(lambda: "warm-up")
    singleton()
    set_only_result(singleton, result)
    assert only_result(singleton) is result
