"""A drill that lacks memory or time has no result and says why. One whose process fails has crashed."""

import queue
import subprocess
import sys
import threading
import time
from unittest.mock import MagicMock, Mock

import pytest
import torch

from keepstep.agent.mirrors.store import EVICT_SHARE
from keepstep.core.actions import StartDrill
from keepstep.system.host_memory import HostMemory
from keepstep.transparent.collectives.tap import Traffic
from keepstep.transparent.drill import case, launcher, mirror_copy, outcome, room, source
from keepstep.transparent.drill.recording import CollectiveRecorder
from keepstep.transparent.drill.stall import StallClock
from keepstep.worker.process.counters import COUNTERS
from keepstep.worker.transfer import StateServer, TensorSpec, TransferManifest

MIB = 1 << 20
TOKEN = "token"


def limit_memory(monkeypatch, *available_mib):
    """Have the readings of a container of 2 GiB give these values, and the last one from then on."""
    left = list(available_mib)

    def read():
        return HostMemory((left.pop(0) if len(left) > 1 else left[0]) * MIB, 2048 * MIB)

    monkeypatch.setattr(room, "read_host_memory", read)


def drill(monkeypatch, code, timeout_s=60.0):
    """Run `code` in place of a drill, and return the report."""

    def spawn(order, descriptor, target):
        command = [sys.executable, "-S", "-c", code]
        return launcher._StartedDrill(
            subprocess.Popen(command, pass_fds=(descriptor,), start_new_session=True)
        )

    monkeypatch.setattr(launcher, "_spawn", spawn)
    reports = queue.Queue()
    launcher.DrillLauncher(reports.put).start(
        StartDrill(worker=2, drill=1, rank=0, address="", timeout_s=timeout_s)
    )
    return reports.get(timeout=90)


@pytest.mark.parametrize(
    ("code", "timeout_s", "result", "detail"),
    [
        ("import os; os.abort()", 60, "crashed", "died (Aborted)"),
        ("import os, time; os.fork() or time.sleep(600); os._exit(3)", 60, "crashed", "exited with code 3"),
        ("import os; os.kill(os.getpid(), 9)", 60, "skipped", "SIGKILL, perhaps for lack of memory"),
        ("import time; time.sleep(600)", 0.01, "skipped", "did not finish within"),
    ],
)
def test_a_process_that_gives_no_outcome(monkeypatch, code, timeout_s, result, detail):
    limit_memory(monkeypatch, 1 << 20)
    report = drill(monkeypatch, code, timeout_s)
    assert report.outcome == result and detail in report.detail


def test_no_drill_starts_in_a_container_that_is_nearly_full(monkeypatch):
    limit_memory(monkeypatch, 260)
    report = drill(monkeypatch, "import os; os.abort()")
    assert report.outcome == "skipped" and "has 260 MiB available of 2,048 MiB" in report.detail


def test_a_drill_is_stopped_before_the_container_is_full(monkeypatch):
    limit_memory(monkeypatch, 1 << 20, 1000, 100)
    report = drill(monkeypatch, "import time; time.sleep(600)")
    assert report.outcome == "skipped" and "only 100 MiB" in report.detail


