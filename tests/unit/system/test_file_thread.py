"""Calls on log files keep their order, and blocked storage does not hold up their callers."""

from __future__ import annotations

import threading
from functools import partial
from types import SimpleNamespace

import pytest

from keepstep import clock
from keepstep.system import file_thread
from keepstep.system.file_thread import FileThread

LONG_S = 3600.0  # a caller that waits for this long fails by the test's timeout
pytestmark = pytest.mark.timeout(60)


@pytest.fixture
def storage():
    """Return an event for which a blocked call waits."""
    return threading.Event()


@pytest.fixture
def thread(storage, monkeypatch):
    monkeypatch.setattr(file_thread, "WAIT_S", LONG_S)
    thread = FileThread("test")
    thread.start()
    yield thread
    storage.set()
    assert thread.stop(20)


@pytest.fixture
def blocked(thread, storage, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(file_thread, "WAIT_S", 0.01)
        thread.run(storage.wait)
    return thread


def test_caller_waits_for_healthy_storage(thread):
    written = []
    thread.run(lambda: written.append(threading.Event().wait(0.01)))
    assert written


def test_calls_behind_a_blocked_one_are_queued_in_order_up_to_the_limit(blocked, storage):
    written = []
    half_bytes = file_thread.MAX_BACKLOG_BYTES // 2
    assert [blocked.run(partial(written.append, line), half_bytes) for line in "abc"] == [True, True, False]
    blocked.poll(partial(written.append, "skipped"))
    assert not blocked.stop(0.01) and not written
    storage.set()
    assert blocked.stop(20) and written == ["a", "b"]


def test_slow_storage_gets_only_a_short_wait(thread, storage, monkeypatch):
    times_s = [0.0]
    monkeypatch.setattr(file_thread, "clock", SimpleNamespace(running_s=lambda: times_s[-1], wait=clock.wait))
    for _ in range(8):
        thread.run(lambda: times_s.append(times_s[-1] + 0.3))
    assert thread.run(storage.wait) and not thread.is_idle


def test_call_may_queue_another(thread):
    done = threading.Event()
    thread.run(partial(thread.run, done.set))
    assert done.wait(20)


def test_failed_call_is_logged(thread, caplog):
    thread.run(lambda: 1 / 0)
    assert "ZeroDivisionError" in caplog.text and thread.is_idle
