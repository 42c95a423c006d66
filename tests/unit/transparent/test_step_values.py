"""What a rank leaves of a step, and what its successor makes of it."""

import dataclasses
import inspect
import os
import threading
from collections import UserDict
from unittest import mock

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, default_collate

from keepstep.core.repeated_step import GRADIENT_SUMS, MAX_VALUES, StepComparison, differs_clearly
from keepstep.errors import ProtectionError
from keepstep.patching.patches import Patches
from keepstep.transparent import step_values, unprotected
from keepstep.transparent.snapshot.interpreter.thread_survey import relevant_frames
from keepstep.transparent.step_values import StepRecorder, data_checksum
from keepstep.wire.memory.shared_memory import WorkerSegment
from keepstep.wire.memory.step_values import unpack_step_values
from keepstep.worker.session.inexact import InexactReasons

LINEAGE = "a" * 32


def session_with(segment):
    session = mock.Mock(segment=segment, inexact=InexactReasons())
    session.machine.lineage.digest = LINEAGE
    session.link.fetch = lambda *_, lineage, timeout_s: mock.Mock(data=segment.step_values(lineage))
    return session


def left_in(segment):
    return unpack_step_values(segment.step_values(LINEAGE))


@pytest.fixture
def session(tmp_path, monkeypatch):
    monkeypatch.setattr(step_values, "_SITE_FRAMES", 1)  # a test calls its attempts from different lines
    with WorkerSegment.create(str(tmp_path / "segment"), 0) as segment:
        yield session_with(segment)


def started(session):
    recorder = StepRecorder()
    recorder.begin_segment(session, is_repeated=True)
    return recorder


def attempt(session, *losses, gradient=None, recorder=None):
    recorder = recorder or started(session)
    optimizer = mock.Mock(param_groups=[{"params": [mock.Mock(grad=gradient, decoupled_grad=None)]}])
    for loss in losses:
        recorder.add_batch(torch.ones(2, 2))
        recorder.add_loss(loss)
    recorder.end_segment(optimizer)
    recorder.leave_gradients(optimizer)
    return recorder.take_comparison()


def test_second_successor_compares_with_the_first_attempt(session):
    assert attempt(session, 1.0) is None
    assert attempt(session, 2.0).loss_difference == attempt(session, 2.0).loss_difference == 0.5


def test_attempt_with_a_doubtful_loader_is_no_first_attempt(session):
    session.inexact.other_batches.append(7)
    assert attempt(session, 1.0) is attempt(session, 1.0) is None


def test_largest_record_fits_and_says_that_it_is_truncated(session):
    losses = [1.0] * (3 * MAX_VALUES)
    gradient = torch.arange(3000.0).view(30, 100)
    attempt(session, *losses, gradient=gradient)
    assert len(left_in(session.segment).gradients) == GRADIENT_SUMS
    assert attempt(session, *losses, gradient=gradient.T.contiguous().T) == StepComparison(
        batches_differ=False, loss_difference=0, gradient_difference=0, is_truncated=True
    )
    assert differs_clearly(attempt(session, *losses, gradient=-gradient.bfloat16()))


def test_values_of_another_lineage_are_not_compared(session):
    attempt(session, 1.0)
    session.machine.lineage.digest = "b" * 32
    assert attempt(session, 2.0) is None


def test_torn_values_are_not_compared(session):
    attempt(session, 1.0)
    descriptor = session.segment.fileno()
    os.pwrite(descriptor, b"torn", os.pread(descriptor, 4096, 0).index(session.segment.step_values(LINEAGE)))
    assert attempt(session, 2.0) is None


def test_other_threads_leave_nothing(session):
    thread = threading.Thread(target=started(session).add_loss, args=(1.0,))
    thread.start()
    thread.join()
    assert session.segment.step_values(LINEAGE) is None


def test_step_with_unordered_batches_leaves_nothing(session):
    recorder = started(session)
    recorder.add_batch(torch.ones(2, 2), is_ordered=False)
    attempt(session, 1.0, recorder=recorder)
    assert session.segment.step_values(LINEAGE) is None


@pytest.mark.parametrize("earlier", [[-1e-3], [65536.0] + [1e-3] * 200], ids=["signed", "converged"])
def test_noise_of_a_loss_near_zero_is_no_difference(session, earlier):
    recorder = StepRecorder()
    for loss in (*earlier, 1e-3):
        recorder.begin_segment(session)
        attempt(session, loss, recorder=recorder)
    assert not differs_clearly(attempt(session, 3e-3))


@pytest.mark.parametrize("is_repeated", [False, True])
def test_new_samples_are_reported_even_without_the_first_attempt(session, is_repeated):
    recorder = StepRecorder()
    recorder.begin_segment(session, is_repeated=is_repeated)
    recorder.end_segment(None, has_samples=True)
    assert recorder.take_comparison() == (StepComparison(has_new_samples=True) if is_repeated else None)


def test_failed_lookup_only_logs(session):
    session.link.fetch = mock.Mock(side_effect=ProtectionError("no reply"))
    assert attempt(session, 1.0) is None
    session.log_exception.assert_called_once()


@pytest.fixture
def patched_loaders(session, monkeypatch):
    monkeypatch.setattr(step_values, "torch_patches", patches := Patches())
    monkeypatch.setattr(step_values, "recorder", started(session))
    monkeypatch.setattr(step_values, "scope", mock.Mock())
    step_values.install()
    yield
    patches.remove()


def test_thread_survey_sees_the_code_below_a_recorded_loader(patched_loaders):
    def is_seen(_):
        frames = [entry.frame for entry in reversed(inspect.stack(context=0))]
        return frames[-1] in relevant_frames(frames)

    assert list(DataLoader([0], collate_fn=is_seen)) == [True]


def test_end_of_protection_removes_the_loaders_wrapper(patched_loaders, monkeypatch):
    for name in ("scope", "backward_loss", "interception", "tasks", "sandbox", "input_recorder", "discovery"):
        monkeypatch.setattr(unprotected, name, mock.Mock())
    iterator_class = type(iter(DataLoader([0])))
    original = iterator_class.__next__.__wrapped__
    inspect.unwrap(unprotected.remove_hooks)()
    assert iterator_class.__next__ is original


def test_loader_without_workers_is_recorded(session, patched_loaders):
    batches = list(DataLoader(torch.arange(12).view(4, 3), batch_size=2))
    assert [entry.value for entry in left_in(session.segment).batches] == list(map(data_checksum, batches))


@dataclasses.dataclass(slots=True)
class Slotted:
    content: object

    def __getattr__(self, name):
        raise AssertionError(name)


@pytest.mark.parametrize("wrap", [dict, UserDict, Slotted])
def test_checksum_counts_data_but_no_times_or_paths(wrap):
    def checksum(token, time_ns):
        example = {
            "tokens": torch.full((8,), token),
            "s": time_ns / 1e9,
            "ns": time_ns,
            "path": f"/{time_ns}",
        }
        batch = default_collate([example] * 300)
        return data_checksum(
            wrap({**batch, "names": np.full((2, 2), str(time_ns)), "lock": threading.Lock()})
        )

    assert checksum(1, 1) == checksum(1, 2) != checksum(2, 1)


def test_batch_without_data_has_no_checksum():
    batch = ["text", torch.tensor([os.getpid()]), torch.ones(2, 2, device="meta")]
    batch.append(batch)
    assert data_checksum(batch) is None


def test_checksum_reads_little_of_a_huge_batch():
    assert data_checksum(torch.ones(()).expand(1 << 20, 1 << 20))
