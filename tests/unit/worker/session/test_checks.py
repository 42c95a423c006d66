"""A state record that cannot be saved is rejected in the first steps, and later ends protection but not
training.
"""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

from keepstep.core.events import SelfCheckFailed, SelfCheckPassed
from keepstep.errors import UsageError
from keepstep.model_aware.state.recorder import StateRecorder
from keepstep.model_aware.state.registry import Protected
from keepstep.wire.memory.shared_memory import WorkerSegment
from keepstep.worker.session.checks import SUCCESSES_TO_PASS, Checks

LINEAGE = "0" * 32


class Rank:
    """A recorder with a per-rank dict, and the events that its checks sent."""

    def __init__(self, folder: Path, limit: int = 64 << 10) -> None:
        self.events: list[object] = []
        self.own = {"text": ""}
        protected = Protected()
        protected.add_per_rank(own=self.own)
        self.segment = WorkerSegment.create(str(folder / "page"), 7, 1 << 20)
        self.recorder = StateRecorder(
            self.segment, protected, limit, Checks(7, self.events.append, lambda text: None)
        )

    def step(self, number: int) -> None:
        self.recorder.write_barrier(number, LINEAGE, None, 0)


def test_oversized_record_is_rejected_early_and_ends_protection_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("keepstep.model_aware.state.recorder.MAX_STATE_BYTES", 1 << 16)
    rank = Rank(tmp_path)
    rank.own["text"] = "x" * 100_000
    with pytest.raises(UsageError, match="keep bulk data in files"):
        rank.step(2)
    rank.own["text"] = ""
    rank.step(9)
    assert rank.events == [] and rank.segment.sums().record_bytes > 0
    rank.own["text"] = "x" * 100_000
    for number in range(10, 13):
        rank.step(number)
    [failed] = rank.events
    assert isinstance(failed, SelfCheckFailed) and failed.worker == 7 and failed.step == 10
    assert "the limit is 65536" in failed.reason and "per rank own" in failed.reason


def test_full_shared_memory_is_reported_once_and_cleared_after_successful_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rank = Rank(tmp_path)
    rank.step(1)

    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(rank.segment, "write_record", full)
        for number in (2, 3):
            rank.step(number)
    assert [type(event) for event in rank.events] == [SelfCheckFailed]
    for number in range(4, 4 + SUCCESSES_TO_PASS - 1):
        rank.step(number)
    assert len(rank.events) == 1, "one success must not clear the failure"
    rank.step(99)
    assert rank.events[1:] == [SelfCheckPassed(worker=7, check="record")]


def test_check_that_keeps_failing_reports_a_new_cause() -> None:
    events = []
    checks = Checks(7, events.append, lambda line: None)
    for step in range(40):
        checks.failed("record", "a thread runs" if step < 3 else f"step {step} cannot be stored", step)
    assert [event.reason for event in events] == ["a thread runs", "step 10 cannot be stored"]
