"""A rank's status and a replacement's incident agree on whether a snapshot is verified."""

import random
from types import SimpleNamespace

import numpy
import pytest
import torch

from keepstep.transparent.snapshot import Heap, assumptions
from keepstep.transparent.snapshot.large_data import bulk
from keepstep.transparent.snapshot.walker import HeapWalker
from tests.unit.transparent.snapshot.driver import InlineStorages

TABLES = 20
TABLE_COST_S = 0.001  # so all of them fit the allowance of a step of 1.9 s


class AssumedStorages(InlineStorages):
    """Assumes every storage to be constant."""

    def __init__(self):
        self.described = []

    def describe(self, storage, tensor, *aliases):
        self.described.append(super().describe(storage, tensor, *aliases))
        return self.described[-1]

    def assumed_arrays(self):
        return tuple(self.described)


def new_heap(storages):
    heap = Heap(storages, isolated=True)
    heap._walker = HeapWalker(storages, isolated=False)
    return heap


def incident_reason(heap):
    return assumptions.assumptions_of(heap.image(), lambda _: True, "").unverified


@pytest.fixture
def step(monkeypatch):
    """Return a function that captures large tables after a step of some length, and returns the heap."""
    clock = SimpleNamespace(now_s=0.0)
    monkeypatch.setattr(bulk, "time", SimpleNamespace(perf_counter=lambda: clock.now_s))
    heap = new_heap(InlineStorages())
    tables = {"tables": [[{"row": row} for row in range(bulk.LARGE)] for _ in range(TABLES)]}

    def step(duration_s):
        clock.now_s += duration_s
        for pool in heap._walker.capture.bulk._presumed_constant():
            pool.cost_s = TABLE_COST_S
        assert not heap.capture([], tables).problems
        return heap

    return step


def test_status_agrees_with_the_incident_while_the_unchecked_data_keeps_changing(step):
    durations = random.Random(0)
    verdicts = []
    for _ in range(40):
        heap = step(durations.uniform(0.1, 2.5))
        verdicts.append(heap.why_unverified() is None)
        assert verdicts[-1] == (not incident_reason(heap))
    assert set(verdicts[bulk.FULL_CHECKS + 1 :]) == {True, False}


def test_names_of_changing_data_are_seldom_looked_up(step):
    durations = random.Random(0)
    reasons = {step(durations.uniform(0.1, 1.2)).why_unverified() for _ in range(100)} - {None}
    assert 1 <= len(reasons) <= 4
    assert all("tables" in reason for reason in reasons)


def test_short_step_leaves_the_job_verified(step):
    assert not any(step(0.01 if number == 9 else 2.0).why_unverified() for number in range(12))


def test_noise_near_the_allowance_does_not_change_the_status(step):
    durations = random.Random(0)
    assert not any(step(durations.uniform(1.8, 2.0)).why_unverified() for _ in range(40))


def test_lasting_shorter_steps_end_the_whole_checks(step):
    for duration_s in [2.0] * 20 + [0.5] * 10:
        heap = step(duration_s)
    assert "could not be checked" in heap.why_unverified()


@pytest.mark.parametrize("is_writeable", [True, False])
@pytest.mark.parametrize("make", [numpy.full, lambda size, value: torch.full((size,), value).numpy()])
def test_new_assumed_array_counts_at_once_if_it_is_writeable(make, is_writeable, monkeypatch):
    storages = AssumedStorages()
    heap = new_heap(storages)
    if not is_writeable:
        monkeypatch.setattr(heap, "image", lambda: pytest.fail("the snapshot was decoded"))
    for number in range(3):
        storages.described.clear()
        batch = make(100_000, float(number))
        if not is_writeable:
            batch.flags.writeable = False
        assert not heap.capture([], {"batch": batch}).problems
        assert ("batch" in (heap.why_unverified() or "")) == is_writeable
