"""Whose reads enter a rank's record, and how a recorded file is judged after a change."""

import os
import shutil
from unittest.mock import Mock

import pytest

from keepstep.core.worker.input_policy import FileChange
from keepstep.transparent.sandbox.inputs import reads as reads_module
from keepstep.transparent.sandbox.inputs.differences import lost_directory
from keepstep.transparent.sandbox.inputs.known import KnownInputs
from keepstep.transparent.sandbox.inputs.reads import InputReads
from keepstep.transparent.sandbox.inputs.record import KEYED, InputKind

TOKEN = "hf_" + "aB3dE5" * 6


@pytest.fixture
def known(tmp_path):
    return KnownInputs(str(tmp_path))


@pytest.fixture
def reads(known):
    reads = InputReads(known, is_warming_up=lambda: False)
    reads.continue_record(started_ns=2**63)
    return reads


def read(reads, path, text="1 2 3"):
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    reads.note_read(str(path))


def test_forked_child_records_nothing(reads, known, tmp_path, monkeypatch):
    read(reads, tmp_path / "parent.txt")
    monkeypatch.setattr(reads_module, "os", Mock(wraps=os, getpid=lambda: os.getpid() + 1))
    read(reads, tmp_path / "child.txt")
    assert list(known.own.files) == ["parent.txt"]


def test_recording_does_not_record_its_own_reads(reads, tmp_path):
    reads.recording = Mock(note_read=Mock(side_effect=reads.note_read))
    read(reads, tmp_path / "data.txt")
    reads.recording.note_read.assert_called_once()


def test_error_in_the_recording_is_reported_instead_of_raised(reads, known, tmp_path):
    reads.recording = Mock(note_read=Mock(side_effect=[MemoryError, None]))
    for name in ("first.txt", "second.txt"):
        read(reads, tmp_path / name)
    assert ["MemoryError" in problem for problem in known.problems] == [True]
    assert reads.recording.note_read.call_count == 2


@pytest.mark.parametrize(
    ("text", "is_held", "change"),
    [
        (TOKEN, False, FileChange.NONE),
        (TOKEN, True, FileChange.NONE),
        (TOKEN + "x", False, FileChange.SECRETS),
        (TOKEN + "x", True, FileChange.CHANGED),
        ("now a list of words\n" * 9, False, FileChange.CHANGED),
    ],
    ids=["equal", "equal and held", "renewed", "renewed but held", "no credential"],
)
def test_replaced_credential_is_judged_by_its_contents(reads, known, tmp_path, text, is_held, change):
    read(reads, tmp_path / "hf_token", TOKEN)
    file = known.own.files["hf_token"]._replace(is_held=is_held)
    assert file.samples == KEYED
    (tmp_path / "new").write_text(text)
    (tmp_path / "new").replace(tmp_path / "hf_token")
    assert known.check.change_of("hf_token", file) is change


@pytest.mark.parametrize(
    ("name", "kind", "is_lost"),
    [
        ("mount/train.bin", InputKind.DATA, True),
        ("mount/config.yaml", InputKind.DATA, False),
        ("mount/kernels.so", InputKind.LIBRARY, False),
    ],
)
def test_only_data_counts_as_lost_with_its_directory(reads, known, tmp_path, name, kind, is_lost):
    read(reads, tmp_path / name)
    file = known.own.files[name]._replace(kind=kind)
    (tmp_path / name).rename(tmp_path / "mount/other")
    assert not known.check.for_next_read(name, file).facts.has_lost_directory
    shutil.rmtree(tmp_path / "mount")
    assert known.check.for_next_read(name, file).facts.has_lost_directory == is_lost


@pytest.mark.parametrize("is_generated", [False, True])
def test_removed_directory_of_the_jobs_own_files_is_no_outage(reads, known, tmp_path, is_generated):
    name = "mount/train.bin"
    read(reads, tmp_path / name)
    known.own.files[name] = known.own.files[name]._replace(is_generated=is_generated)
    shutil.rmtree(tmp_path / "mount")
    assert lost_directory(known) == (None if is_generated else str(tmp_path / "mount"))
