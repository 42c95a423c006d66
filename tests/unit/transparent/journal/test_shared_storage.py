"""Output that a node takes with it is reported or written again, and other changes of files raise no alarm."""

import contextlib
import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

from keepstep.transparent.journal import outputs
from keepstep.transparent.journal.operations import Effect

pytestmark = [pytest.mark.slow, pytest.mark.root]
extended = pytest.mark.extended

ROOT = Path(__file__).resolve().parents[4]
LATE = {"write_back": True, "flushes_at_close": False}
TICK_S = 0.02  # longer than one of the kernel's clock for files


class Worker:
    def __init__(self, process, client):
        self.process = process
        self.client = client

    def run(self, code):
        """Return the reasons for an inexact result so far."""
        print(json.dumps(code), file=self.process.stdin, flush=True)
        return json.loads(self.process.stdout.readline())


@pytest.fixture
def start(file_server, tmp_path):
    """Return a function that starts the rank's next worker, by default on a new node."""

    def start_worker(node, client=None, **switches):
        client = client or file_server.mount(node, cache_s=60, **switches)
        shared = tmp_path / "shared"
        command = [sys.executable, Path(__file__).with_name("node_worker.py"), node, tmp_path / "record"]
        process = subprocess.Popen(
            [*client.command_prefix(shared), *command],
            cwd=shared,
            env=os.environ | {"PYTHONPATH": str(ROOT)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        return Worker(processes.enter_context(process), client)

    with contextlib.ExitStack() as processes:
        yield start_worker


def case(name, *values, marks=extended):
    return pytest.param(*values, id=name, marks=marks)


HELD = "file = open('out', '{}b', 0); commit(); file.write(b'row'); commit()"
STAGED = "commit(); os.mkdir('new'); write('new/out', 'row', 'w'); os.rename('new', 'done')"


@pytest.mark.parametrize(
    "code",
    [
        case("held-w", HELD.format("w"), marks=()),
        case("held-a", HELD.format("a")),
        case("held-x+", HELD.format("x+")),
        case("idle", HELD.format("a") + "; commit(); commit()"),
        case(
            "descriptor",
            "file = descriptors._open(os.open, 'out', os.O_RDWR | os.O_CREAT); commit();"
            "os.pwrite(file, b'row', 0); commit()",
        ),
        case("log", "log = logger('out'); commit(); log.error('ro'); commit()"),
        case("log-of-setup", "log = logger('out'); log.error('ro'); commit()"),
        case("closed", "commit(); write('out', 'row'); commit(); commit()"),
        case("in-cache-folder", "commit(); os.mkdir('.cache'); write('.cache/out', 'row'); commit()"),
        case("renamed-later", "commit(); write('old', 'row'); commit(); os.rename('old', 'out')"),
        case("staged", STAGED + "; commit()"),
        case("staged-in-lost-step", STAGED, marks=()),
    ],
)
def test_short_file_is_reported(start, code):
    lost = start("lost", **LATE)
    lost.run(code)
    spare = start("spare")
    spare.run("os.path.exists('out')")  # caches the full size
    lost.client.lose_power()
    assert spare.run("take_over()").endswith("/out has 0 of 3 bytes")


@extended
def test_file_that_was_never_closed_is_reported(start):
    lost = start("lost", private_until_close=True, stable_inodes=False)
    lost.run(HELD.format("w"))
    lost.client.lose_power()
    assert start("spare").run("take_over()").endswith("/out is missing")


@extended
def test_lost_change_in_place_is_reported(start, file_server):
    # The model loses only appends. So the rank sees a later time than the one that the server keeps.
    start("lost").run(HELD.format("w") + "; os.utime('out', (4e9, 4e9)); commit()")
    os.utime(file_server.root / "out")
    assert start("spare").run("take_over()").endswith("/out lacks the rank's last change")


def test_appends_of_other_ranks_hide_no_loss(start, file_server):
    lost = start("lost", **LATE)
    lost.run(
        "log = logger('log'); commit(); write('rows', 'mine'); log.error('mine'); commit(); write('last', 'mine')"
    )
    lost.client.lose_power()
    for name in ("log", "rows", "last", "log.1"):
        (file_server.root / name).write_text("another rank's ")
    reason = start("spare").run("take_over(); write('last', 'mine'); commit()")
    assert "/log lacks the rank's last append" in reason and "/rows lacks" in reason and "/last" not in reason
    assert (file_server.root / "last").read_text() == "another rank's mine"


@extended
def test_replacement_on_the_same_node_keeps_following_the_files(start):
    first = start("lost", **LATE)
    first.run("commit(); write('out', 'row'); commit()")
    assert not start("lost", first.client).run("take_over(); commit()")
    first.client.lose_power()
    assert "/out has 0 of 3 bytes" in start("spare").run("take_over()")


@extended
def test_resume_names_only_files_that_nobody_has_changed_since(start, file_server):
    lost = start("lost", **LATE)
    lost.run(HELD.format("w") + "; write('short', 'row'); write('edited', 'row'); commit()")
    time.sleep(TICK_S)
    lost.client.lose_power()
    os.utime(file_server.root / "short", (1, 1))  # the model truncates, which a real loss does not
    os.remove(file_server.root / "out")
    reason = start("spare").run("resume()")
    assert "/short has 0 of 3" in reason and "/edited" not in reason and "/out " not in reason


def test_other_changes_raise_no_alarm(start, file_server, tmp_path):
    root = file_server.root
    lost = start("lost", stable_inodes=False)
    spare = start("spare", stable_inodes=False)
    lost.run("commit(); write('grown', 'row')")
    spare.run("os.stat('grown'); os.path.exists('new')")
    lost.run("""
logs = [logger('rotated', maxBytes=12, backupCount=2), *map(logger, ['new', 'emptied', 'copied', 'moved', '../local'])]
for log in logs:
    log.error('first row')
for name in ('grown', 'removed', 'replaced', 'common'):
    write(name, 'first row')
write('status', 'a long text', 'w')
commit()
""")
    time.sleep(TICK_S)
    os.truncate(root / "emptied", 0)
    with open(root / "common", "a") as file:
        file.write("another rank's row")
    lost.run("write('common', 'mine'); commit(); logs[0].error('next'); write('replaced', '', 'w')")
    shutil.copy(root / "copied", root / "copied-2024")
    os.truncate(root / "copied", 0)
    os.rename(root / "moved", root / "moved.1")
    os.remove(root / "removed")
    os.remove(tmp_path / "local")
    (root / "status").write_text("short")
    assert not spare.run("take_over()")


@pytest.mark.parametrize("switches", [case("kept", {}, marks=()), case("lost", LATE)])
def test_last_step_happens_once_despite_cached_sizes_and_other_inodes(start, file_server, switches):
    root = file_server.root
    for name in ("rows", "log", "old"):
        (root / name).write_text("0\n")
    lost = start("lost", stable_inodes=False, whole_seconds=True, private_until_close=True, **switches)
    spare = start("spare", stable_inodes=False, whole_seconds=True)
    spare.run("log = logger('log'); os.stat('log'); os.stat('rows'); os.stat('old')")
    step = r"""
for number in '12':
    write('rows', number + '\n')
    log.error(number)
unclosed = open('new', 'w')
"""
    lost.run(
        "log = logger('log'); commit()"
        + step
        + "interceptor.announce(replay.Effect.REMOVE, os.path.abspath('old'))"
    )
    lost.client.lose_power()
    assert not spare.run("take_over()" + step + "os.remove('old'); unclosed.close(); commit()")
    assert {path.name: path.read_text() for path in root.iterdir()} == {
        "rows": "0\n1\n2\n",
        "log": "0\n1\n2\n",
        "new": "",
    }


@extended
def test_rename_without_a_result_is_seen_despite_a_cached_name(start, file_server):
    (file_server.root / "last").write_text("weights")
    spare = start("spare")
    spare.run("os.stat('last')")
    start("lost").run("keeps_results = False; commit(); os.rename('last', 'previous')")
    assert not spare.run("take_over(); os.rename('last', 'previous'); commit()")
    assert os.listdir(file_server.root) == ["previous"]


@extended
def test_part_of_an_append_is_reported(start, file_server):
    start("lost").run("commit(); write('out', 'x' * 10_000)")
    os.truncate(file_server.root / "out", 4096)
    assert "/out has part of an append" in start("spare").run("take_over()")


def test_commit_point_asks_the_server_only_about_written_files(start, file_server):
    rank = start("node", file_server.mount("node", cache_s=0))
    rank.run("log = logger('log'); commit(); log.error('row'); write('rows', 'row'); commit()")
    rank.client.requests()
    rank.run("commit()")
    assert not rank.client.requests()
    rank.run("for _ in range(5): log.error('row')")
    rank.client.requests()
    rank.run("commit()")
    assert rank.client.requests() == {"lookup": 1, "getattr": 1}


def test_record_holds_only_the_latest_closed_files(file_server, monkeypatch):
    folder = file_server.mount("with space").path
    monkeypatch.setattr(outputs, "MAX_CLOSED_FILES", 2)
    tracker = outputs.OutputTracker()

    def step(names):
        for name in names:
            (folder / name).touch()
            tracker.note_change(Effect.WRITE, str(folder / name))
        tracker.begin_commit()
        tracker.note_open(str(folder / "a"), 0)
        return "".join(map(os.path.basename, outputs.CommittedOutput.decode(tracker.commit()).files))

    assert step("abcd") == "acd"
    assert step("e") == "ade"
    monkeypatch.setattr(outputs, "KEPT_NS", 0)
    assert step("") == "a"
