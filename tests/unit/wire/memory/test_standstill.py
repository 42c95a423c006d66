"""The wait for a standstill, on real segments and a clock that the test advances."""

from types import SimpleNamespace

import pytest

from keepstep.core.worker.standstill import DEADLINE_S, LONG_QUIET_S, QUIET_S, CollectiveActivity
from keepstep.wire.memory import shared_memory, standstill
from keepstep.wire.memory.shared_memory import WorkerSegment, segment_path
from keepstep.wire.memory.standstill import PAUSE_S, StandstillWait

BEGAN_S = 1000.0


class Node:
    """Workers 0 and 1 have communicators of generation 0, worker 2 of generation 1, and worker 3 has none."""

    def __init__(self, folder):
        self.folder = folder
        self.now_s = BEGAN_S
        self.warnings = []
        self.segments = [
            WorkerSegment.create(str(segment_path(folder, worker)), worker) for worker in range(4)
        ]
        for segment, generation in zip(self.segments, (0, 0, 1), strict=False):
            segment.nccl_generation = generation
        self.answer(0, 1, 2, changed_s=BEGAN_S)

    def answer(self, *workers, changed_s):
        for worker in workers:
            self.segments[worker].collective_activity = CollectiveActivity(
                sampled_s=self.now_s, changed_s=changed_s, quiet_s=QUIET_S
            )

    def sleep(self, duration_s):
        self.now_s += duration_s

    def waited_s(self, on_poll, generation=0):
        StandstillWait("it exits", generation, self.warnings.append).run(self.folder, on_poll=on_poll)
        return pytest.approx(self.now_s - BEGAN_S, abs=0.05)

    def paused(self):
        return [segment.worker for segment in self.segments if segment.are_launches_paused()]


@pytest.fixture
def node(tmp_path, monkeypatch):
    node = Node(tmp_path)
    clock = SimpleNamespace(
        monotonic=lambda: node.now_s, monotonic_ns=lambda: int(node.now_s * 1e9), sleep=node.sleep
    )
    for module in (standstill, shared_memory):
        monkeypatch.setattr(module, "time", clock)
    yield node
    for segment in node.segments:
        segment.close()


def test_wait_concerns_only_the_workers_of_its_generation(node):
    def on_poll():
        node.answer(0, 1, changed_s=BEGAN_S)
        node.answer(2, changed_s=node.now_s)

    assert node.waited_s(on_poll) == QUIET_S
    assert (node.paused(), node.warnings) == ([0, 1], [])


def test_wait_without_a_generation_pauses_all_that_have_communicators(node):
    node.waited_s(lambda: node.answer(0, 1, 2, changed_s=BEGAN_S), generation=None)
    assert node.paused() == [0, 1, 2]


def test_pause_ends_by_itself_or_with_its_generation(node):
    node.waited_s(lambda: node.answer(0, 1, changed_s=BEGAN_S))
    node.segments[1].nccl_generation = 1
    assert node.paused() == [0]
    node.sleep(PAUSE_S + 0.001)
    assert node.paused() == []


def test_collectives_that_go_on_end_the_wait_at_its_deadline_with_a_warning(node):
    assert node.waited_s(lambda: node.answer(0, 1, changed_s=node.now_s)) == DEADLINE_S
    [warning] = node.warnings
    assert warning.startswith(
        "it exits although the collectives of this node have not come to a standstill within 5 s"
    )


def test_worker_without_an_answer_is_named(node):
    assert node.waited_s(lambda: node.answer(0, changed_s=BEGAN_S)) == LONG_QUIET_S
    [warning] = node.warnings
    assert warning.startswith("it exits without an answer from worker 1,")


def test_worker_that_has_died_is_no_longer_awaited(node):
    def on_poll():
        node.answer(0, changed_s=BEGAN_S)
        node.segments[1].nccl_generation = None

    assert (node.waited_s(on_poll), node.warnings) == (QUIET_S, [])


def test_samples_do_not_count_after_the_pause_has_lapsed(node):
    wait = StandstillWait("it exits", 0, node.warnings.append)
    assert not wait.is_over(node.segments)
    node.sleep(QUIET_S)
    node.answer(0, 1, changed_s=BEGAN_S)
    node.sleep(PAUSE_S)
    assert not wait.is_over(node.segments)
    node.answer(0, 1, changed_s=BEGAN_S)
    assert wait.is_over(node.segments)


def test_unreadable_segment_is_left_out(node):
    segment_path(node.folder, 9).write_bytes(b"")
    assert node.waited_s(lambda: node.answer(0, 1, changed_s=BEGAN_S)) == QUIET_S


def test_missing_folder_ends_the_wait_at_once(node):
    node.folder /= "removed"
    assert node.waited_s(lambda: None) == 0
