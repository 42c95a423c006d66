"""A wait for the GPU that runs within a capture has the outcome of one that runs before it."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from keepstep.transparent.device_wait import CaptureAbandoned, DeviceWait
from keepstep.transparent.snapshot import Heap
from tests.unit.transparent.snapshot.driver import InlineStorages


def heap_of(state):
    heap = Heap(InlineStorages(), isolated=True)
    heap.capture((), state)
    return heap


def restored(heap):
    return Heap(InlineStorages(), isolated=True).restore(heap.image(), ())


def test_change_by_another_thread_during_the_wait_is_captured():
    losses = []
    heap = heap_of(losses)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result(10)
        wait = DeviceWait(lambda: pool.submit(losses.append, 1.5).result(10) is None, is_deferred=True)
        heap.capture((), losses, wait.finish_within_capture)
    assert restored(heap) == [1.5]


def test_training_thread_alone_causes_no_second_walk(monkeypatch):
    monkeypatch.setattr(threading, "enumerate", lambda: [threading.current_thread()])
    wait = DeviceWait([True].pop, is_deferred=True)
    assert not wait.finish_within_capture()
    assert wait.finish()


def test_error_of_the_wait_reaches_the_script():
    def fail():
        raise RuntimeError("CUDA error")

    wait = DeviceWait(fail, is_deferred=True)
    with pytest.raises(CaptureAbandoned):
        heap_of([]).capture((), [], wait.finish_within_capture)
    with pytest.raises(RuntimeError, match="CUDA error"):
        wait.finish()


def test_heap_is_usable_after_an_abandoned_capture():
    state = [[1]]
    heap = heap_of(state)
    state[0] = [bytearray(b"new")]
    wait = DeviceWait([False].pop, is_deferred=True)
    with pytest.raises(CaptureAbandoned):
        heap.capture((), state, wait.finish_within_capture)
    assert not wait.finish()
    assert not heap.capture((), state).problems
    assert restored(heap) == state
