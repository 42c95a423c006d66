"""Which files count as a script's own checkpoint, and when its setup has loaded one."""

import os

import pytest
import torch

from keepstep.patching.patches import Patches
from keepstep.transparent.checkpointing.recognition import LoadEvidence, is_saved_state, may_be_checkpoint


@pytest.fixture
def patches():
    patches = Patches()
    yield patches
    patches.remove()


def load_weights():
    model = torch.nn.Linear(1, 1)
    model.load_state_dict(model.state_dict())


@pytest.mark.parametrize(
    ("name", "is_torn", "is_possible", "is_certain"),
    [
        ("last.pt", False, True, True),
        ("last", False, True, True),
        ("last.pt", True, True, False),
        ("tokens.pt", False, True, False),
        ("tokens.json", False, False, False),
    ],
)
def test_resume_accepts_more_files_than_a_restart(
    name, is_torn, is_possible, is_certain, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)  # the name of a file's directory counts too
    torch.save(torch.nn.Linear(1, 1).state_dict(), name)
    if is_torn:
        os.truncate(name, 600)
    assert may_be_checkpoint(name, os.stat(name)) == is_possible
    assert is_saved_state(name, os.stat(name)) == is_certain


def test_directory_is_no_checkpoint_file(tmp_path):
    folder = tmp_path / "last.ckpt"
    folder.mkdir()
    assert not may_be_checkpoint(str(folder), folder.stat())
    assert not is_saved_state(str(folder), folder.stat())


@pytest.mark.parametrize("counts_failed_loads", [False, True])
def test_weights_count_only_after_a_checkpoint_was_read(patches, counts_failed_loads):
    evidence = LoadEvidence(counts_failed_loads=counts_failed_loads)
    evidence.watch_modules(patches)
    load_weights()
    evidence.note_read("out/last.pt")
    assert not evidence.has_loaded(has_updates=False)
    load_weights()
    assert evidence.has_loaded(has_updates=False)


def test_updates_count_only_after_a_checkpoint_was_read():
    evidence = LoadEvidence(counts_failed_loads=False)
    assert not evidence.has_loaded(has_updates=True)
    evidence.note_read("out/last.pt")
    assert evidence.has_loaded(has_updates=True)


@pytest.mark.parametrize("name", ["model.safetensors", "model-00001-of-00002.safetensors", "__0_0.distcp"])
def test_file_that_a_library_loads_in_place_counts_at_once(name):
    evidence = LoadEvidence(counts_failed_loads=False)
    evidence.note_read(f"out/{name}")
    assert evidence.has_loaded(has_updates=False)


@pytest.mark.parametrize("counts_failed_loads", [False, True])
def test_failed_load_counts_only_on_request(patches, counts_failed_loads):
    evidence = LoadEvidence(counts_failed_loads=counts_failed_loads)
    evidence.watch_modules(patches)
    evidence.note_read("out/last.pt")
    with pytest.raises(RuntimeError, match="Missing key"):
        torch.nn.Linear(1, 1).load_state_dict({})
    assert evidence.has_loaded(has_updates=False) == counts_failed_loads
