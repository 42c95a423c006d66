"""Which setups count as looking for their checkpoint, and what a restarted script may do before it has loaded one."""

import contextlib
import glob
import importlib.machinery
import itertools
import os
import shutil
import subprocess
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch.optim.optimizer import _global_optimizer_pre_hooks

from keepstep.core.types import ScriptSaves
from keepstep.patching.patches import Patches
from keepstep.transparent.restarting import guard, lookups, service
from keepstep.worker.process.inputs.input_recorder import InputRecorder

SINCE_NS = 100 * 10**9


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save(name, at_s=200, *, torn=False):
    os.makedirs(os.path.dirname(name), exist_ok=True)
    torch.save(torch.nn.Linear(1, 1).state_dict(), name)
    if torn:
        os.truncate(name, 600)
    os.utime(name, (at_s, at_s))


def load(name):
    torch.nn.Linear(1, 1).load_state_dict(torch.load(name))


def lookups_of(setup):
    noted = lookups.SetupLookups()
    try:
        setup()
    finally:
        noted.stop()
    return noted


@pytest.mark.parametrize(
    ("setup", "saved", "folder"),
    [
        (lambda: Path("out/last.pt").exists(), "out/last.pt", "out"),
        (lambda: glob.glob("out/*.pt"), "out/step_8.pt", "out"),
        (lambda: os.path.isdir("out"), "out/step-8/model.pt", "out"),
        (lambda: os.path.exists("out/step-8/model.pt"), "out/step-8/model.pt", "out"),
        (lambda: load("old/step_4.pt"), "old/step_4.pt", "old"),
        (lambda: load("old/step_4.pt"), "old/step_8.pt", None),
        (lambda: (os.listdir("old"), load("old/step_4.pt")), "old/step_8.pt", "old"),
        (lambda: (os.listdir("old"), load("old/step_4.pt")), "out/step_8.pt", None),
        (lambda: os.path.exists("out") or os.makedirs("out"), "out/last.pt", None),
        (lambda: os.makedirs("out/logs"), "out/last.pt", None),
        (lambda: Path("out/last.pt").resolve(), "out/last.pt", None),
        (lambda: shutil.rmtree("out", ignore_errors=True), "out/last.pt", None),
        (lambda: (os.listdir("old"), os.mkdir("old/version_1")), "old/version_1/last.pt", None),
        (lambda: os.listdir("old"), "old/step-00008-abc-g0/model.pt", None),
        (lambda: importlib.machinery.PathFinder.find_spec("absent", [os.getcwd()]), "out/last.pt", None),
    ],
)
def test_save_counts_only_where_the_setup_has_looked(setup, saved, folder):
    save("old/step_4.pt", 50)
    noted = lookups_of(setup)
    assert noted.find_saves(SINCE_NS) is None
    save(saved, torn=True)
    assert noted.find_saves(SINCE_NS) is None
    save(saved)
    assert noted.find_saves(SINCE_NS) == (folder and os.path.abspath(folder))


@pytest.mark.parametrize(
    ("text", "counts"), [(b"global_step8", True), (b"\xef\xbb\xbf8\r\n", True), (b"\xff", False)]
)
def test_small_file_counts_if_it_names_a_checkpoint(text, counts):
    noted = lookups_of(lambda: os.path.isfile("out/latest"))
    save("out/global_step8/model.pt")
    Path("out/latest").write_bytes(text)
    assert (noted.find_saves(SINCE_NS) is not None) == counts


def test_large_data_set_leaves_room_for_other_lookups(monkeypatch):
    monkeypatch.setattr(lookups, "MAX_LOOKUPS", 5)
    monkeypatch.setattr(lookups, "MAX_LOOKUPS_PER_DIRECTORY", 2)
    noted = lookups_of(lambda: [os.path.exists(name) for name in (*(f"data/{n}" for n in range(9)), "out")])
    save("out/last.pt")
    assert noted.find_saves(SINCE_NS)


