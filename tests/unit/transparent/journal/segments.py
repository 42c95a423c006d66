"""Segments that work on files, and a program that kills each between any two of its operations.

`python segments.py FOLDER NAME` prints a JSON list with the differences from an undisturbed run and the reasons
for which the result was called inexact. Each worker is a forked process, and the journal is a file.
"""

from __future__ import annotations

import contextlib
import glob
import itertools
import json
import logging
import os
import shutil
import sqlite3
import sys
import tempfile
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from os import remove
from pathlib import Path

from keepstep.checkpoint.undo_log import LogHeader
from keepstep.patching.patches import Patches
from keepstep.transparent.integrations.sqlite import connections
from keepstep.transparent.journal import interception, operations
from keepstep.transparent.journal.operations import JournalWriter, SegmentJournal
from keepstep.transparent.journal.replay import FileReplay
from keepstep.transparent.journal.service import undo_rows
from keepstep.transparent.process.executor_tasks import tasks
from keepstep.transparent.sandbox.history import host_identity
from keepstep.transparent.undo.tracker import tracker

KILLED = 9
SCHEMA = """
    pragma synchronous = off;
    create table runs(id integer primary key autoincrement, name unique, steps, twice as (2 * steps));
    create table "odd ""tags"(run references runs on delete cascade, key, value, primary key (key, run)) without rowid;
    create virtual table notes using fts5(text);
    insert into runs(name, steps) values ('first', 0.1), ('second', 2);
    insert into "odd ""tags" values (1, 'ü', x'00ff'), (2, '', null), (2, 'limit', 9e999);
"""


def save(path, text="new"):
    with open(path, "w") as file:
        file.write(text * 200)


def crash():
    if os.environ["DISTURBED"]:
        os._exit(KILLED)


def last_to_previous():
    if os.path.exists("last.pt"):
        os.replace("last.pt", "previous.pt")
    save("last.pt")


def first_save():
    if Path("first.pt").is_file():
        Path("first.pt").rename("second.pt")
    save("first.pt")


def shifted_backups():
    for number in (3, 2, 1):
        with contextlib.suppress(FileNotFoundError):
            os.rename(f"step-{number}.pt", f"step-{number + 1}.pt")
    shutil.copy2("last.pt", "step-1.pt")


def temporary_name():
    save("last.pt.tmp")
    os.chmod("last.pt.tmp", 0o644)
    size = os.path.getsize("last.pt.tmp")
    os.replace("last.pt.tmp", "last.pt")
    return size, Path("last.pt").read_text()[:9]


def random_temporary_name():
    shutil.move("last.pt", "previous.pt")
    with tempfile.NamedTemporaryFile("w", dir=".", delete=False) as file:
        file.write("new")
    os.replace(file.name, "last.pt")


def removed_temporary_file():
    with tempfile.NamedTemporaryFile("w+", dir=".") as file:
        file.write("new" * 100_000)
        file.flush()
        shutil.copy(file.name, "last.pt")
    last_to_previous()


def temporary_name_with_the_pid():
    save(f"tmp-{os.getpid()}")
    os.replace(f"tmp-{os.getpid()}", "last.pt")


def temporary_directory_that_outlasts_the_step():
    save(tempfile.mkdtemp(dir=".") + "/tmp.bin")


def lock_with_its_owner():
    descriptor = os.open("tmp.lock", os.O_RDWR | os.O_CREAT)
    os.write(descriptor, b"%d" % os.getpid())
    os.close(descriptor)
    last_to_previous()


def data_named_like_a_lock():
    with open("rows.lock", "a") as file:
        file.write("row\n")


def early_references(rename=os.rename, open_file=open):
    rename("last.pt", "previous.pt")
    with open_file("old.csv", "a") as file:
        file.write("line\n")
    save("last.pt")


def paths_in_buffers():
    buffer = bytearray if sys.version_info < (3, 12) else bytes
    os.rename(buffer(b"last.pt"), "previous.pt")
    os.remove(buffer(b"step-1.pt"))
    missing = buffer(b"missing")
    try:
        os.rename(missing, buffer(b"other"))
    except FileNotFoundError as error:
        filename = error.filename
    assert filename is missing


