"""Shared-memory records are never torn, counters are cheap, and other processes see both."""

from __future__ import annotations

import contextlib
import hashlib
import os
import random
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from keepstep.errors import WireError
from keepstep.wire.chunks import CHUNK_BYTES, Chunk
from keepstep.wire.memory.shared_memory import KEPT_RECORDS, Phase, WorkerSegment
from tests.support.work import lines_run

LINEAGE = "0123456789abcdef" * 2
OTHER = "f" * 32


@pytest.fixture
def path() -> Iterator[str]:
    folder = Path("/dev/shm") if Path("/dev/shm").is_dir() else Path("/tmp")
    file = folder / f"keepstep-test-{uuid.uuid4().hex}"
    yield str(file)
    file.unlink(missing_ok=True)


@contextlib.contextmanager
def child(code: str, *args: str) -> Iterator[subprocess.Popen[str]]:
    """Run a Python process, yield once it prints "writing", and kill it on exit."""
    command = [sys.executable, "-c", code, *args]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None and process.stdout.readline() == "writing\n"
            yield process
        finally:
            process.send_signal(signal.SIGKILL)


def test_compute_times_of_the_latest_steps_are_kept(path: str) -> None:
    with WorkerSegment.create(path, worker=7) as mine, WorkerSegment.open(path) as theirs:
        assert theirs.computed_ns(100) == []
        for step in range(300):
            mine.count_step(spent_ns=1000, computed_ns=step)
        assert theirs.computed_ns(3) == [297, 298, 299] and theirs.computed_ns(1000) == [*range(200, 300)]
        assert (theirs.sums().steps, theirs.sums().steps_s) == (300, pytest.approx(3e-4))


def test_counters_written_by_one_mapping_are_read_by_another(path: str) -> None:
    with WorkerSegment.create(path, worker=7) as mine, WorkerSegment.open(path) as theirs:
        assert theirs.worker == 7
        for number, name in enumerate(("step", "published", "generation", "collectives", "phase_since_ns")):
            setattr(mine, name, 2**63 + number)
            assert getattr(theirs, name) == 2**63 + number
        for phase in Phase:
            mine.phase = phase
            assert theirs.phase is phase
        before = time.monotonic_ns()
        mine.enter(Phase.GATE)
        assert theirs.phase is Phase.GATE
        assert before <= theirs.phase_since_ns <= time.monotonic_ns()


def test_records_are_newest_first_and_start_is_preferred(path: str) -> None:
    with WorkerSegment.create(path, worker=0) as mine, WorkerSegment.open(path) as theirs:
        mine.write_record("gate", 3, LINEAGE, b"gate three")
        mine.write_record("start", 3, LINEAGE, b"start three")
        mine.write_record("gate", 4, OTHER, b"")
        kept = [(record.kind, record.step, record.lineage, record.payload) for record in theirs.records()]
        assert kept == [
            ("gate", 4, OTHER, b""),
            ("start", 3, LINEAGE, b"start three"),
            ("gate", 3, LINEAGE, b"gate three"),
        ]
        found = theirs.find(LINEAGE, 3)
        assert found is not None and found.payload == b"start three"
        gate = theirs.find(OTHER, 4)
        assert gate is not None and gate.kind == "gate"
        assert theirs.find(OTHER, 3) is None and theirs.find(LINEAGE, 4) is None


def test_empty_lineage_differs_from_all_zeros(path: str) -> None:
    with WorkerSegment.create(path, worker=0) as segment:
        segment.write_record("start", 0, "", b"first")
        segment.write_record("start", 0, "0" * 32, b"zeros")
        first, zeros = segment.find("", 0), segment.find("0" * 32, 0)
        assert first is not None and first.payload == b"first"
        assert zeros is not None and zeros.payload == b"zeros"


def test_retried_step_evicts_none_of_the_four_records(path: str) -> None:
    with WorkerSegment.create(path, worker=0) as segment:
        for step in range(5):
            segment.write_record("start", step, LINEAGE, b"start %d" % step)
            segment.write_record("gate", step, LINEAGE, b"gate %d" % step)
        for attempt in range(20):
            segment.write_record("start", 4, LINEAGE, b"again %d" % attempt)
            segment.write_record("gate", 4, LINEAGE, b"again %d" % attempt)
        kept = {(record.kind, record.step): record.payload for record in segment.records()}
        assert kept == {
            ("start", 3): b"start 3",
            ("gate", 3): b"gate 3",
            ("start", 4): b"again 19",
            ("gate", 4): b"again 19",
        }


def test_second_writer_continues_the_sequence(path: str) -> None:
    with WorkerSegment.create(path, worker=0) as first:
        for step in range(3):
            first.write_record("start", step, LINEAGE, b"%d" % step)
    with WorkerSegment.open(path) as second:
        for step in range(3, 6):
            second.write_record("start", step, LINEAGE, b"%d" % step)
        assert [record.step for record in second.records()] == [5, 4, 3, 2]
        assert [record.sequence for record in second.records()] == [6, 5, 4, 3]


def test_corrupt_byte_invalidates_only_its_record(path: str) -> None:
    with WorkerSegment.create(path, worker=0) as segment:
        segment.write_record("start", 1, LINEAGE, b"one " * 100)
        segment.write_record("start", 2, LINEAGE, b"two " * 100)
        data = Path(path).read_bytes()
        for at in (data.index(b"two ") + 37, data.index(b"two ") - 40):
            with open(path, "r+b") as file:
                file.seek(at)
                file.write(bytes([data[at] ^ 1]))
            assert [record.step for record in segment.records()] == [1]
            with open(path, "r+b") as file:
                file.seek(at)
                file.write(data[at : at + 1])
        assert [record.step for record in segment.records()] == [2, 1]