class RejectedError(Exception):
    pass


@contextlib.contextmanager
def guarded():
    def reject(why):
        raise RejectedError(why)

    saves = ScriptSaves(folder=os.path.abspath("out"), since_ns=SINCE_NS)
    lasting = Patches()
    active = guard.RestartGuard(
        saves, rank=0, world_size=16, copies=os.path.abspath("copies"), lasting=lasting, reject=reject
    )
    try:
        yield active
    finally:
        active.stop()
        lasting.remove()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loaded", "other", "at_s", "torn", "is_newest"),
    [
        ("step_8.pt", "step_4.pt", 150, False, True),
        ("step_4.pt", "step_8.pt", 201, False, False),
        ("step_4.pt", "step_8.pt", 201, True, True),
        ("ckpt_4.pt", "ckpt_8.pt", 201, False, False),
        ("step-4/model.pt", "step-8/model.pt", 201, False, False),
        ("step-4/model.pt", "step-8/optimizer.pt", 201, False, True),
        ("step_4_rank0.pt", "step_4_rank1.pt", 201, False, True),
        ("step_4_rank0.pt", "step_8_rank0.pt", 201, False, False),
        ("last.pt", "best.pt", 201, False, True),
        ("best.pt", "last.pt", 900, False, False),
    ],
)
def test_only_the_newest_complete_checkpoint_passes(loaded, other, at_s, torn, is_newest):
    save(f"out/{loaded}")
    save(f"out/{other}", at_s, torn=torn)
    with (
        guarded() as active,
        contextlib.nullcontext() if is_newest else pytest.raises(RejectedError, match="newer"),
    ):
        load(f"out/{loaded}")
        assert active.require_loaded("train").endswith(loaded)


@pytest.mark.slow
def test_pretrained_weights_and_a_mere_read_are_no_resume():
    save("out/model.pt", 50)
    save("out/last.pt")
    with guarded() as active:
        load("out/model.pt")
        torch.load("out/last.pt")
        with pytest.raises(RejectedError, match="without having loaded"):
            active.require_loaded("train")


@pytest.mark.slow
@pytest.mark.parametrize(
    "change",
    [
        lambda: torch.save({}, "out/last.pt"),
        lambda: Path("out/last.pt").write_bytes(b""),
        lambda: os.close(os.open("out/last.pt", os.O_WRONLY | os.O_TRUNC)),
        lambda: (torch.save({}, "out/new"), os.replace("out/new", "out/last.pt")),
        lambda: Path("out/last.pt").unlink(),
        lambda: shutil.rmtree("out"),
        lambda: os.rename("out", "old"),
        lambda: os.system("rm -r out"),
        lambda: subprocess.run(["rm", "-r", "out"], check=True),
    ],
)
def test_checkpoint_can_be_changed_only_after_it_is_loaded(change):
    save("out/last.pt")
    with guarded():
        with pytest.raises(RejectedError):
            change()
        load("out/last.pt")
        change()


def test_checkpoint_is_guarded_if_the_storages_clock_is_ahead():
    save("out/last.pt", time.time() + 3600)
    with guarded(), pytest.raises(RejectedError):
        os.remove("out/last.pt")


def test_truncated_log_is_copied_within_the_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(guard, "MAX_COPIED_BYTES", 6)
    for name in ("first.log", "second.log"):
        Path(name).write_text("rows")
    with guarded():
        Path("first.log").write_text("")
        with pytest.raises(RejectedError):
            Path("second.log").write_text("")
    assert Path(f"copies{tmp_path}/first.log").read_text() == Path("second.log").read_text() == "rows"


def test_log_beside_the_checkpoints_may_be_truncated(tmp_path):
    save("out/last.pt")
    Path("out/train.log").write_text("rows")
    with guarded():
        Path("out/train.log").write_text("")
    assert Path(f"copies{tmp_path}/out/train.log").read_text() == "rows"