def sql_trace():
    def trace(database):
        statements = []
        database.execute("pragma synchronous = off")
        database.execute("pragma foreign_keys = on")
        database.set_trace_callback(statements.append)
        with contextlib.closing(database):
            database.executemany("insert into runs(steps) values (?)", [(1,), (1,), (2,)])
            database.executemany("delete from runs where id = ?", [(2,), (2,), (2,)])
            database.execute("update runs set steps = 5")
            database.execute("update runs set steps = 5")
            database.commit()
            database.set_trace_callback(None)
            database.execute("select 1")
        return statements

    reference = sqlite3.Connection(":memory:")
    reference.executescript(SCHEMA)
    expected = trace(reference)
    found = trace(sqlite3.connect("runs.db"))
    assert found == expected, (found, expected)


def named_after_the_time():
    for number in range(2):
        name = f"out/{datetime.now():%H%M%S.%f}"
        os.mkdir(name)
        save(f"{name}/model.bin")
        os.rename(name, f"out/done-{number}")


def oldest_of_a_list():
    save("step-4.pt")
    remove("step-1.pt")
    Path("step-2.pt").unlink()


def all_but_the_newest():
    save("step-4.pt")
    removed = sorted(glob.glob("step-*.pt"), key=os.path.getmtime)[:-2]
    for path in removed:
        os.unlink(path)
    return removed, sorted(os.listdir())


def staged_directory():
    os.mkdir("out/staged")
    save("out/staged/model.bin")
    os.makedirs("out/staged/more", exist_ok=True)
    save("out/staged/more/state.bin")
    os.rename("out/staged", "out/checkpoint-3")
    found = sorted(Path("out").glob("checkpoint-*"), key=lambda path: path.stat().st_mtime)
    seen = [(str(path), (path / "model.bin").read_text()[:3], sorted(os.listdir(path))) for path in found]
    for path in found[:-1]:
        shutil.rmtree(path)
    return seen, sorted(map(str, Path("out").rglob("*")))


def emptied_directory():
    shutil.rmtree("samples", ignore_errors=True)
    shutil.rmtree("out")
    os.mkdir("samples")
    os.mkdir("out")
    save("out/a.bin")
    os.mkdir("empty")
    os.rmdir("empty")


def latest_link():
    old = os.readlink("latest"), Path("latest").read_text()[:9]
    save("step-4.pt")
    if os.path.islink("latest"):
        os.remove("latest")
    os.symlink("step-4.pt", "latest")
    os.link("step-4.pt", "best.pt")
    return old, Path("latest").read_text()[:9]


def rewritten_history():
    history = json.loads(Path("history.json").read_text())
    Path("history.json").write_text(json.dumps([*history, len(history)]))


def appended_rows():
    for name in ("old.csv", "new.csv", "old.csv"):
        is_new = not os.path.exists(name)
        with open(name, "a") as file:
            assert is_new == (file.tell() == 0)
            file.write("header\nrow\n" if is_new else "row\n")
    with open("old.csv", "ab", buffering=0) as file:
        file.write(b"one\n")
        file.write(b"two\n")


def appended_read_and_replaced():
    seen = []
    save("written.csv")
    for name in ("old.csv", "new.csv", "written.csv"):
        with open(name, "a") as file:
            file.write("row\n")
        seen.append(Path(name).read_text())
        save(name, "other")
    return seen


def killed_after_emptying():
    with open("notes", "a") as file:
        file.write("\n")
    seen = Path("notes").read_text()
    with open("notes", "w") as file:
        if os.environ["WORKER"] == "0":
            crash()
        file.write("[]")
    return seen


def output_under_names_of_tools():
    for folder in (".cache", "wandb", "run.tfevents"):
        os.mkdir(folder)
        with open(f"{folder}/rows.csv", "a") as file:
            file.write("row\n")


def first_import():
    os.mkdir("package")
    outside = f"{os.getcwd()}-site"
    with interception.bypassed():
        os.makedirs(outside, exist_ok=True)
    if os.environ["WORKER"] == "0":  # the others have imported it in their warm-up
        os.mkdir(f"{outside}/__pycache__")
        save(f"{outside}/__pycache__/late.cpython-311.pyc.1234")
        os.makedirs(f"{outside}/.cache/tool")


def log_records():
    logger = logging.Logger("train")
    logger.addHandler(logging.FileHandler("old.csv"))
    for number in range(3):
        logger.warning("batch %d", number)
    logger.error("done")