def test_oversized_payload_error_names_both_sizes(path: str) -> None:
    with WorkerSegment.create(path, worker=0, record_bytes=1000) as segment:
        segment.write_record("start", 0, "", b"x" * 1000)
        with pytest.raises(ValueError, match=r"1001 bytes .* 1000 bytes"):
            segment.write_record("start", 1, "", b"x" * 1001)
        assert [record.step for record in segment.records()] == [0]


def test_invalid_arguments_and_files_are_rejected(path: str) -> None:
    with WorkerSegment.create(path, worker=0) as segment:
        with pytest.raises(ValueError, match="'start' or 'gate'"):
            segment.write_record("end", 0, "", b"")
        with pytest.raises(ValueError, match="32 hex digits"):
            segment.write_record("start", 0, "abc", b"")
    with pytest.raises(FileExistsError):
        WorkerSegment.create(path, worker=0)
    with open(path, "r+b") as file:
        file.truncate(8192)
    with pytest.raises(WireError, match="8192 bytes"):
        WorkerSegment.open(path)
    for content, error_text in ((b"", "too few"), (b"x" * 8192, "not a shared-memory segment")):
        Path(path).write_bytes(content)
        with pytest.raises(WireError, match=error_text):
            WorkerSegment.open(path)


def test_the_file_is_private_and_sparse(path: str) -> None:
    with WorkerSegment.create(path, worker=0) as segment:
        segment.write_record("start", 0, "", b"x" * 16384)
        status = os.stat(path)
        assert status.st_mode & 0o777 == 0o600
        assert status.st_blocks * 512 < 1 << 20 < status.st_size


def test_chunks_outlast_the_removal_of_the_file(path: str) -> None:
    chunks = [Chunk(b"%d" % number) for number in range(2100)]  # more than one table holds
    with WorkerSegment.create(path, worker=0) as reader, WorkerSegment.open(path) as writer:
        os.unlink(path)
        for chunk in chunks:
            writer.chunks.write(chunk.digest, chunk.data)
        assert all(reader.chunks.read(chunk.digest) == chunk.data for chunk in chunks)


def test_removed_chunk_gives_up_its_memory_and_its_slot(path: str) -> None:
    old, new = Chunk(os.urandom(CHUNK_BYTES)), Chunk(b"new")
    with WorkerSegment.create(path, worker=0) as reader, WorkerSegment.open(path) as writer:
        writer.chunks.write(old.digest, old.data)
        assert reader.chunks.read(old.digest) == old.data
        size_bytes = os.stat(path).st_size
        writer.chunks.remove(old.digest)
        writer.chunks.write(new.digest, new.data)
        assert reader.chunks.read(old.digest) is None
        assert reader.chunks.read(new.digest) == new.data
        assert os.stat(path).st_size == size_bytes
        assert os.stat(path).st_blocks * 512 < CHUNK_BYTES


def test_module_imports_neither_torch_nor_numpy() -> None:
    code = "import keepstep.wire.memory.shared_memory, sys; print([m for m in ('torch', 'numpy') if m in sys.modules])"
    assert subprocess.check_output([sys.executable, "-c", code], text=True).strip() == "[]"


WRITE_FOR_EVER = """
import hashlib, sys
from keepstep.wire.memory.shared_memory import WorkerSegment
segment = WorkerSegment.open(sys.argv[1])
step = max((record.step for record in segment.records()), default=-1) + 1
print("writing", flush=True)
while True:
    body = step.to_bytes(8, "big") * (1 + step * 97 % 4000)
    segment.write_record("start" if step % 2 else "gate", step, "", hashlib.sha256(body).digest() + body)
    segment.step = step
    step += 1
"""


def check_records(segment: WorkerSegment) -> list[int]:
    steps = []
    for record in segment.records():
        digest, body = record.payload[:32], record.payload[32:]
        assert hashlib.sha256(body).digest() == digest
        assert body[:8] == record.step.to_bytes(8, "big")
        steps.append(record.step)
    return steps


@pytest.mark.slow
@pytest.mark.timeout(60)
def test_concurrent_reader_never_sees_a_torn_record(path: str) -> None:
    with WorkerSegment.create(path, worker=0) as segment:
        seen: set[int] = set()
        with child(WRITE_FOR_EVER, path):
            until = time.monotonic() + 1.5
            while time.monotonic() < until or len(seen) <= 50:
                seen.update(check_records(segment))


@pytest.mark.slow
@pytest.mark.timeout(120)
def test_latest_four_records_survive_sigkill_during_a_write(path: str) -> None:
    rng = random.Random(1)
    last = -1
    with WorkerSegment.create(path, worker=0) as segment:
        for _ in range(12):
            with child(WRITE_FOR_EVER, path):
                time.sleep(rng.uniform(0.01, 0.06))  # kill at a random point
            steps = check_records(segment)
            assert len(steps) == KEPT_RECORDS
            assert steps == list(range(steps[0], steps[0] - KEPT_RECORDS, -1))
            assert steps[0] in (segment.step, segment.step + 1) and steps[0] > last
            last = steps[0]


def test_writes_run_few_lines(path: str) -> None:
    with WorkerSegment.create(path, worker=0) as segment:
        payload = os.urandom(16384)
        assert lines_run(lambda: segment.write_record("gate", 1, LINEAGE, payload)) < 200
        assert lines_run(lambda: segment.enter(Phase.GATE)) < 10
        assert lines_run(lambda: setattr(segment, "collectives", segment.collectives + 1)) < 10
