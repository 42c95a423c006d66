"""Every normal exit records its status in the shared-memory segment. A fatal signal records nothing."""

from __future__ import annotations

import os
import subprocess
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from keepstep.wire.memory.shared_memory import WorkerSegment


@pytest.fixture
def segment() -> Iterator[WorkerSegment]:
    file = Path(f"/dev/shm/keepstep-test-{uuid.uuid4().hex}")
    with WorkerSegment.create(str(file), worker=1, record_bytes=4096) as made:
        yield made
    file.unlink()


def run(segment: WorkerSegment, code: str) -> int:
    start = f"import os, signal, sys; from keepstep.worker.process.exit_status import install_status_writer; install_status_writer({segment.path!r})"
    return subprocess.run(
        [sys.executable, "-c", f"{start}\n{code}"], stderr=subprocess.DEVNULL, check=False, timeout=60
    ).returncode


@pytest.mark.parametrize(
    "code",
    [
        "pass",
        "sys.exit(7)",
        "raise SystemExit(3)",
        "exit(300)",
        "sys.exit('a text')",
        "1 / 0",
        "import ctypes; ctypes.CDLL(None).exit(9)",
    ],
)
def test_recorded_status_matches_process_exit_status(segment: WorkerSegment, code: str) -> None:
    assert segment.exit_status is None
    status = run(segment, code)
    assert segment.exit_status == status


def test_fatal_signal_records_no_status(segment: WorkerSegment) -> None:
    assert run(segment, "os.kill(os.getpid(), signal.SIGKILL)") == -9
    assert segment.exit_status is None


def test_forked_child_does_not_record_its_status(segment: WorkerSegment) -> None:
    code = """
if (child := os.fork()) == 0: sys.exit(4)
os.waitpid(child, 0)
os.kill(os.getpid(), signal.SIGKILL)"""
    assert run(segment, code) == -9
    assert segment.exit_status is None


def test_finished_step_is_kept_in_segment(segment: WorkerSegment) -> None:
    assert segment.finished_step is None
    segment.finished_step = 0
    with WorkerSegment.open(segment.path) as other:
        assert other.finished_step == 0
    segment.exit_status = 200
    assert segment.exit_status == 200 and os.path.exists(segment.path)