def test_stopping_changes_no_attribute_of_a_library():
    def attributes():
        return [dict(vars(owner)) for owner in (torch.UntypedStorage, torch.nn.Module, subprocess.Popen)]

    save("out/last.pt")
    with guarded() as active:
        during = []
        lookups_of(lambda: during.extend(attributes()))
        active.stop()
        assert attributes() == during
        shutil.rmtree("out")


@pytest.mark.slow
def test_node_without_a_complete_checkpoint_is_rejected():
    save("out/last.pt", torn=True)
    with guarded() as active, pytest.raises(RejectedError, match="no complete checkpoint"):
        active.require_visible_checkpoint()


@pytest.fixture
def evidence(monkeypatch):
    """Yield the evidence of rank 0 during its setup. It polls for no save."""
    monkeypatch.setattr(service.RestartEvidence, "_await_save", lambda *_: None)
    watching = service.RestartEvidence()
    watching._rank = "0"
    watching.after_torch_import()
    yield watching
    watching.before_update()


@pytest.mark.parametrize("excess", [0, 1])
def test_lookups_beyond_the_limit_are_reported(evidence, capsys, excess):
    for number in range(lookups.MAX_LOOKUPS_PER_DIRECTORY + excess):
        os.path.exists(f"data/{number}")
    evidence.before_update()
    assert capsys.readouterr().err.count("too many files") == excess


@pytest.mark.slow
def test_watching_updates_breaks_no_graph(evidence):
    class Increment(torch.optim.Optimizer):
        def step(self):
            weight.add_(1)

    weight = torch.zeros(1)
    optimizer = Increment([weight], {})
    evidence.watch_updates()
    try:
        torch.compile(optimizer.step, fullgraph=True, backend="eager")()
    finally:
        _global_optimizer_pre_hooks.popitem()
    assert weight.item() == 1
    assert evidence._lookups is None


def test_deepspeeds_empty_update_does_not_end_the_setup(evidence):
    def initialize_optimizer_states():
        evidence.before_update()

    initialize_optimizer_states()
    assert evidence._lookups is not None


@pytest.mark.slow
def test_guard_does_not_hide_the_reader_of_a_configuration():
    Path("config.yaml").write_text("rate: 1")
    recorded = []
    for context in (contextlib.nullcontext, guarded):
        recorder = InputRecorder([])
        recorder.start()
        with context():
            Path("config.yaml").read_text()
        recorded.append(list(recorder.finish().files))
    assert recorded == [["config.yaml"]] * 2


@pytest.mark.parametrize(
    ("text", "counts"),
    [("saves", True), ("\ufeffsaves/last.pt\r\n", True), ("", False), ("..", False), ("sa\0ves", False)],
)
def test_pointer_needs_no_number(text, counts):
    noted = lookups_of(lambda: os.path.isfile("out/latest"))
    save("out/saves/last.pt")
    Path("out/latest").write_bytes(text.encode())
    assert (noted.find_saves(SINCE_NS) is not None) == counts


def test_search_that_waits_for_storage_is_rarely_repeated(monkeypatch):
    pauses_s = []
    clock = SimpleNamespace(sleep=pauses_s.append, running_s=itertools.count(step=4).__next__)
    monkeypatch.setattr(service, "clock", clock)
    results = iter([None, "/out"])
    watching = service.RestartEvidence()
    watching.send = lambda event: None
    watching._await_save(SimpleNamespace(find_saves=lambda since_ns: next(results)), SINCE_NS)
    assert pauses_s[1] >= 40


def test_many_data_directories_leave_room_for_a_checkpoints_name(monkeypatch):
    monkeypatch.setattr(lookups, "MAX_LOOKUPS", 5)
    names = [*(f"data/{number}/image" for number in range(20)), "out/last.pt"]
    noted = lookups_of(lambda: list(map(os.path.exists, names)))
    save("out/last.pt")
    assert noted.find_saves(SINCE_NS)