def tasks_in_another_order():
    def append(number):
        turns[number].wait()
        with open("old.csv", "a") as file:
            file.write(f"\ntask {number}")
        turns[1 - number].set()

    tasks.install()
    turns = [threading.Event(), threading.Event()]
    turns[int(os.environ["WORKER"]) % 2].set()
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(append, range(2)))
        pool.submit(last_to_previous).result()


def sql_transactions():
    database = sqlite3.connect("runs.db")
    database.execute("pragma foreign_keys = on")
    seen = database.execute('select * from runs, "odd ""tags"').fetchall()
    with database:
        seen.append(database.execute("insert into runs(name, steps) values ('third', 0)").lastrowid)
        seen += database.execute("update runs set steps = steps + 1 returning steps").fetchall()
    database.execute("delete from runs")
    database.rollback()
    database.execute("begin")
    database.execute("delete from runs where id = 2")
    database.execute("commit")
    database.cursor().executemany("replace into runs(name) values (?)", [("first",), ("fourth",)])
    database.commit()
    return seen


def sql_without_transactions():
    database = sqlite3.dbapi2.connect("runs.db", 5, 0, None)
    database.text_factory = bytes
    database.execute("create table if not exists metrics(step primary key)")
    database.execute("/* first */ insert into metrics values (1)")
    database.executescript(
        "begin; update runs set id = id + 10 where id = 1; commit; insert into metrics values (2)"
    )


def sql_virtual_table():
    with sqlite3.connect("runs.db") as database:
        database.execute("insert into notes values ('step')")


def sql_changed_schema():
    with sqlite3.connect("runs.db") as database:
        database.execute("update runs set steps = 1")
        if len(database.execute('select * from "odd ""tags"').fetchall()[0]) == 3:
            database.execute('alter table "odd ""tags" drop column value')


def marker():
    for name in ("attempted", "attempted-again"):
        if not os.path.exists(name):
            Path(name).write_text("yes")
            crash()
    last_to_previous()


def marker_that_is_looked_up():
    is_first = not os.path.exists("done")
    Path("done").touch()
    return is_first


def marker_that_is_listed():
    if "done" in os.listdir():
        return False
    Path("done").write_text("yes")
    return True


def marker_that_is_exclusive():
    with contextlib.suppress(FileExistsError):
        Path("done").touch(exist_ok=False)
        return True
    return False


def marker_that_is_measured():
    with open("done", "a") as file:
        return not file.tell() and file.write("yes")


def marker_that_is_stamped():
    with contextlib.suppress(FileNotFoundError):
        return os.utime("done")
    return Path("done").write_text("yes")


def marker_that_is_only_appended_to():
    with open("steps", "a") as file:
        file.write("7")


def marker_that_is_only_written():
    Path("done").touch()
    Path("step").resolve().write_text("7")
    shutil.copy("step", "best")
    return os.path.exists("done")


def consumed_signal():
    with contextlib.suppress(FileExistsError):
        os.mkdir("attempted")
        crash()
    if os.path.exists("signal"):
        os.remove("signal")
        crash()


def signal_named_like_a_cache():
    with contextlib.suppress(OSError):
        os.mkdir(".cache")
        crash()


def other_name_that_looks_temporary():
    save(f"samples-temp0.7-{os.environ['WORKER']}.txt")
    temporary_name()


def other_file_moved_to_a_temporary_name():
    if os.environ["WORKER"] == "0":
        os.rename("last.pt", "last.tmp")
        os.remove("last.tmp")


def other_operations():
    os.remove("step-1.pt" if os.environ.get("WORKER") == "0" else "step-2.pt")


def other_name_in_a_cache():
    os.mkdir(".cache")
    save(f".cache/step-{os.environ['WORKER']}.pt")


def changed_in_place():
    with open("last.pt", "r+b") as file:
        file.write(bytes([file.read(1)[0] + 1]))


def large_file_read_and_replaced():
    Path("large.pt").write_text(Path("large.pt").read_text() + "more")


def shell_command():
    os.system("mv last.pt previous.pt 2>/dev/null")


def too_many_operations():
    operations.MAX_OPERATIONS = 1
    last_to_previous()


