"""A resume undoes what the undo log holds after its checkpoint, keeps all data, and leaves others' changes alone."""

import errno
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest
from keepstep.transparent.checkpointing.script_files import assign_changes
from keepstep.transparent.journal.logged_changes import ChangeReader, CheckpointPosition
from keepstep.transparent.journal.postponed import PostponedFiles
from keepstep.transparent.journal.set_aside import SetAside
from keepstep.transparent.journal.undo import FileUndo
from keepstep.transparent.journal.undo_log import JobPlace

from keepstep.checkpoint import layout, signing
from keepstep.transparent.journal import logged_changes, set_aside, storage, undo_log
from keepstep.transparent.sandbox.originals import posix

WORKER = Path(__file__).with_name("logged_worker.py")
ROOT = Path(__file__).resolve().parents[4]
HOUR_S = 3600


def contents(folder):
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


class Job:
    """Its checkpoint is that of step 1, so a worker's first `commit()` is the moment to which files return."""

    def __init__(self, folder):
        self.work = folder / "work"
        self.checkpoints = folder / "checkpoints"
        self.saved_ns = time.time_ns()
        self.warnings = []

    def create(self):
        self.work.mkdir(exist_ok=True)
        self.checkpoints.mkdir()
        signing.create_key(self.checkpoints)
        return self

    @property
    def aside(self):
        return SetAside(JobPlace(str(self.work), str(self.checkpoints)), "resume")

    def run(self, code, attempt="a-g0", rank=0, step=0):
        command = [sys.executable, WORKER, self.checkpoints, attempt, str(rank), str(step), code]
        environment = os.environ | {"PYTHONPATH": str(ROOT)}
        done = subprocess.run(
            command, cwd=self.work, env=environment, capture_output=True, text=True, timeout=60
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def read(self, rank, step=1, host="node", limit=1000):
        return ChangeReader(
            self.aside.place,
            CheckpointPosition("a-g0", step, self.saved_ns),
            signing.signing_key(self.checkpoints),
            rank=rank,
            host=host,
            undone=logged_changes.undone_steps(str(self.checkpoints)),
            runs_ended_ns={},
            limit=limit,
        ).read()

    def undo(self, step=1):
        found = [self.read(rank, step) for rank in range(2)]
        self.warnings = found[0].warnings
        undo = FileUndo(assign_changes(found, storage.MountTable())[0], self.aside)
        undo.run()
        logged_changes.mark_undone(str(self.checkpoints), found[0].attempts | found[1].attempts)
        return undo.result

    def files(self):
        return contents(self.work)

    def kept(self):
        return contents(self.checkpoints / "set-aside/resume")


@pytest.fixture
def job(tmp_path):
    return Job(tmp_path).create()


def make_later(path):
    os.utime(path, (time.time() + HOUR_S,) * 2)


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
    "rewound": ('f = open("a", "w"); f.write("11"); commit(); f.seek(0); f.write("2")', {"a": "21"}, {}),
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
        {"b/a.tail": "2"},
    ),
    "filled earlier": (
        'os.mkdir("tmp"); write("tmp/a", "1"); commit(); write("tmp/c", "2", "x"); os.rename("tmp", "b")',
        {"tmp/a": "1"},
        {"b/c": "2"},
    ),
    "overwritten": ('write("last", "1"); commit(); write("last", "2", "w")', {"last": "2"}, {}),
    "replaced": (
        'write("last", "1"); commit(); write("tmp", "2", "w"); os.replace("tmp", "last")',
        {"last": "2"},
        {},
    ),
    "previous": (
        'write("old", "0"); write("last", "1"); commit(); os.replace("last", "old"); write("last", "2", "w")',
        {"old": "1", "last": "2"},
        {},
    ),
    "rotated": (ROTATION, {"log.1": "0", "log": "1"}, {"log": "3", "log.1.tail": "2", "save/weights": "4"}),
    "failed removal": (
        'commit(); os.mkdir("a"); write("a/b", "1")\ntry: os.rmdir("a")\nexcept OSError: pass',
        {},
        {"a/b": "1"},
    ),
    "signal handler at a commit point": (
        'f = open("a", "a"); commit(); writer = interceptor.writer; interceptor.end_segment()\n'
        'with interceptor.interrupted(writer): f.write("1"); write("b", "2")\n'
        'assert "write" not in vars(f.buffer.raw)',
        {"a": ""},
        {"a.tail": "1", "b": "2"},
    ),
    "signal handler in a call": (
        'commit()\nwith interception.bypassed(), interceptor.interrupted(interceptor.writer): write("a", "1")',
        {},
        {"a": "1"},
    ),
    "end of the log lost": (
        'write("a", "1"); commit(); write("a", "2"); lose_log(); write("a", "3"); os._exit(0)',
        {"a": "1"},
        {"a.tail": "23"},
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_files_return_to_the_checkpoint(job, name):
    code, files, kept = CASES[name]
    job.run(code)
    result = job.undo()
    assert (job.files(), job.kept(), result.left, job.warnings) == (files, kept, {}, [])


def test_rows_of_several_ranks_are_cut_at_the_first(job):
    job.run('write("a", "1"); commit(); write("a", "2")', rank=1)
    job.run('write("a", "3")', step=1)
    job.run('write("a", "4")', rank=1, step=2)
    job.undo()
    assert (job.files(), job.kept()) == ({"a": "1"}, {"a.tail": "234"})


def test_each_resume_undoes_only_what_no_earlier_one_has(job):
    job.run('write("a", "1"); commit(); write("a", "2"); commit(); write("a", "3"); os.mkdir("b")')
    job.undo(step=2)
    job.run('write("a", "three")', attempt="b-g0", step=2)
    (job.work / "b").write_text("the user's")
    job.undo(step=2)
    assert job.files() == {"a": "12", "b": "the user's"}
    job.undo(step=1)
    assert job.files()["a"] == "1" and sorted(job.kept().values()) == ["2", "3", "three"]


def test_earlier_attempt_with_higher_steps_is_not_undone(job):
    job.run('write("a", "1")', attempt="z-g0", step=50)
    job.saved_ns = time.time_ns()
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


@pytest.mark.parametrize(
    "change",
    [
        lambda path: path.write_text("first\nsecond\nnote\n"),
        lambda path: path.write_text("1st\nsecond\n"),
        lambda path: path.write_text("x"),
        lambda path: (path.write_text("FIRST\nsecond\n"), make_later(path)),
    ],
    ids=["appended", "shifted", "shortened", "edited"],
)
def test_file_that_another_program_has_changed_is_left(job, change):
    job.run(r'write("a", "first\n"); commit(); write("a", "second\n")')
    change(job.work / "a")
    changed = job.files()
    assert list(job.undo().left) == [str(job.work / "a")] and job.files() == changed


@pytest.mark.parametrize(
    "code",
    [
        'write("a", "2"); os.system("printf x >> a"); write("a", "3"); crash()',
        'os.write(os.open("a", os.O_WRONLY | os.O_APPEND), b"2x3")',
    ],
)
def test_file_with_appends_that_the_log_lacks_is_left(job, code):
    job.run(f'write("a", "1"); commit(); {code}')
    assert list(job.undo().left) == [str(job.work / "a")] and job.files() == {"a": "12x3"}


def test_new_directory_with_a_later_file_is_left(job):
    job.run('commit(); os.mkdir("save"); write("save/weights", "1")')
    (job.work / "save/score").write_text("2")
    make_later(job.work / "save/score")
    assert "save/score" in job.undo().left[str(job.work / "save")] and len(job.files()) == 2


def test_directory_that_other_programs_use_too_loses_only_the_scripts_files(job):
    job.run(
        'commit(); os.makedirs("all/step-2", exist_ok=True); write("all/mine", "1")\n'
        'os.system("printf 2 > all/theirs; printf 3 > all/step-2/shard")'
    )
    assert "all/theirs" in job.undo().left[str(job.work / "all")]
    assert (job.files(), job.kept()) == ({"all/theirs": "2"}, {"all/mine": "1", "all/step-2/shard": "3"})


def test_rows_stay_if_they_cannot_be_kept(job):
    job.run(CASES["held"][0])
    (job.checkpoints / "set-aside").write_text("")
    assert list(job.undo().left) == [str(job.work / "a")] and job.files() == {"a": "12"}


def test_file_on_another_file_system_is_set_aside_there(tmp_path):
    with tempfile.TemporaryDirectory(dir="/dev/shm") as other:
        job = Job(tmp_path)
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
    old = Job(tmp_path / "old").create()
    old.run('write("a", "1"); commit(); write("a", "2"); write("b", "3")')
    new = Job(Path(transfer(tmp_path / "old", tmp_path / "new")))
    new.undo()
    assert new.files() == {"a": "1"}
    assert old.files() == ({"a": "12", "b": "3"} if transfer is shutil.copytree else {})


def test_files_on_a_nodes_disk_are_undone_by_its_lowest_rank(job, monkeypatch):
    job.run('commit(); write("a", "1")', rank=2)
    mounts = storage.MountTable()
    for hosts, rank in (("abb", 1), (["a", "a", "b"], 2), (["a", undo_log.host_identity(), "c"], 1)):
        found = [job.read(rank, host=host) for rank, host in enumerate(hosts)]
        monkeypatch.setattr(mounts, "is_shared", lambda path: False)
        assert [bool(work.changes) for work in assign_changes(found, mounts)].index(True) == rank
        monkeypatch.setattr(mounts, "is_shared", lambda path: True)
        assert assign_changes(found, mounts)[0].changes


def test_forged_line_moves_no_file(job):
    (job.work / "b").write_text("the user's")
    job.run('commit(); write("a", "1")')
    [log] = job.checkpoints.glob("undo-log/rank-0/*")
    log.write_text(log.read_text().replace("work/a", "work/b"))
    job.undo()
    assert job.files()["b"] == "the user's" and "is damaged" in job.warnings[0]


def test_limit_of_changes_is_reported(job):
    job.run('commit()\nfor name in "abc": os.mkdir(name)')
    found = job.read(0, limit=2)
    assert len(found.changes) == 2 and "over 2 file operations" in found.warnings[0]


def test_rotation_inside_a_log_handler_is_reported(job):
    job.run('l = logger("a", maxBytes=3, backupCount=1); l.error("1"); commit(); l.error("2")')
    job.undo()
    assert "a was rotated" in job.warnings[0]


def test_script_goes_on_while_the_log_hangs(job):
    code = """
import threading
undo_log.MAX_QUEUED, is_back, append = 3, threading.Event(), log._append
log._append = lambda changes: is_back.wait() and append(changes)
commit()
for _ in range(20): write("a", "1")
is_back.set()
"""
    job.run(code)
    job.undo()
    assert "too slow" in job.warnings[0]


def test_slow_flush_keeps_no_change_from_the_log(job):
    code = """
import pathlib, threading
is_flushing = threading.Event()
os.fsync = lambda descriptor: (is_flushing.set(), time.sleep(600))
write("a", "1"); commit(); is_flushing.wait()
write("a", "2"); write("b", "3")
wait_for(lambda: any('/b"' in path.read_text() for path in pathlib.Path(log._directory).iterdir()))
os._exit(0)
"""
    job.run(code)
    job.undo()
    assert job.files() == {"a": "1"}


def test_failed_flush_is_reported(job):
    code = f"""
def fail(descriptor): raise OSError({errno.EIO}, "Input/output error")
os.fsync = fail
commit(); write("a", "1"); wait_for(lambda: log._has_warned)
write("a", "2")
"""
    assert "a resume may repeat rows" in job.run(code)
    job.undo()
    assert "Input/output error" in job.warnings[0]


def test_changes_that_could_not_be_logged_are_reported(job):
    code = f"""
def fail(changes): raise OSError({errno.ENOSPC}, "No space left")
commit(); append, log._append = log._append, fail
write("a", "1"); wait_for(lambda: log._has_warned)
log._append = append
write("b", "2")
"""
    assert "a resume may repeat rows" in job.run(code)
    job.undo()
    assert "No space left" in job.warnings[0]


def test_rank_that_changes_no_file_has_no_log(job):
    job.run("commit(); log.note(undo_log.LoggedEffect.FINISHED)")
    assert not (job.checkpoints / "undo-log").exists()


def test_only_logs_before_the_oldest_checkpoint_are_deleted(job):
    for attempt, age_h in (("a-g0", 9), ("b-g0", 5)):
        job.run('commit(); write("a", "1")', attempt=attempt)
        [log] = job.checkpoints.glob(f"undo-log/rank-0/{attempt}.*")
        os.utime(log, (time.time() - age_h * HOUR_S,) * 2)
    layout.create(checkpoint := job.checkpoints / "step-1-b-g0")
    os.utime(next(checkpoint.iterdir()), (time.time() - 6 * HOUR_S,) * 2)
    job.run('write("a", "1")', attempt="c-g0")
    names = sorted(path.name.partition(".")[0] for path in job.checkpoints.glob("undo-log/rank-0/*"))
    assert names == ["b-g0", "c-g0", "pruned"] and not job.read(0).warnings
    job.saved_ns -= 10 * HOUR_S * 10**9
    assert "does not reach back" in job.read(0).warnings[0]


class TestSaveThatHasReplacedAnOlderOne:
    @pytest.fixture
    def postponed(self, job):
        job.run('write("save-1", "1"); commit(); commit(); write("save-2", "2", "x"); os.remove("save-1")')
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
    job.run('commit(); commit(); write("model", "1", "w"); log.note(undo_log.LoggedEffect.FINISHED)')
    assert [file.step for file in job.undo().postponed] == [2] and job.files() == {"model": "1"}


@pytest.mark.parametrize(
    ("call", "is_asked"),
    [('os.makedirs("a")', True), ('os.makedirs("a", exist_ok=True)', False), ('open("a", "x")', True)],
)
def test_room_is_made_only_for_a_creation_that_would_fail(job, call, is_asked):
    job.run(f'os.mkdir("a"); interceptor.make_room = lambda path: os.rename(path, "moved"); {call}')
    assert (job.work / "moved").exists() == is_asked
