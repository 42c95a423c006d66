"""A ledger on shared storage has one writer, which no reader can delay or harm."""

import contextlib
import errno
import json
import os
import shutil
import sqlite3
import subprocess
import sys
import tarfile
import threading
from pathlib import Path

import pytest

from keepstep.controller import verify_ledger
from keepstep.errors import KeepstepError, UsageError
from keepstep.ledger import files, store, writer_lock
from keepstep.ledger.store import Ledger, LedgerReader, LedgerWriteFailed
from tests.support.standalone_verifier import read_standalone
from tests.support.waiting import wait_until

NAME = "ledger.sqlite"
NFS = {"cache_s": 60, "stale_handles": True, "silly_rename": True}
BUCKET = {"locks": False, "private_until_close": True, "hard_links": False, "fixed_mode": 0o644}
RELEASED_RUNS = sorted(Path(__file__).parents[2].glob("compat/v0_[1-5]_0/runs.tar.gz"))
PAGE = {"text": "x" * 4000}


@pytest.fixture(autouse=True)
def _no_background_work(monkeypatch):
    monkeypatch.setattr(store, "MERGE_INTERVAL_S", 3600)
    monkeypatch.setattr(writer_lock, "RENEW_S", 3600)
    monkeypatch.setattr(files, "RETRY_WAITS_S", (0,) * len(files.RETRY_WAITS_S))


@pytest.fixture
def path(tmp_path):
    return tmp_path / NAME


def length(path):
    """Verify the ledger with both readers, and return its number of entries."""
    chain = LedgerReader(path).verify()
    rows, head = read_standalone(path)
    assert chain.flaw is None
    assert verify_ledger.first_flaw(rows, head) is None
    assert head == (chain.entries, chain.head)
    return chain.entries


def contents(folder):
    return {file.name: file.read_bytes() for file in folder.glob(f"{NAME}*")}


def length_in_sqlite(path):
    with contextlib.closing(sqlite3.connect(path)) as db:
        return db.execute("SELECT count(*) FROM entries").fetchone()[0]


# ---- readers ----


@pytest.mark.slow
@pytest.mark.parametrize("switches", [NFS, {**NFS, "locks": "local"}, BUCKET])
def test_another_machine_sees_each_entry_at_once(file_server, monkeypatch, switches):
    monkeypatch.setattr(store, "MAX_TAIL_BYTES", 5000)
    node = file_server.mount("node", **switches)
    login = file_server.mount("login", **switches)
    assert not (login.path / NAME).exists()
    with Ledger(node.path / NAME) as ledger:
        for count in range(8):
            assert length(login.path / NAME) == count
            ledger.append("note", PAGE)
            if count % 3 == 2:
                ledger._merge()
        assert len(files.tail_of(ledger.path).read_bytes().splitlines()) == 2
    assert length(login.path / NAME) == 8
    assert not login.requests().keys() & {"write", "create", "unlink", "setattr", "setlk", "setlkw"}


def test_paused_reader_finishes_after_its_file_was_replaced(file_server):
    login = file_server.mount("login", **NFS)
    with Ledger(file_server.root / NAME) as ledger:
        expected = ledger.append_all([("note", PAGE)] * 200)
        ledger._merge()
        expected.append(ledger.append("note", {}))
        stream = LedgerReader(login.path / NAME).stream()
        first = next(stream)
        ledger.append("end", {})
    login.requests()
    assert [first, *stream] == expected
    assert login.requests()["open"]


def test_paused_reader_does_not_continue_in_the_next_run(file_server):
    login = file_server.mount("login", **NFS)
    with Ledger(file_server.root / NAME) as ledger:
        ledger.append_all([("note", PAGE)] * 200)
    stream = LedgerReader(login.path / NAME).stream()
    next(stream)
    ledger.path.unlink()
    with Ledger(ledger.path) as ledger:
        ledger.append_all([("note", PAGE)] * 200)
    with pytest.raises(UsageError, match="another ledger has taken its place"):
        list(stream)


@pytest.mark.parametrize("begin", ["BEGIN", "BEGIN EXCLUSIVE"])
def test_lock_of_another_program_blocks_nothing(path, begin):
    with Ledger(path) as ledger, contextlib.closing(sqlite3.connect(path, isolation_level=None)) as shell:
        shell.execute(begin)
        shell.execute("SELECT * FROM head").fetchall()
        ledger.append("note", {})
        assert length(path) == 1
        ledger.close()
        assert length_in_sqlite(path) == 1


def test_append_does_not_wait_for_a_merge(path, monkeypatch):
    copying = threading.Event()
    may_copy = threading.Event()
    copyfile = shutil.copyfile

    def slow_copy(source, target):
        copying.set()
        assert may_copy.wait(60)
        copyfile(source, target)

    monkeypatch.setattr(shutil, "copyfile", slow_copy)
    monkeypatch.setattr(store, "MERGE_INTERVAL_S", 0.01)
    with Ledger(path) as ledger:
        ledger.append("note", {})
        assert copying.wait(60)
        ledger.append("note", {})
        assert (length(path), length_in_sqlite(path)) == (2, 0)
        may_copy.set()
        wait_until(lambda: length_in_sqlite(path) == 2, 60)