def prepare(folder):
    os.makedirs(f"{folder}/out/checkpoint-1")
    os.makedirs(f"{folder}/out/checkpoint-2")
    os.chdir(folder)
    names = ["last.pt", "step-1.pt", "step-2.pt", "step-3.pt", "old.csv", "rows.lock", "notes"]
    names += ["out/checkpoint-1/model.bin", "out/checkpoint-2/model.bin"]
    for name in names:
        save(name, name)
    for age, name in enumerate([*names, "out/checkpoint-1", "out/checkpoint-2"]):
        os.utime(name, (age, age))
    Path("history.json").write_text("[0]")
    Path("large.pt").write_text("x" * (operations.MAX_KEPT_FILE_BYTES + 1))
    Path("signal").touch()
    Path("tmp.lock").touch()
    os.symlink("step-3.pt", "latest")


def contents(path):
    if path.suffix == ".db":
        with contextlib.closing(sqlite3.Connection(path)) as database:
            tables = database.execute("select name from sqlite_master where type = 'table'").fetchall()
            return repr([database.execute(f"select * from [{name}]").fetchall() for (name,) in tables])
    before_tasks, *of_tasks = path.read_text().split("\ntask ")
    return before_tasks, *sorted(of_tasks)


def files():
    found = (path for path in Path().rglob("*") if not path.name.startswith("tmp"))  # left by a kill
    return {str(path): path.is_file() and hash(contents(path)) for path in found}


def work(segment, base, kill_at):
    """Run `segment` after the stored journal, and exit at its `kill_at`th chance."""
    chances, stored = itertools.count(), base.with_suffix(".journal")

    def store(pages, durable):
        if next(chances) == kill_at:
            os._exit(KILLED)
        stored.write_bytes(b"".join(pages))
        if next(chances) == kill_at:
            os._exit(KILLED)

    def report(reason):
        with open(base.with_suffix(".reasons"), "a") as file:
            print(reason, file=file)

    interceptor, writer = interception.install(), JournalWriter(store, host_identity())
    tracker.begin(LogHeader("", "", ""))
    if stored.exists():
        journal = SegmentJournal.decode([stored.read_bytes()])
        for reason in undo_rows(journal):
            report(reason)
        replay = FileReplay(journal, report, lambda path: report(f"marker {os.path.basename(path)}"))
        writer.inherit(journal)
        interceptor.begin_replay(replay)
    interceptor.begin_segment(lambda: writer)
    result = segment()
    interceptor.end_segment()
    if next(chances) == kill_at:
        os._exit(KILLED)
    interceptor.end_replay()
    base.with_suffix(".result").write_text(repr(result))


def run(segment, base, kills):
    """Return how many of `kills` happened, the result, the files, and the reasons."""
    prepare(base)
    if segment.__name__.startswith("sql_"):
        with contextlib.closing(sqlite3.Connection("runs.db")) as database:
            database.executescript(SCHEMA)
    killed = 0
    for worker, kill_at in enumerate([*kills, *[None] * 5]):
        if (pid := os.fork()) == 0:
            os.environ |= {"WORKER": str(worker), "DISTURBED": "1" if kills else ""}
            try:
                work(segment, base, kill_at)
            except BaseException:
                base.with_suffix(".result").write_text(traceback.format_exc())
            os._exit(0)
        if os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) != KILLED:
            break
        killed += 1
    reasons = base.with_suffix(".reasons")
    outcome = base.with_suffix(".result").read_text(), files()
    return killed, outcome, reasons.read_text() if reasons.exists() else ""


def main(folder, name):
    interception.install()
    connections.install(Patches())
    segment, bases = globals()[name], (Path(folder, str(number)) for number in itertools.count())
    _, expected, _ = run(segment, next(bases), [])
    assert "Traceback" not in expected[0], expected[0]
    found = []
    for first in itertools.count():
        # In two runs of three, the second worker is killed too: before or after the place of the first.
        kills = [first, *{1: [first // 2], 2: [first + 3]}.get(first % 3, [])]
        if kills_itself := segment in (
            marker,
            consumed_signal,
            signal_named_like_a_cache,
            killed_after_emptying,
        ):
            kills = [None]
        killed, outcome, reasons = run(segment, next(bases), kills)
        differs = outcome != expected and [outcome[0], sorted(outcome[1].items() ^ expected[1].items())]
        found.append({"kills": kills, "differs": differs, "reasons": reasons})
        if killed < 1 or (first > 1 and kills_itself):
            break
    print(json.dumps(found))


if __name__ == "__main__":
    main(*sys.argv[1:])