@pytest.mark.parametrize(
    ("error", "result"),
    [
        (TypeError("'NoneType' object is not subscriptable"), "crashed"),
        (MemoryError(), "skipped"),
        (torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB"), "skipped"),
        (OSError(28, "No space left on device"), "skipped"),
    ],
)
def test_an_error_of_the_script_counts_unless_resources_were_lacking(error, result):
    wrapped = ValueError("the model cannot be loaded")
    wrapped.__cause__ = error
    assert outcome.of_error(error, "").result == outcome.of_error(wrapped, "").result == result


def tensors_offer():
    spec = TensorSpec("weights", "uint8", (MIB,), MIB)
    return TransferManifest(tensors=(spec,), values=b"", step=3, lineage=str(time.time_ns())), [
        memoryview(bytearray(MIB))
    ]


def test_a_drill_that_would_not_fit_copies_nothing_and_releases_the_rank(monkeypatch):
    limit_memory(monkeypatch, 1000)
    monkeypatch.setattr(room, "own_bytes", lambda peak: (1200 if peak else 300) * MIB)
    notes = []
    server = StateServer("127.0.0.1", TOKEN, on_note=lambda *note: notes.append(note))
    try:
        server.offer(case.NEEDS, *case.pack_needs(3))
        server.offer(case.START, *tensors_offer())
        with pytest.raises(
            case.NoCaseError, match="needs 901 MiB of host memory, but the spare's node has 1,000 MiB"
        ):
            case.download(server.address, TOKEN, None, None)
    finally:
        server.close()
    assert notes[1:] == [(case.START, None)]


def test_an_offer_is_withdrawn_before_the_drill_can_ask_again():
    rank = source.DrillSource(Mock(), Mock(), 0)
    rank._server = server = StateServer("127.0.0.1", TOKEN, on_note=rank._on_note)
    try:
        server.offer(case.START, *tensors_offer())
        case.notify_source(server.address, TOKEN, case.START, None)
        with pytest.raises(case.TransferError):
            case.fetch_manifest(server.address, TOKEN, case.START, 0.2)
    finally:
        server.close()


@pytest.mark.slow
@pytest.mark.parametrize("delayed", ["receive", "notify_source"])
def test_a_drill_that_is_slow_to_get_the_cpu_asks_again_and_the_rank_waits_longer(monkeypatch, delayed):
    monkeypatch.setattr(source, "FIRST_PATIENCE_S", 0.1)
    monkeypatch.setattr(source.constants, "without", lambda *_: tensors_offer())
    monkeypatch.setattr(
        source, "start_state_server", lambda session, **hooks: StateServer("127.0.0.1", TOKEN, **hooks)
    )
    call = getattr(case, delayed)
    monkeypatch.setattr(case, delayed, lambda *args, **options: time.sleep(0.3) or call(*args, **options))
    session = Mock(
        interrupted=False,
        generation_number=0,
        link=Mock(welcome=Mock(drill_interval_s=1)),
        directory=Mock(mirror_node=lambda rank: None),
    )
    rank = source.DrillSource(
        session,
        Mock(
            heap=Mock(adopted=()),
            tensors=MagicMock(),
            collectives=Mock(saves=Mock(any_retained=False), issuer=Mock(take_traffic=Traffic)),
        ),
        0,
    )
    address, record, errors = rank.address(), Mock(state=Mock(step=3)), []
    monkeypatch.setattr(rank._constants, "publish", lambda record: None)
    monkeypatch.setattr(rank._constants, "private", lambda record, holders: set())

    def download():
        try:
            case.download(address, TOKEN, None, None)
        except Exception as error:
            errors.append(error)

    (drilling := threading.Thread(target=download, daemon=True)).start()
    while drilling.is_alive() and rank._tapped is None:
        rank.committed(record)
        rank.updated(covered=False)
        time.sleep(0.4)
    rank.committed(None)  # ends the recording, which only a complete copy starts
    drilling.join(60)
    rank._server.close()
    assert [str(error) for error in errors] == ["a step could not be captured"]


def test_a_drill_is_stopped_before_it_costs_the_job_a_mirror(monkeypatch):
    limit_memory(monkeypatch, int(256 * EVICT_SHARE) + 32)
    assert room.reason_to_stop("the spare's node")


def test_a_rank_stops_copying_its_mirror_when_memory_runs_short(monkeypatch):
    limit_memory(monkeypatch, 1000, 100)
    entries = {key: Mock(key=key, size_bytes=64 * MIB) for key in "abc"}
    reader = Mock(entries=entries)
    with pytest.raises(room.NoRoomError, match="only 100 MiB"):
        mirror_copy.export(reader, Mock(), StallClock())
    assert reader.read.call_count == 1


def test_a_stall_is_counted_for_the_gpu_test():
    COUNTERS.start_interval()
    clock = StallClock()
    with clock.running():
        clock.add(2.0)
    assert COUNTERS.drill_s == clock.spent_s > 2.0


def test_a_rank_frees_its_recording_when_memory_runs_short(monkeypatch):
    limit_memory(monkeypatch, 100)
    recorder = CollectiveRecorder(1000 * MIB, StallClock(), Mock())
    recorder.issued("world", "allgather", [])([torch.zeros(16 * MIB, dtype=torch.uint8)])
    assert "only 100 MiB" in recorder.failure and not recorder.calls


def test_a_rank_frees_what_a_drill_has_not_fetched_when_memory_runs_short(monkeypatch):
    rank = source.DrillSource(Mock(), Mock(), 0)
    rank._server = server = StateServer("127.0.0.1", TOKEN)
    try:
        for key in (case.START, case.SEGMENTS):
            rank._offer(server, key, tensors_offer())
        limit_memory(monkeypatch, 100)
        rank.committed(None)
        for key in (case.START, case.SEGMENTS):
            manifest = case.fetch_manifest(server.address, TOKEN, key, 30)
            assert not manifest.tensors and b"only 100 MiB" in manifest.values
    finally:
        server.close()
