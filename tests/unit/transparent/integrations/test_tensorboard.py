"""The successive workers of a rank share one event file. Each has its own copy of the library's writer module."""

import contextlib
import importlib.util
import os

import pytest

from keepstep.patching.patches import Patches
from keepstep.transparent.integrations.tensorboard import TensorBoard
from tests.support.trackers import event_file_points


class Worker:
    """A rank, or with `state` its successor."""

    def __init__(self, resource, folder, state=None):
        specification = importlib.import_module(resource.module).__spec__
        self.module = importlib.util.module_from_spec(specification)
        specification.loader.exec_module(self.module)
        self.resource = resource()
        self.resource._install(self.module, Patches())
        if state is None:
            self.writer = self.module.EventFileWriter(str(folder))
        else:
            self.writer = object.__new__(self.module.EventFileWriter)
            self.resource.attach(self.writer, (str(folder), 10, 120, ""))
            self.resource.attach_library(state)

    def add(self, step, value=0, tag="loss"):
        summary = {"value": [{"tag": tag, "simple_value": value}]}
        self.writer.add_event(self.module.event_pb2.Event(step=step, summary=summary))

    def train(self, *steps, value=0):
        """Return the state at the commit point after the last of `steps`."""
        for step in steps:
            self.add(step, value)
            state = self.resource.describe_library()
        return state


@pytest.fixture
def resource():
    return TensorBoard


@pytest.fixture
def start(resource, tmp_path, monkeypatch):
    workers = []

    def start_worker(state=None, *, folder=tmp_path, host=None):
        monkeypatch.setattr("socket.gethostname", lambda: host or f"node{len(workers)}")
        workers.append(Worker(resource, folder, state))
        return workers[-1]

    yield start_worker
    for worker in workers:
        worker.writer.close()


def steps_by_file(folder):
    return [[step for step, _ in event_file_points(path, "loss")] for path in sorted(folder.iterdir())]


class TestEventFile:
    def test_events_are_written_by_the_commit_point(self, start, tmp_path):
        rank = start()
        for step in range(30):
            rank.add(step)
        state = rank.train(30)
        (path,) = tmp_path.iterdir()
        assert state == (
            (str(tmp_path), str(path), path.stat().st_size),
        )  # as in the snapshots of all releases
        assert steps_by_file(tmp_path) == [list(range(31))]

    @pytest.mark.parametrize("missing_bytes", [0, 1, 10, 25, 33])
    def test_a_replacement_continues_after_the_last_whole_record(self, start, tmp_path, missing_bytes):
        rank = start()
        state = rank.train(0, 1)
        ((_, path, size),) = rank.train(2, value=5)
        os.truncate(path, size - missing_bytes)
        start(state).train(2, 3)
        assert steps_by_file(tmp_path) == [[0, 1, 2, 3]]

    def test_a_script_can_replace_the_private_file_object(self, start, resource, tmp_path):
        rank = start()
        unopened = start(())  # as in a warm-up
        with contextlib.ExitStack() as files:
            for worker in (rank, unopened):
                if resource is TensorBoard:
                    path = worker.writer._file_name
                    records = worker.writer._async_writer._writer
                else:
                    path = worker.writer._ev_writer._file_name
                    records = worker.writer._ev_writer._py_recordio_writer
                records._writer.flush()
                records._writer = files.enter_context(open(path, "ab", buffering=0))
            state = rank.train(0)
            rank.train(1)
            rank.writer.close()
        unopened.resource.attach_library(state)
        unopened.train(1, 2)
        assert steps_by_file(tmp_path) == [[0, 1, 2]]

    def test_further_failures_repeat_no_step(self, start, tmp_path):
        state = start().train(0)
        start(state).train(1)
        state = start(state).train(1, 2)
        start(state).train(3)
        assert steps_by_file(tmp_path) == [[0, 1, 2, 3]]

    @pytest.mark.parametrize("thaws_before", [1, 3])
    def test_a_rank_that_was_only_frozen_repeats_no_step(self, start, tmp_path, thaws_before):
        frozen = start()
        replacement = start(frozen.train(0))
        for step in (1, 2, 3):
            if step == thaws_before:
                frozen.train(1, value=5)
                frozen.writer.close()
            replacement.train(step)
        assert steps_by_file(tmp_path) == [[0, 1, 2, 3]]

    def test_a_source_continues_after_its_lost_target(self, start, tmp_path):
        source = start()
        ((_, path, _),) = start(source.train(0)).train(1)
        with open(path, "ab") as file:
            file.write(b"torn")
        source.train(1, 2)
        assert steps_by_file(tmp_path) == [[0, 1, 2]]

    def test_a_resume_repeats_no_step_even_if_it_fails_while_catching_up(self, start, tmp_path):
        rank = start()
        checkpoint = rank.train(0)
        rank.train(1, 2, 3, 4)
        start(start(checkpoint).train(1, 2)).train(3, 4, 5)
        assert steps_by_file(tmp_path) == [[0, 1, 2, 3, 4, 5]]

    def test_a_resume_writes_a_curve_again_from_where_it_differs(self, start):
        rank = start()
        checkpoint = rank.train(0)
        rank.train(1, 2, 3)
        resumed = start(checkpoint)
        resumed.train(1)
        resumed.train(2, value=5)
        ((_, path, _),) = resumed.train(3)
        assert event_file_points(path, "loss")[4:] == [(2, 5), (3, 0)]

    def test_an_event_that_is_never_repeated_is_not_read_by_every_successor(self, start):
        rank = start()
        state = rank.train(0)
        rank.add(1, tag="hourly")
        rank.train(1)
        ((_, path, offset),) = start(state).train(1, 2)
        assert offset == os.path.getsize(path)

    def test_an_older_releases_snapshot_without_a_size_is_continued(self, start, tmp_path):
        ((folder, path, _),) = start().train(0)
        start(((folder, path, 0),)).train(0, 1)
        assert steps_by_file(tmp_path) == [[0, 1]]

    @pytest.mark.parametrize(
        ("damage", "expected"),
        [
            (lambda path, size: os.remove(path), [[2]]),
            (lambda path, size: os.truncate(path, size - 1), [[0], [2]]),
            (lambda path, size: os.truncate(path, size + 64), [[0, 1], [2]]),
        ],
        ids=["missing", "short", "zeros"],
    )
    def test_a_file_that_cannot_be_continued_gets_a_successor(self, start, tmp_path, damage, expected):
        state = ((_, path, size),) = start().train(0, 1)
        damage(path, size)
        start(state).train(2)
        assert steps_by_file(tmp_path) == expected

    def test_a_file_that_a_later_one_would_hide_gets_a_successor(self, start, tmp_path):
        checkpoint = start().train(0)
        start().train(1, 2)
        start(checkpoint).train(1, 2, 3)
        assert steps_by_file(tmp_path) == [[0], [1, 2], [1, 2, 3]]


def test_a_remote_run_gets_another_file(start, tmp_path):
    folder = f"file://{tmp_path}"
    rank = start(folder=folder)
    replacement = start(rank.train(0), folder=folder)
    replacement.train(1)
    rank.writer.flush()
    replacement.writer.flush()
    assert steps_by_file(tmp_path) == [[0], [1]]
