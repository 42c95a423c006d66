"""Caching of the dashboard's queries."""

from __future__ import annotations

import itertools
import threading

import pytest

from keepstep.dashboard.feed import Feed, UnavailableError
from keepstep.errors import KeepstepError

LONG_S = 3600.0


def test_value_is_loaded_again_only_for_a_new_key() -> None:
    feed = Feed(itertools.count(1).__next__, interval_s=LONG_S, backoff=0)
    assert [feed.get(key, patience_s=60) for key in "aabb"] == [1, 1, 2, 2]


def test_slow_load_runs_once_while_the_previous_value_is_served() -> None:
    loads, may_finish = itertools.count(1), threading.Semaphore(0)
    feed = Feed(lambda: may_finish.acquire(timeout=60) and next(loads), interval_s=LONG_S, backoff=0)
    with pytest.raises(UnavailableError, match="still loading"):
        feed.get("a", patience_s=0)
    may_finish.release()
    assert feed.get("a", patience_s=60) == 1
    assert [feed.get(key, patience_s=0) for key in "bbc"] == [1, 1, 1]
    may_finish.release(2)
    assert feed.get("c", patience_s=60) == 3


@pytest.mark.parametrize("error", [KeepstepError("gone"), KeyError("gone")])
def test_failure_is_reported_instead_of_an_old_value(error: Exception) -> None:
    answers: list[int | Exception] = [2, error, 1]

    def load() -> int:
        if isinstance(answer := answers.pop(), Exception):
            raise answer
        return answer

    feed = Feed(load, interval_s=LONG_S, backoff=0)
    assert feed.get("a", patience_s=60) == 1
    with pytest.raises(UnavailableError, match="gone"):
        feed.get("b", patience_s=60)
    assert feed.get("c", patience_s=60) == 2
