"""The recorder's rollback snapshot and size limit."""

from __future__ import annotations

from pathlib import Path

import pytest

from keepstep.errors import UsageError
from keepstep.model_aware.state.recorder import StateRecorder
from keepstep.model_aware.state.registry import Protected
from keepstep.wire.memory.shared_memory import WorkerSegment
from keepstep.worker.session.checks import Checks


def test_rollback_applies_only_to_its_own_step_and_not_after_a_transfer(tmp_path: Path) -> None:
    own = {"seen": 1}
    protected = Protected()
    protected.add_per_rank(own=own)
    page = WorkerSegment.create(str(tmp_path / "page"), 0, 1 << 20)
    recorder = StateRecorder(page, protected, 1 << 16, Checks(0, lambda event: None, lambda text: None))

    recorder.save_snapshot(5)
    own["seen"] = 2
    recorder.rollback(4)
    assert own["seen"] == 2, "the snapshot is of another step"
    recorder.rollback(5)
    assert own["seen"] == 1

    own["seen"] = 3  # state from a replica, at the same step
    recorder.forget()
    recorder.rollback(5)
    assert own["seen"] == 3


def test_state_that_outgrew_the_limit_is_rejected_when_the_loop_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("keepstep.model_aware.state.recorder.MAX_STATE_BYTES", 1 << 16)
    own = {"cache": b""}
    protected = Protected()
    protected.add_per_rank(own=own)
    page = WorkerSegment.create(str(tmp_path / "page"), 0, 1 << 20)
    recorder = StateRecorder(page, protected, 1 << 16, Checks(0, lambda event: None, lambda text: None))
    own["cache"] = bytes(1 << 17)
    with pytest.raises(UsageError, match=r"the limit is 65536.*largest: per rank own"):
        recorder.write_start(0, "a" * 32, None, 0)