def test_commit_is_one_write_and_one_sync(file_server):
    node = file_server.mount("node", **NFS)
    with Ledger(node.path / NAME) as ledger:
        ledger.append("job", {})
        node.requests()
        ledger.append_all([("note", {})] * 3)
        requests = node.requests()
    del requests["release"], requests["releasedir"]  # the kernel sends those of earlier calls late
    assert requests == {"write": 1, "fsync": 1}


def test_replaced_files_keep_the_mode_of_the_ledger(path):
    with Ledger(path) as ledger:
        path.chmod(0o640)
        ledger.append("note", {})
        assert files.tail_of(path).stat().st_mode & 0o777 == 0o640
    assert path.stat().st_mode & 0o777 == 0o640


# ---- crashes and failing storage ----


def tail_after_crash(path):
    """Leave an empty database, and return the three lines of its tail."""
    with Ledger(path) as ledger:
        for _ in range(3):
            ledger.append_all([("note", {})] * 2)
        left = contents(path.parent)
    path.write_bytes(left[NAME])
    return left[f"{NAME}-tail"].splitlines(keepends=True)


@pytest.mark.parametrize(
    "tear", [lambda line: line[:-1], lambda line: line[:250], lambda line: bytes(9) + line[9:]]
)
def test_unfinished_transaction_is_dropped_whole(path, tear):
    lines = tail_after_crash(path)
    files.tail_of(path).write_bytes(lines[0] + lines[1] + tear(lines[2]))
    Path(f"{path}.0123abcd.tmp").write_text("half of a merge")
    assert length(path) == 4
    with Ledger(path) as ledger:
        ledger.append("note", {})
        assert length(path) == 5
    assert list(contents(path.parent)) == [NAME]


@pytest.mark.parametrize("middle", [b"", b"\0\n", b"[[1]]\n", b"7\n", b"\xff\n"])
def test_damaged_tail_is_refused(path, middle):
    lines = tail_after_crash(path)
    files.tail_of(path).write_bytes(lines[0] + middle + lines[2])
    for opener in (Ledger, LedgerReader):
        with pytest.raises(KeepstepError, match=r"is damaged: .*tail"):
            opener(path)


def test_database_that_was_extended_without_its_tail_is_refused(path):
    lines = tail_after_crash(path)
    with Ledger(path) as ledger:
        ledger.append_all([("other", {})] * 2)
    files.tail_of(path).write_bytes(lines[0])
    with pytest.raises(KeepstepError, match="its tail has a different entry 2"):
        LedgerReader(path)


def test_entries_survive_a_loss_of_power(file_server):
    node = file_server.mount("node", write_back=True, flushes_at_close=False)
    with Ledger(node.path / NAME) as ledger:
        ledger.append("note", PAGE)
        ledger._merge()
        ledger.append("note", PAGE)
        node.lose_power()
    assert length(file_server.root / NAME) == 2


def test_writer_outlasts_failing_storage(file_server, caplog):
    node = file_server.mount("node", **NFS)
    with Ledger(node.path / NAME) as ledger:
        for operation, error in [("write", errno.ESTALE), ("fsync", errno.EDQUOT), ("write", errno.EIO)]:
            ledger.append("note", {})
            node.fail([operation], error)
            with pytest.raises(LedgerWriteFailed, match=os.strerror(error)):
                ledger.append("failed", {})
            ledger._lock.renew()
            ledger._merge()
            node.resume()
        ledger.append("note", {})
        node.fail(["create"], errno.EDQUOT)
        ledger.append("note", {})
    assert length(file_server.root / NAME) == 5
    assert caplog.text.count("keep ledger.sqlite-tail with it") == 1


# ---- one writer ----


@pytest.mark.slow
@pytest.mark.parametrize("locks", [True, "local", False])
def test_second_machine_cannot_write(file_server, monkeypatch, locks):
    monkeypatch.setattr(writer_lock, "RENEW_S", 0.02)
    first = file_server.mount("first", locks=locks, **NFS)
    second = file_server.mount("second", locks=locks, **NFS)
    with Ledger(first.path / NAME) as ledger:
        monkeypatch.setattr(writer_lock, "pid_scope", lambda: "another/1")
        with pytest.raises(UsageError, match=rf"another controller \(process {os.getpid()} on "):
            Ledger(second.path / NAME, take_over=True)
        ledger.append("note", {})
    with Ledger(second.path / NAME) as ledger:
        assert ledger.append("note", {}).sequence == 2


def test_missing_flock_is_not_another_controller(path, monkeypatch):
    def flock(fd, operation):
        raise OSError(errno.ENOSYS, "")

    monkeypatch.setattr("fcntl.flock", flock)
    with Ledger(path) as ledger:
        ledger.append("note", {})
    assert length(path) == 1


