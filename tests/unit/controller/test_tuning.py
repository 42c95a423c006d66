"""When a busy loop waits for more to read, and that nobody else's loop does.

What has survived one full search for garbage is not searched again, until a long while later.
"""

from __future__ import annotations

import gc
import selectors
import socket
import time
import weakref
from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from keepstep.controller import tuning
from keepstep.controller.tuning import PAUSE_S, GatheringSelector


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """A clock that only sleeping moves, and the test. `slept`: how long, each time."""
    state = SimpleNamespace(now_s=0.0, slept=[])

    def sleep(duration_s: float) -> None:
        state.slept.append(duration_s)
        state.now_s += duration_s

    fake = SimpleNamespace(monotonic=lambda: state.now_s, sleep=sleep)
    monkeypatch.setattr(tuning, "time", fake)
    return state


@pytest.fixture
def selector(clock: SimpleNamespace) -> Iterator[GatheringSelector]:
    """It watches one socket that always has something to say."""
    ours, theirs = socket.socketpair()
    with ours, theirs, GatheringSelector() as selector:
        selector.register(ours, selectors.EVENT_READ)
        theirs.send(b"x")
        yield selector


def speak(selector: GatheringSelector, clock: SimpleNamespace, times: int) -> None:
    """So many messages within a second."""
    for _ in range(times):
        clock.now_s += 1 / times
        assert selector.select(0)


def test_a_busy_loop_lets_messages_gather(selector: GatheringSelector, clock: SimpleNamespace) -> None:
    speak(selector, clock, 2000)
    assert clock.slept == []  # there was something to do all the time
    assert selector.select(None)
    assert clock.slept == [PAUSE_S]


def test_a_timer_is_not_missed(selector: GatheringSelector, clock: SimpleNamespace) -> None:
    speak(selector, clock, 2000)
    selector.select(PAUSE_S / 4)
    assert clock.slept == [PAUSE_S / 4]


def test_a_loop_that_is_seldom_spoken_to_wakes_at_once(
    selector: GatheringSelector, clock: SimpleNamespace
) -> None:
    speak(selector, clock, 2000)
    speak(selector, clock, 500)
    assert selector.select(None)
    assert clock.slept == []


def test_nothing_to_read_is_waited_for_as_long_as_was_said(clock: SimpleNamespace) -> None:
    with GatheringSelector() as selector:
        before_s = time.monotonic()
        assert selector.select(0.05) == []
        assert time.monotonic() - before_s >= 0.05


class Known:
    """Something that refers to itself, as links and tasks do."""

    def __init__(self) -> None:
        self.me = self


def searched(thing: object) -> bool:
    return any(one is thing for one in gc.get_objects())


def test_a_full_search_looks_at_what_lives_only_once():
    with tuning.short_pauses():
        known = Known()
        gc.collect()
        assert not searched(known)
        assert searched(Known())  # what is new still is
    assert searched(known)


def test_what_has_ended_meanwhile_is_found_at_the_next_whole_search(monkeypatch):
    monkeypatch.setattr(tuning, "LOOK_AGAIN_S", 0.0)
    with tuning.short_pauses():
        known = Known()
        gc.collect()
        gone = weakref.ref(known)
        del known
        gc.collect()
        assert gone() is None
