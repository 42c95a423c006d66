"""Timestamps keep their age across unrelated clocks and are never placed in the future."""

from __future__ import annotations

import pytest

from keepstep.core.events import FailureReported, WorkerExited
from keepstep.wire.times import to_local_time, to_relative_time


def test_timestamp_keeps_its_age_across_clocks() -> None:
    event = WorkerExited(worker=1, status=-9, first_evidence_s=1_000_000.0)
    sent = to_relative_time(event, 1_000_002.5)
    assert sent.first_evidence_s == -2.5
    assert to_local_time(sent, 40.0).first_evidence_s == pytest.approx(37.5)


def test_future_timestamp_is_clamped() -> None:
    event = WorkerExited(worker=1, status=-9, first_evidence_s=7.0)
    assert to_relative_time(event, 3.0).first_evidence_s == 0.0
    assert to_local_time(event, 3.0).first_evidence_s == 3.0


def test_message_without_a_timestamp_is_unchanged() -> None:
    plain = FailureReported(worker=1, generation=0, reason="r")
    unknown = WorkerExited(worker=1, status=0)
    for message in (plain, unknown):
        assert to_relative_time(message, 5.0) is message is to_local_time(message, 5.0)
