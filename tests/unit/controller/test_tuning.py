"""Event loop tuning (sleep only when busy) and garbage collector tuning (freeze survivors)."""

from __future__ import annotations

import gc
import selectors
import socket
import weakref
from collections.abc import Iterator
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from keepstep.controller import tuning
from keepstep.controller.tuning import PAUSE_S, BatchingSelector


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Install a fake clock that only `sleep` and the test advance. `slept` records each duration."""
    state = SimpleNamespace(now_s=0.0, slept=[])

    def sleep(duration_s: float) -> None:
        state.slept.append(duration_s)
        state.now_s += duration_s

    fake = SimpleNamespace(monotonic=lambda: state.now_s, sleep=sleep)
    monkeypatch.setattr(tuning, "time", fake)
    return state


@pytest.fixture
def selector(clock: SimpleNamespace) -> Iterator[BatchingSelector]:
    """Yield a selector with one socket that is always readable."""
    ours, theirs = socket.socketpair()
    with ours, theirs, BatchingSelector() as selector:
        selector.register(ours, selectors.EVENT_READ)
        theirs.send(b"x")
        yield selector


def receive_messages(selector: BatchingSelector, clock: SimpleNamespace, times: int) -> None:
    """Simulate this many messages within one second."""
    for _ in range(times):
        clock.now_s += 1 / times
        assert selector.select(0)


def test_busy_loop_sleeps_before_polling(selector: BatchingSelector, clock: SimpleNamespace) -> None:
    receive_messages(selector, clock, 2000)
    assert clock.slept == []  # polls with a zero timeout never sleep
    assert selector.select(None)
    assert clock.slept == [PAUSE_S]


def test_sleep_does_not_exceed_the_timeout(selector: BatchingSelector, clock: SimpleNamespace) -> None:
    receive_messages(selector, clock, 2000)
    selector.select(PAUSE_S / 4)
    assert clock.slept == [PAUSE_S / 4]


def test_quiet_loop_does_not_sleep(selector: BatchingSelector, clock: SimpleNamespace) -> None:
    receive_messages(selector, clock, 2000)
    receive_messages(selector, clock, 500)
    assert selector.select(None)
    assert clock.slept == []


def test_idle_select_waits_for_the_full_timeout(clock: SimpleNamespace) -> None:
    with (
        BatchingSelector() as selector,
        patch.object(selectors.DefaultSelector, "select", return_value=[]) as select,
    ):
        assert selector.select(0.05) == []
    select.assert_called_once_with(0.05)


class Cyclic:
    """An object in a reference cycle, like links and tasks."""

    def __init__(self) -> None:
        self.me = self


def is_tracked(thing: object) -> bool:
    return any(item is thing for item in gc.get_objects())


def test_full_collection_freezes_survivors():
    with tuning.short_gc_pauses():
        cyclic = Cyclic()
        gc.collect()
        assert not is_tracked(cyclic)
        assert is_tracked(Cyclic())  # new objects are still tracked
    assert is_tracked(cyclic)


@pytest.mark.slow
def test_frozen_garbage_is_collected_after_the_unfreeze_interval(monkeypatch):
    monkeypatch.setattr(tuning, "UNFREEZE_INTERVAL_S", 0.0)
    with tuning.short_gc_pauses():
        cyclic = Cyclic()
        gc.collect()
        gone = weakref.ref(cyclic)
        del cyclic
        gc.collect()
        assert gone() is None
