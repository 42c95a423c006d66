"""A worker's samples and pauses, with a real segment and thread. tests/cuda has real communicators."""

import os
import threading
import time
from unittest.mock import Mock

import pytest

from keepstep.core.worker.standstill import IDLE_QUIET_S, QUIET_S
from keepstep.wire.memory import standstill as waits
from keepstep.wire.memory.shared_memory import WorkerSegment, segment_path
from keepstep.worker.process import standstill
from keepstep.worker.process.standstill import CollectiveSample, CollectiveSampler
from tests.support.waiting import wait_until


@pytest.fixture
def segment(tmp_path):
    # It stays open, because the sampler's thread never ends.
    return WorkerSegment.create(str(segment_path(tmp_path, 0)), 0)


@pytest.fixture
def lines():
    return []


@pytest.fixture
def sampler(segment, lines):
    sampler = CollectiveSampler()
    sampler.attach(segment, os.open, lines.append)
    return sampler


def communicators(sample=lambda: CollectiveSample("idle", IDLE_QUIET_S)):
    return Mock(aborting=threading.Event(), sample_collectives=Mock(side_effect=sample))


def test_healthy_worker_answers_without_querying_its_gpu(sampler, segment, monkeypatch):
    monkeypatch.setattr(standstill, "INTERVAL_S", 0.05)
    healthy = communicators()
    sampler.watch(healthy)
    first_s = segment.collective_activity.sampled_s
    assert first_s > 0
    wait_until(lambda: segment.collective_activity.sampled_s > first_s + 0.1, 30, "further samples")
    healthy.sample_collectives.assert_not_called()
    assert not sampler.is_paused


def test_segment_shows_the_oldest_generation_that_is_not_aborted(sampler, segment):
    old, new = communicators(), communicators()
    shown = [segment.nccl_generation]
    for generation, each in enumerate([old, new]):
        segment.generation = generation
        sampler.watch(each)
        shown.append(segment.nccl_generation)
    for each in (old, new):
        each.aborting.set()
        sampler.release(each)
        sampler.watch(each)  # a launch that has raced with the abort
        shown.append(segment.nccl_generation)
    assert shown == [None, 0, 0, 1, None]
    assert not sampler.has_communicators


def test_exit_follows_the_last_change(sampler, lines):
    remaining = iter([3, 2, 1])
    sampler.watch(communicators(lambda: CollectiveSample(next(remaining, 0), 0.2)))
    sampler.wait_before_exit()
    assert (list(remaining), lines, sampler.is_paused) == ([], [], True)


def test_failed_gpu_counts_as_idle(sampler, segment, lines):
    sampler.watch(communicators(RuntimeError("CUDA error")))
    sampler.wait_before_exit()
    assert (segment.collective_activity.quiet_s, lines) == (IDLE_QUIET_S, [])


def test_blocked_query_cannot_keep_the_worker_from_its_abort(sampler, lines, monkeypatch):
    monkeypatch.setattr(waits, "DEADLINE_S", 0.1)
    returns = threading.Event()
    blocked = communicators(lambda: returns.wait() and CollectiveSample("idle", QUIET_S))
    sampler.watch(blocked)
    blocked.aborting.set()
    try:
        sampler.release(blocked)
    finally:
        returns.set()
    [line] = lines
    assert line.startswith("warning: NCCL is aborted although the collectives")


def test_launch_waits_until_the_pause_ends_or_an_abort_begins(sampler, segment):
    paused = communicators()
    sampler.watch(paused)
    until_s = time.monotonic() + 0.1
    segment.pause_launches(0, until_s)
    sampler.wait_while_paused(paused)
    assert not segment.are_launches_paused()
    segment.pause_launches(0, until_s + 3600)
    paused.aborting.set()
    sampler.wait_while_paused(paused)
    assert segment.are_launches_paused()
    segment.pause_launches(0, 0.0)


def test_forked_child_does_not_wait_or_change_its_parents_segment(sampler, segment):
    inherited = communicators()
    sampler.watch(inherited)
    sampler.forget_in_child()
    sampler.wait_before_exit()
    sampler.release(inherited)
    assert (segment.nccl_generation, segment.are_launches_paused()) == (0, False)