@pytest.mark.parametrize("locks", [True, "local"])
def test_replaced_writer_cannot_change_the_ledger(file_server, monkeypatch, locks):
    monkeypatch.setattr(writer_lock, "POLL_S", 0)
    first = file_server.mount("first", locks=locks)
    second = file_server.mount("second", locks=locks)
    with Ledger(first.path / NAME) as silent:
        silent.append("old", {})
        if locks is True:
            with pytest.raises(UsageError, match="another controller"):
                Ledger(second.path / NAME)
        with Ledger(second.path / NAME, take_over=True) as successor:
            successor.append("new", {})
            silent.append("in flight", {})
            silent._lock.renew()
            with pytest.raises(LedgerWriteFailed, match="has taken over"):
                silent.append("late", {})
            successor.append("new", {})
        with pytest.raises(LedgerWriteFailed, match="has taken over"):
            silent.append("late", {})
    assert [entry.kind for entry in LedgerReader(file_server.root / NAME).entries()] == ["old", "new", "new"]


def test_removed_lock_file_is_made_again(path):
    with Ledger(path) as ledger:
        ledger.append("note", {})
        Path(f"{path}-lock").unlink()
        ledger._lock.renew()
        ledger.append("note", {})
        assert json.loads(Path(f"{path}-lock").read_text())["pid"] == os.getpid()
    assert length_in_sqlite(path) == 2


def test_dead_writer_on_this_machine_is_not_waited_for(path, monkeypatch):
    monkeypatch.delattr(writer_lock.WriterLock, "_wait_for_silence")
    with subprocess.Popen(["true"]) as dead:
        os.waitid(os.P_PID, dead.pid, os.WEXITED | os.WNOWAIT)
        Path(f"{path}-lock").write_text(json.dumps({"machine": writer_lock.pid_scope(), "pid": dead.pid}))
        Ledger(path).close()
    assert list(contents(path.parent)) == [NAME]


# ---- earlier releases ----


@pytest.mark.parametrize("archive", RELEASED_RUNS, ids=lambda archive: archive.parent.name)
def test_released_ledger_with_a_leftover_wal_is_read_and_continued(path, archive):
    with tarfile.open(archive) as runs:
        for suffix in ("", "-wal", "-shm"):
            Path(f"{path}{suffix}").write_bytes(runs.extractfile(f"interrupted/{NAME}{suffix}").read())
    left = contents(path.parent)
    count = length(path)  # even its tables are only in the WAL
    assert contents(path.parent) == left
    with Ledger(path) as ledger:
        ledger.append("note", {})
        assert length(path) == count + 1
    assert list(contents(path.parent)) == [NAME]
    assert length(path) == count + 1


def add_in_place(db, count):
    """Append as releases up to 0.5 do."""
    for _ in range(count):
        sequence, previous = db.execute("SELECT sequence, hash FROM head").fetchone()
        entry = (sequence + 1, 0, "note", json.dumps(PAGE), previous)
        files._insert(db, [(*entry, verify_ledger.entry_hash(*entry))])


def test_live_wal_that_restarts_during_a_read_is_read_whole(path, monkeypatch):
    Ledger(path).close()
    copyfile = shutil.copyfile
    reader = LedgerReader(path)
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as db:

        def copy_and_restart(source, target):
            copyfile(source, target)
            monkeypatch.setattr(shutil, "copyfile", copyfile)
            db.execute("PRAGMA wal_checkpoint(TRUNCATE)")

        db.execute("PRAGMA journal_mode = WAL")
        add_in_place(db, 5)
        monkeypatch.setattr(shutil, "copyfile", copy_and_restart)
        assert len(reader.entries()) == 5


def test_crash_before_the_wal_is_removed_loses_nothing(path, tmp_path, monkeypatch):
    earlier = tmp_path / "earlier" / NAME
    earlier.parent.mkdir()
    Ledger(earlier).close()
    with contextlib.closing(sqlite3.connect(earlier, isolation_level=None)) as db:
        db.execute("PRAGMA journal_mode = WAL")
        add_in_place(db, 5)
        shutil.copytree(earlier.parent, tmp_path, dirs_exist_ok=True)
    with Ledger(path) as ledger:
        ledger.append("note", PAGE)
        files._copy_with(path, (), ledger._lock.confirm)
        assert length(path) == 6
    assert length_in_sqlite(path) == 6


DIES_IN_A_TRANSACTION = """
import os, sqlite3, sys
db = sqlite3.connect(sys.argv[1])
db.executescript("PRAGMA cache_size = 1; BEGIN; DROP TRIGGER entries_are_never_changed; UPDATE entries SET kind = 'torn'")
os._exit(0)
"""


def test_reader_does_not_roll_a_hot_journal_back_in_place(path):
    with Ledger(path) as ledger:
        expected = ledger.append_all([("note", PAGE)] * 200)
    subprocess.run([sys.executable, "-S", "-c", DIES_IN_A_TRANSACTION, path], check=True, timeout=60)
    left = contents(path.parent)
    assert b"torn" in left[NAME]
    assert LedgerReader(path).entries() == expected
    assert contents(path.parent) == left
