"""The agent stores the undo log, keeps the versions that a checkpoint needs, and says what is missing."""

import errno
import json
import os
import threading
import zlib

import pytest

from keepstep.agent.undo import log_writer, service, spool_reader
from keepstep.agent.undo.log_writer import UndoLogWriter
from keepstep.agent.undo.service import SpoolOwner, UndoLogService, store_leftovers
from keepstep.checkpoint import layout
from keepstep.transparent.undo.spool import MAX_COPY_BYTES
from tests.support.waiting import wait_until

APPENDS = 'write("a", "1"); commit(); write("a", "2")'


def serve(segment, step):
    """Return a service that has read the spool of a running worker."""
    owners = {0: SpoolOwner(str(segment), step, is_gone=False)}
    served = UndoLogService(lambda: owners)
    served.poll(owners)
    return served


def fail(number):
    def raise_error(*_):
        raise OSError(number, os.strerror(number))

    return raise_error


def test_rank_that_changes_no_file_has_no_log(job):
    job.run("commit(); tracker.add(step, LoggedEffect.FINISHED)")
    assert not (job.checkpoints / "undo-log").exists()


def test_replacement_that_only_voids_entries_has_a_log(job):
    job.run('commit(); tracker.add(1, LoggedEffect.CREATE, "/a", time_ns=7)')
    job.run("tracker.add(1, LoggedEffect.VOID, identity=[7])", step=1)
    assert not job.read(0).changes


def test_log_needs_no_thread_of_the_script(job):
    job.run(f"{APPENDS}; assert threading.active_count() == 1; os._exit(0)")
    job.undo()
    assert job.files() == {"a": "1"}


def test_next_agent_stores_nothing_twice(job):
    segment = job.spool(APPENDS)
    serve(segment, 1).close(is_final=False)
    store_leftovers(segment.parent)
    assert [change.size_bytes for change in job.read(0).changes] == [1]


@pytest.mark.parametrize("size", [1, MAX_COPY_BYTES + 1], ids=["copies", "links"])
def test_only_the_version_that_a_checkpoint_saw_is_kept(job, size):
    code = f"""
write("last", "0" * {size}); commit()
for digit in "12345": write("last", digit * {size}, "w"); commit(saves=False)
"""
    serve(job.spool(code), 20).close()
    assert job.versions() == ["0" * size]


def test_undone_rows_of_a_batch_that_was_never_delivered_are_forgotten(job):
    code = """
time_ns = tracker.add(0, LoggedEffect.APPEND, "/a", batch="loader/7")
tracker.add(1, LoggedEffect.VOID, identity=[time_ns])
"""
    served = serve(job.spool(code), 9)
    assert b"loader/7" not in zlib.decompress(served.answer([0]))
    served.close()


def test_versions_and_logs_go_with_their_checkpoints(job):
    job.run('write("a", "1"); commit(); write("a", "2", "w")')
    job.resume_as("b-g0", 10)
    job.run('write("a", "3", "w")', attempt="b-g0", step=10)
    assert job.versions() == ["2"]
    layout.create(checkpoint := job.checkpoints / "step-10-a-g0")
    job.run('write("a", "4", "w")', attempt="c-g0", step=20)
    assert job.versions() == ["2", "3"] and [log.name[0] for log in job.logs()] == ["b", "c"]
    assert not job.read(0, step=10).warnings and "does not reach back" in job.read(0).warnings[0]
    layout.remove(checkpoint)
    job.run('write("b", "5")', attempt="d-g0", step=30)
    assert job.versions() == []


def test_recovery_gets_its_answer_while_the_checkpoint_directory_hangs(job, monkeypatch):
    is_back, append = threading.Event(), UndoLogWriter._append
    monkeypatch.setattr(UndoLogWriter, "_append", lambda *arguments: is_back.wait(60) and append(*arguments))
    monkeypatch.setattr(service, "MAX_QUEUED_BYTES", 0)
    segment = job.spool(APPENDS)
    served = serve(segment, 1)
    log = segment.with_name("page.changes") / "log"
    with log.open("ab") as file:
        file.write(log.read_bytes())
    assert len(json.loads(zlib.decompress(served.answer([0])))["0"]["entries"]) > 4
    is_back.set()
    served.close()
    assert "too slow" in job.read(0).warnings[0]


def test_slow_flush_keeps_no_change_from_the_log(job, monkeypatch):
    is_back = threading.Event()
    monkeypatch.setattr(service, "SYNC_INTERVAL_S", 0.001)
    monkeypatch.setattr(log_writer.layout, "sync", lambda path: is_back.wait(60))
    serve(job.spool(APPENDS), 1).close()
    is_back.set()
    job.undo()
    assert job.files() == {"a": "1"}


def test_failed_flush_is_reported(job, monkeypatch, caplog):
    monkeypatch.setattr(service, "SYNC_INTERVAL_S", 0.001)
    monkeypatch.setattr(log_writer.layout, "sync", fail(errno.EIO))
    served = serve(job.spool(APPENDS), 1)
    wait_until(lambda: "a resume may repeat rows" in caplog.text, 30)
    served.close()
    assert "Input/output error" in job.read(0).warnings[0]


def test_changes_that_could_not_be_stored_are_reported(job, monkeypatch, caplog):
    segment = job.spool(APPENDS)
    with monkeypatch.context() as patch:
        patch.setattr(UndoLogWriter, "_append", fail(errno.ENOSPC))
        served = serve(segment, 1)
        wait_until(lambda: "a resume may repeat rows" in caplog.text, 30)
    served.close()
    assert "No space left" in job.read(0).warnings[0]


def test_script_that_outruns_the_agent_is_reported(job, monkeypatch):
    monkeypatch.setattr(spool_reader, "MAX_BACKLOG_BYTES", 10)
    job.run(APPENDS)
    assert spool_reader.TOO_FAST in job.read(0).warnings[0]


def test_line_of_a_killed_writer_spoils_no_other(job):
    job.run(
        """write("a", "1"); commit(); unseen('write(tracker.spool.folder + "/log", "[1,5")'); write("a", "2")"""
    )
    job.undo()
    assert job.files() == {"a": "1"} and not job.warnings
