"""A resume undoes what the undo log holds after its checkpoint, keeps all data, and leaves others' changes alone."""

import contextlib
import shutil
import sqlite3
import tempfile
from pathlib import Path

import pytest

from keepstep.transparent.sandbox.history import host_identity
from keepstep.transparent.sandbox.originals import posix
from keepstep.transparent.undo import set_aside, storage
from keepstep.transparent.undo.postponed import PostponedFiles
from keepstep.transparent.undo.spool import MAX_COPY_BYTES
from keepstep.transparent.undo.together import assign_changes
from tests.unit.transparent.undo.logged_job import LoggedJob

LARGE = "1" * (MAX_COPY_BYTES + 1)
WRITE_LARGE = f'write("last", "1" * {len(LARGE)}); commit()'
ROTATION = """
write("log.1", "0"); write("log", "1"); commit()
write("log", "2"); os.rename("log.1", "log.2"); os.rename("log", "log.1"); write("log", "3")
os.mkdir("save"); write("save/weights", "4")
"""
# The code, the files afterwards, and those that are set aside.
CASES = {
    "reopened": (
        'write("a", "1"); commit(); write("a", "2"); commit(); write("a", "3")',
        {"a": "1"},
        {"a.tail": "23"},
    ),
    "held": ('f = open("a", "a"); f.write("1"); commit(); f.write("2")', {"a": "1"}, {"a.tail": "2"}),
    "not appending": (
        'f = open("a", "w"); f.write("1"); commit(); f.write("2")',
        {"a": "1"},
        {"a.tail": "2"},
    ),
    "rewound": (
        'f = open("a", "w"); f.write("11"); commit(); f.seek(0); f.write("2")',
        {"a": "11"},
        {"a": "21"},
    ),
    "log": ('l = logger("a"); l.error("1"); commit(); l.error("2")', {"a": "1\n"}, {"a.tail": "2\n"}),
    "late log": (
        'write("a", "1"); commit(); logger("a", delay=True).error("2")',
        {"a": "1"},
        {"a.tail": "2\n"},
    ),
    "new": (
        'commit(); write("a", "1"); os.makedirs("b/c"); write("b/c/d", "2", "x")',
        {},
        {"a": "1", "b/c/d": "2"},
    ),
    "staged": ('commit(); os.mkdir("tmp"); write("tmp/a", "1"); os.rename("tmp", "b")', {}, {"b/a": "1"}),
    "staged earlier": (
        'os.mkdir("tmp"); write("tmp/a", "1"); commit(); write("tmp/a", "2"); os.rename("tmp", "b")',
        {"tmp/a": "1"},
        {"tmp/a.tail": "2"},
    ),
    "filled earlier": (
        'os.mkdir("tmp"); write("tmp/a", "1"); commit(); write("tmp/c", "2", "x"); os.rename("tmp", "b")',
        {"tmp/a": "1"},
        {"b/c": "2"},
    ),
    "overwritten": ('write("last", "1"); commit(); write("last", "2", "w")', {"last": "1"}, {"last": "2"}),
    "overwritten twice": (
        'write("last", "1"); commit(); write("last", "2", "w"); commit(); write("last", "3", "w")',
        {"last": "1"},
        {"last": "3"},
    ),
    "appended to and overwritten": (
        'write("a", "1"); commit(); write("a", "2"); write("a", "3", "w")',
        {"a": "1"},
        {"a": "3", "a.tail": "2"},
    ),
    "replaced": (
        'write("last", "1"); commit(); write("tmp", "2", "w"); os.replace("tmp", "last")',
        {"last": "1"},
        {"last": "2"},
    ),
    "previous": (
        'write("old", "0"); write("last", "1"); commit(); os.replace("last", "old"); write("last", "2", "w")',
        {"old": "0", "last": "1"},
        {"last": "2"},
    ),
    "swapped": (
        'write("a", "1"); write("b", "2"); commit(); os.rename("a", "c"); os.rename("b", "a"); os.rename("c", "b")',
        {"a": "1", "b": "2"},
        {},
    ),
    "removed": ('write("a", "1"); commit(); os.remove("a")', {"a": "1"}, {}),
    "removed tree": (
        'os.makedirs("a/b"); write("a/b/c", "1"); write("a/d", "2"); commit(); shutil.rmtree("a")',
        {"a/b/c": "1", "a/d": "2"},
        {},
    ),
    "link": (
        'write("1", "1"); os.symlink("1", "last"); commit(); write("2", "2"); os.remove("last"); os.symlink("2", "last")',
        {"1": "1", "last": "1"},
        {"2": "2", "last": "2"},
    ),
    "truncated": ('write("a", "12"); commit(); os.truncate("a", 1)', {"a": "12"}, {"a": "1"}),
    "large overwritten": (f'{WRITE_LARGE}; write("last", "2", "w")', {"last": LARGE}, {"last": "2"}),
    "large replaced": (
        f'{WRITE_LARGE}; write("tmp", "2", "w"); os.replace("tmp", "last")',
        {"last": LARGE},
        {"last": "2"},
    ),
    "large removed": (f'{WRITE_LARGE}; os.remove("last")', {"last": LARGE}, {}),
    "rotating log": (
        'l = logger("a", maxBytes=3, backupCount=1); l.error("1"); commit(); l.error("2"); l.error("3")',
        {"a": "1\n"},
        {"a": "3\n", "a.1": "2\n"},
    ),
    "thread": ('write("a", "1"); commit(); in_thread(write, "a", "2")', {"a": "1"}, {"a.tail": "2"}),
    "thread that outlasts its step": (
        'rows = queue.SimpleQueue(); save = threading.Thread(target=lambda: write("a", rows.get(), "w"))\n'
        'save.start(); commit(); rows.put("1"); save.join()',
        {"a": "1"},
        {},
    ),
    "descriptor": (
        'd = os.open("a", os.O_WRONLY | os.O_APPEND | os.O_CREAT); os.write(d, b"1"); commit(); os.write(d, b"2")',
        {"a": "1"},
        {"a.tail": "2"},
    ),
    "buffered handler": (
        'l = logging.Logger(""); l.addHandler(logging.handlers.MemoryHandler(9, target=logging.FileHandler("a")))\n'
        'l.warning("1"); commit(); l.warning("2")',
        {"a": "1\n"},
        {"a.tail": "2\n"},
    ),
    "forked process": (
        'write("a", "1"); commit()\nif not os.fork(): write("a", "2"); os._exit(0)\nos.wait()',
        {"a": "1"},
        {"a.tail": "2"},
    ),
    "shell": (
        'write("a", "1"); commit(); write("a", "2"); os.system("printf 3 >> a"); write("a", "4")',
        {"a": "1"},
        {"a.tail": "234"},
    ),
    "program with buffered output": (
        'write("a", "1"); commit(); subprocess.run(["bash", "-c", "echo 2 >> a; seq 3 4 >> a; echo 5 | tee -a a"])',
        {"a": "1"},
        {"a.tail": "2\n3\n4\n5\n"},
    ),
    "program that gets a file": (
        'f = open("a", "w"); f.write("1"); commit(); subprocess.run(["echo", "2"], stdout=f)',
        {"a": "1"},
        {"a.tail": "2\n"},
    ),
    "programs that move files": (
        'write("a", "1"); write("b", "2"); write("c", "3"); commit()\n'
        'os.system("mv a b; rm c; mkdir d; cp b d/e; printf 4 > a")',
        {"a": "1", "b": "2", "c": "3"},
        {"a": "4", "d/e": "1"},
    ),
    "program that edits": ('write("a", "1"); commit(); os.system("sed -i s/1/2/ a")', {"a": "1"}, {"a": "2"}),
    "program that overwrites a large file": (
        f'{WRITE_LARGE}; os.system("printf 2 > last")',
        {"last": LARGE},
        {"last": "2"},
    ),
    "rotated": (ROTATION, {"log.1": "0", "log": "1"}, {"log": "3", "log.tail": "2", "save/weights": "4"}),
    "failed removal": (
        'commit(); os.mkdir("a"); write("a/b", "1")\ntry: os.rmdir("a")\nexcept OSError: pass',
        {},
        {"a/b": "1"},
    ),
    "signal handler at a commit point": (
        'f = open("a", "a"); commit(); interceptor.end_segment(); f.write("1"); write("b", "2")',
        {"a": ""},
        {"a.tail": "1", "b": "2"},
    ),
    "signal handler in a call": (
        'commit()\nwith interception.bypassed(), tracker.suspended.lifted(): write("a", "1")',
        {},
        {"a": "1"},
    ),
    "first use of tempfile": (
        'import tempfile; commit(); tempfile.gettempdir(); write("a", "1")',
        {},
        {"a": "1"},
    ),
    "frozen clock": (
        'import time; time.time_ns = lambda: 5; write("a", "1"); commit(); write("a", "2", "w"); os.rename("a", "b")',
        {"a": "1"},
        {"b": "2"},
    ),
    "file from the future": (
        'write("a", "1"); commit(); write("a", "2"); write("b", "3"); os.utime("a", (4e9, 4e9)); os.utime("b", (4e9, 4e9))',
        {"a": "1"},
        {"a.tail": "2", "b": "3"},
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_files_return_to_the_checkpoint(job, name):
    code, files, kept = CASES[name]
    job.run(code)
    result = job.undo()
    assert (job.files(), job.kept(), result.left, job.warnings) == (files, kept, {}, [])


def test_rows_beyond_the_end_of_a_lost_nodes_log_are_cut(job):
    job.run('write("a", "1"); commit(); write("a", "2"); lose_log(); write("a", "3")')
    [log] = job.logs()
    log.write_text("".join(log.read_text().splitlines(keepends=True)[:-1]))
    job.undo()
    assert (job.files(), job.kept()) == ({"a": "1"}, {"a.tail": "23"})


def test_rows_of_a_database_are_taken_out(job):
    job.run(
        'd = sqlite3.connect("a.db", isolation_level=None); d.execute("create table rows(step)")\n'
        'd.execute("insert into rows values (1)"); commit(); d.execute("update rows set step = 5")\n'
        'commit(); d.execute("insert into rows values (2)")'
    )
    assert not job.undo().left
    with contextlib.closing(sqlite3.connect(job.work / "a.db")) as database:
        assert database.execute("select * from rows").fetchall() == [(1,)]


@pytest.mark.parametrize(
    "damage", [Path.unlink, lambda path: path.write_text("7")], ids=["removed", "changed"]
)
def test_file_whose_version_is_gone_stays_and_is_named(job, damage):
    job.run(CASES["overwritten"][0])
    [version] = job.checkpoints.glob("undo-log/versions/*")
    damage(version)
    assert job.undo().gone == [str(job.work / "last")] and job.files() == {"last": "2"}


def test_large_version_is_not_copied(job):
    (job.work / "last").write_text(LARGE)
    inode = (job.work / "last").stat().st_ino
    job.run('commit(); write("last", "2", "w")')
    assert [path.stat().st_ino for path in job.checkpoints.glob("undo-log/versions/*")] == [inode]


def test_program_logs_its_changes_after_its_rank_has_died(job, tmp_path):
    (folder := tmp_path / "agent").mkdir()
    code = """write("a", "1"); commit(); subprocess.Popen(["sh", "-c", "cat; mv a b"], stdin=subprocess.PIPE); os._exit(0)"""
    job.run(code, KEEPSTEP_SOCKET=str(folder / "socket"))
    assert job.files() == {"b": "1"}
    job.undo()
    assert job.files() == {"a": "1"}


def test_program_without_the_hooks_runs_as_it_is(job):
    job.run('commit(); os.system("printf 1$LD_PRELOAD > a")', KEEPSTEP_SANDBOX="redirect")
    assert job.files() == {"a": "1"}


def test_rows_of_several_ranks_are_cut_at_the_first(job):
    job.run('write("a", "1"); commit(); write("a", "2")', rank=1)
    job.run('write("a", "3")', step=1)
    job.run('write("a", "4")', rank=1, step=2)
    job.undo()
    assert (job.files(), job.kept()) == ({"a": "1"}, {"a.tail": "234"})


def test_rows_of_a_restarted_loader_follow_the_cut_of_their_recovery(job):
    cut = 'tracker.add(1, LoggedEffect.CUT, os.path.abspath("a"), identity=[1, 2])'
    job.run(f"tracker.generation = 1; tracker.add(1, LoggedEffect.RECOVERED); {cut}", step=1)
    (job.work / "a").write_text("12")
    job.run('tracker.generation = 1; tracker.batch = "loader/0"; write("a", "3")', rank=1)
    assert not job.undo().left and job.files() == {"a": "12"}


def test_repeating_loader_worker_drops_its_rows_but_fills_new_files(job):
    job.run(
        'write("log", "1"); commit(); tracker.become_loader_worker(); tracker.divert = lambda descriptor, data: None\n'
        'write("log", "1"); write("download", "1"); write("download", "2"); write("cache", "3", "w")'
    )
    assert job.files() == {"log": "1", "download": "12", "cache": "3"}


def test_each_resume_undoes_only_what_no_earlier_one_has(job):
    job.run('write("a", "1"); commit(); write("a", "2"); commit(); write("a", "3"); os.mkdir("b")')
    job.undo(step=2)
    job.resume_as("b-g0", 2)
    job.run('write("a", "three")', attempt="b-g0", step=2)
    (job.work / "b").write_text("the user's")
    job.undo(step=2)
    assert job.files() == {"a": "12", "b": "the user's"}
    job.undo(step=1)
    assert job.files()["a"] == "1" and sorted(job.kept().values()) == ["2", "3", "three"]


def test_earlier_attempt_with_higher_steps_is_not_undone(job):
    job.run('write("a", "1")', attempt="z-g0", step=50)
    job.run('commit(); write("a", "2")')
    job.undo()
    assert job.files() == {"a": "1"}


@pytest.mark.parametrize("renames", range(4))
def test_undo_that_was_interrupted_is_completed(job, monkeypatch, renames):
    job.run(ROTATION)
    remaining = [None] * renames
    rename = posix.rename
    with monkeypatch.context() as patch:
        patch.setattr(posix, "rename", lambda *names: remaining.pop() or rename(*names))
        with pytest.raises(IndexError):
            job.undo()
    job.undo()
    assert (job.files(), job.kept()) == CASES["rotated"][1:]


@pytest.mark.parametrize("text", ["1st\nsecond\n", "x"], ids=["shifted", "shortened"])
def test_file_that_another_program_has_changed_is_left(job, text):
    job.run(r'write("a", "first\n"); commit(); write("a", "second\n")')
    (job.work / "a").write_text(text)
    assert list(job.undo().left) == [str(job.work / "a")] and job.files() == {"a": text}


@pytest.mark.parametrize(
    ("text", "expected"),
    [("first\nsecond\nnote\n", "first\nnote\n"), ("FIRST\nsecond\n", "FIRST\n")],
    ids=["appended", "edited"],
)
def test_another_programs_changes_stay_when_the_rows_go(job, text, expected):
    job.run(r'write("a", "first\n"); commit(); write("a", "second\n")')
    (job.work / "a").write_text(text)
    assert not job.undo().left and (job.files(), job.kept()) == ({"a": expected}, {"a.tail": "second\n"})


def test_another_programs_rows_among_the_scripts_stay(job):
    job.run("""write("a", "1"); commit(); write("a", "2"); unseen('write("a", "x")'); write("a", "3")""")
    assert not job.undo().left and (job.files(), job.kept()) == ({"a": "1x"}, {"a.tail": "23"})


def test_new_directory_is_kept_with_what_others_have_put_there(job):
    job.run('commit(); os.mkdir("save"); write("save/weights", "1")')
    (job.work / "save/score").write_text("2")
    job.undo()
    assert (job.files(), job.kept()) == ({}, {"save/weights": "1", "save/score": "2"})


def test_directory_that_other_programs_use_too_loses_only_the_scripts_files(job):
    job.run('commit(); os.makedirs("all/step-2", exist_ok=True); write("all/mine", "1")')
    (job.work / "all/theirs").write_text("2")
    (job.work / "all/step-2/shard").write_text("3")
    assert "all/theirs" in job.undo().left[str(job.work / "all")]
    assert (job.files(), job.kept()) == ({"all/theirs": "2"}, {"all/mine": "1", "all/step-2/shard": "3"})


def test_rows_stay_if_they_cannot_be_kept(job):
    job.run(CASES["held"][0])
    (job.checkpoints / "set-aside").write_text("")
    assert list(job.undo().left) == [str(job.work / "a")] and job.files() == {"a": "12"}


def test_file_on_another_file_system_is_set_aside_there(tmp_path):
    with tempfile.TemporaryDirectory(dir="/dev/shm") as other:
        job = LoggedJob(tmp_path)
        job.checkpoints = Path(other, "checkpoints")
        job.create().run('os.mkdir("out"); commit(); write("out/a", "1")')
        job.undo()
    assert job.files() == {f"{set_aside.HIDDEN_DIRECTORY}/resume/out/a": "1"}


def test_copy_of_the_checkpoints_leaves_the_original_files(job, tmp_path):
    job.run(CASES["new"][0])
    job.checkpoints = shutil.copytree(job.checkpoints, tmp_path / "copy")
    job.undo()
    assert job.files() == {"a": "1", "b/c/d": "2"} and "are a copy of" in job.warnings[0]


@pytest.mark.parametrize("transfer", [shutil.copytree, shutil.move])
def test_job_in_another_directory_undoes_its_own_files(tmp_path, transfer):
    (tmp_path / "old").mkdir()
    old = LoggedJob(tmp_path / "old").create()
    old.run('write("a", "1"); commit(); write("a", "2"); write("b", "3")')
    new = LoggedJob(Path(transfer(tmp_path / "old", tmp_path / "new")))
    new.undo()
    assert new.files() == {"a": "1"}
    assert old.files() == ({"a": "12", "b": "3"} if transfer is shutil.copytree else {})


def test_files_on_a_nodes_disk_are_undone_by_its_lowest_rank(job, monkeypatch):
    job.run('commit(); write("a", "1")', rank=2)
    mounts = storage.MountTable()
    for hosts, rank in (("abb", 1), (["a", "a", "b"], 2), (["a", host_identity(), "c"], 1)):
        found = [job.read(rank, host=host) for rank, host in enumerate(hosts)]
        monkeypatch.setattr(mounts, "is_shared", lambda path: False)
        assert [bool(work.changes) for work in assign_changes(found, mounts)].index(True) == rank
        monkeypatch.setattr(mounts, "is_shared", lambda path: True)
        assert assign_changes(found, mounts)[0].changes


def test_forged_line_moves_no_file(job):
    (job.work / "b").write_text("the user's")
    job.run('commit(); write("a", "1")')
    [log] = job.logs()
    log.write_text(log.read_text().replace("work/a", "work/b"))
    job.undo()
    assert job.files()["b"] == "the user's" and "is damaged" in job.warnings[0]


def test_limit_of_changes_is_reported(job):
    job.run('commit()\nfor name in "abc": os.mkdir(name)')
    found = job.read(0, limit=2)
    assert len(found.changes) == 2 and "over 2 file operations" in found.warnings[0]


class TestSaveWhosePredecessorIsGone:
    @pytest.fixture
    def postponed(self, job):
        job.run('write("save-1", "1"); commit(); commit(); write("save-2", "2", "x"); os.remove("save-1")')
        shutil.rmtree(job.checkpoints / "undo-log/versions")
        return PostponedFiles(job.undo().postponed, job.aside, print)

    def test_stays_until_its_step(self, job, postponed):
        postponed.before_step(1)
        assert job.files() == {"save-2": "2"}
        postponed.before_step(2)
        assert (job.files(), job.kept()) == ({}, {"save-2": "2"})

    def test_returns_unless_the_script_writes_it_again(self, job, postponed):
        for step in range(1, 9):
            postponed.before_step(step)
        assert job.files() == {"save-2": "2"}
        postponed.make_room(str(job.work / "save-2"))
        assert job.files() == {}

    def test_does_not_overwrite_the_new_one(self, job, postponed):
        postponed.before_step(2)
        (job.work / "save-2").write_text("new")
        postponed.at_end()
        assert (job.files(), job.kept()) == ({"save-2": "new"}, {"save-2": "2"})


def test_results_of_a_finished_script_stay_until_its_last_step(job):
    job.run('commit(); commit(); write("model", "1", "w"); tracker.add(step, LoggedEffect.FINISHED)')
    assert [file.step for file in job.undo().postponed] == [2] and job.files() == {"model": "1"}


@pytest.mark.parametrize(
    ("call", "is_asked"),
    [('os.makedirs("a")', True), ('os.makedirs("a", exist_ok=True)', False), ('open("a", "x")', True)],
)
def test_room_is_made_only_for_a_creation_that_would_fail(job, call, is_asked):
    job.run(f'os.mkdir("a"); interceptor.make_room = lambda path: os.rename(path, "moved"); {call}')
    assert (job.work / "moved").exists() == is_asked
