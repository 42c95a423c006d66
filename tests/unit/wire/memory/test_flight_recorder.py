"""The flight recorder's entries are readable by another process, even after the writer is killed."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from keepstep.errors import WireError
from keepstep.wire.memory import flight_recorder
from keepstep.wire.memory.flight_recorder import (
    CODES,
    KEPT_CALLS,
    MAX_GROUPS,
    FlightRecorder,
    group_label,
    read,
    waited_ns,
)
from keepstep.worker.groups import fake_collectives
from tests.support.work import lines_run


@pytest.fixture
def recorder(tmp_path: Path) -> FlightRecorder:
    return FlightRecorder.create(str(tmp_path / "worker-3.ring"), 3)


def test_every_supported_collective_has_a_code() -> None:
    assert set(fake_collectives.FAKES) <= set(CODES)


def test_calls_are_numbered_and_marked_when_they_end(recorder: FlightRecorder) -> None:
    group = recorder.add_group()
    assert group is not None
    group.begin(2, "0-1#0", "0-1", 2, 1)
    first = group.enter(CODES["allreduce"], 400)
    second = group.enter(CODES["broadcast"], 8)
    group.ended(first)
    (log,) = read(recorder.copy())
    assert (log.label, log.size, log.group_rank, log.entered(2)) == ("0-1", 2, 1, 2)
    one, two = log.calls
    assert (one.operation, one.bytes, one.sequence, one.generation) == ("allreduce", 400, 1, 2)
    assert one.ended_ns >= one.entered_ns > 0 and two.ended_ns == 0 and not two.failed
    group.failed(second)
    assert read(recorder.copy())[0].calls[1].failed


def test_last_hundred_calls_are_kept_and_numbering_continues(recorder: FlightRecorder) -> None:
    group = recorder.add_group()
    assert group is not None
    group.begin(0, "k", "0-1", 2, 0)
    for _ in range(1000):
        group.ended(group.enter(CODES["allreduce"], 4))
    (log,) = read(recorder.copy())
    assert len(log.calls) == KEPT_CALLS and log.calls[-1].sequence == log.entered(0) == 1000
    assert [call.sequence for call in log.calls] == list(range(901, 1001))


def test_late_completion_does_not_mark_a_newer_call(recorder: FlightRecorder) -> None:
    group = recorder.add_group()
    assert group is not None
    group.begin(0, "k", "0-1", 2, 0)
    old = group.enter(CODES["allreduce"], 4)
    for _ in range(128):
        group.enter(CODES["allreduce"], 4)
    group.ended(old)
    assert all(call.ended_ns == 0 for call in read(recorder.copy())[0].calls)


def test_new_generation_restarts_numbering_and_keeps_older_calls(recorder: FlightRecorder) -> None:
    group = recorder.add_group()
    assert group is not None
    group.begin(0, "k", "0-1", 2, 0)
    group.enter(CODES["allreduce"], 4)
    group.enter(CODES["allreduce"], 4)
    group.begin(1, "k", "0-1", 2, 0)
    group.enter(CODES["barrier"], 0)
    (log,) = read(recorder.copy())
    assert [(call.generation, call.sequence) for call in log.calls] == [(0, 1), (0, 2), (1, 1)]
    assert log.entered(0) == 2 and log.entered(1) == 1 and log.entered(7) == 0


def test_point_to_point_calls_record_the_peer_and_keep_the_sequence(recorder: FlightRecorder) -> None:
    group = recorder.add_group()
    assert group is not None
    group.begin(0, "k", "0-1", 2, 0)
    group.enter(CODES["recv"], 64, 1)
    group.enter(CODES["recv_anysource"], 64, -1)
    group.enter(CODES["allreduce"], 4)
    calls = read(recorder.copy())[0].calls
    assert [(c.operation, c.peer, c.sequence) for c in calls] == [
        ("recv", 1, 0),
        ("recv_anysource", -1, 0),
        ("allreduce", None, 1),
    ]


def test_groups_beyond_the_limit_are_not_recorded(recorder: FlightRecorder) -> None:
    assert all(recorder.add_group() for _ in range(MAX_GROUPS))
    assert recorder.add_group() is None


def waited(recorder: FlightRecorder) -> int:
    return waited_ns(recorder.copy(), time.monotonic_ns())


def test_wait_time_depends_only_on_the_latest_call(recorder: FlightRecorder) -> None:
    assert waited(recorder) == 0
    group = recorder.add_group()
    assert group is not None
    group.begin(0, "k", "0-1", 2, 0)
    assert waited(recorder) == 0
    forgotten = group.enter(CODES["allreduce"], 4)
    assert 0 < waited(recorder) < waited(recorder)
    group.ended(group.enter(CODES["allreduce"], 4))
    assert waited(recorder) == 0
    group.ended(forgotten)


def test_wait_time_of_a_failed_call_ends_at_the_failure(recorder: FlightRecorder) -> None:
    group = recorder.add_group()
    assert group is not None
    group.begin(0, "k", "0-1", 2, 0)
    group.failed(group.enter(CODES["allreduce"], 4))
    (call,) = read(recorder.copy())[0].calls
    assert waited(recorder) == waited(recorder) == call.ended_ns - call.entered_ns > 0
    group.ended(group.enter(CODES["allreduce"], 4))
    assert waited(recorder) == 0


def test_recording_a_call_runs_few_lines(recorder: FlightRecorder) -> None:
    group = recorder.add_group()
    assert group is not None
    group.begin(0, "k", "0-1", 2, 0)
    assert lines_run(lambda: group.ended(group.enter(CODES["allreduce"], 4))) < 50


def test_calls_survive_sigkill_of_the_writer(tmp_path: Path) -> None:
    path = tmp_path / "worker-1.ring"
    code = (
        "import os, signal, sys; from keepstep.wire.memory.flight_recorder import FlightRecorder, CODES\n"
        "g = FlightRecorder.create(sys.argv[1], 1).add_group(); g.begin(0, 'k', '0-1', 2, 0)\n"
        "for n in range(7): g.enter(CODES['allreduce'], n)\n"
        "os.kill(os.getpid(), signal.SIGKILL)\n"
    )
    ended = subprocess.run([sys.executable, "-c", code, str(path)], check=False, timeout=60)
    assert ended.returncode == -signal.SIGKILL
    opened = FlightRecorder.open(str(path))
    assert [call.bytes for call in read(opened.copy())[0].calls] == list(range(7))
    opened.close()
    assert os.stat(path).st_mode & 0o777 == 0o600


def test_file_in_another_format_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "x.ring").write_bytes(b"\0" * 100)
    with pytest.raises(WireError, match="not a flight recorder"):
        FlightRecorder.open(str(tmp_path / "x.ring"))


def test_corrupt_snapshot_is_read_without_error() -> None:
    garbage = os.urandom(2 * flight_recorder._SECTION_BYTES + 4096)
    read(garbage)
    waited_ns(garbage, time.monotonic_ns())
    assert read(b"") == []


def test_labels_of_large_groups_stay_short() -> None:
    assert group_label([0, 1, 2, 3], 0) == "0-1-2-3" and group_label([0, 1], 1) == "0-1#1"
    assert group_label(list(range(2000)), 0) == "0-1-...-1999 (2000 ranks)"
