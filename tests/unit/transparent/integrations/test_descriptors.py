"""Snapshots restore the descriptors that the script keeps, or say why they cannot."""

import copy
import gzip
import multiprocessing
import os
import pickle
import tempfile

import pytest

from keepstep.patching.patches import Patches
from keepstep.transparent.integrations.descriptors import INTEGRATIONS
from keepstep.transparent.snapshot import Heap, decode
from tests.unit.transparent.snapshot.driver import InlineStorages


@pytest.fixture(autouse=True)
def _integration(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "first").write_text("0123456789")
    (tmp_path / "second").write_text("abcdefghij")
    (integration,) = INTEGRATIONS
    integration.declare()
    patches = Patches()
    integration.adapters[0].install(os, patches)
    yield
    patches.remove()


def capture_and_close(descriptor):
    snapshot = Heap(InlineStorages(), isolated=True).capture((), descriptor)
    assert not snapshot.problems
    os.close(descriptor)
    return snapshot


def restore(snapshot):
    """Return the descriptor, and why it is unverified. Another file has taken the lowest free number."""
    heap = Heap(InlineStorages(), isolated=True)
    with open("second"):
        return heap.restore(decode(snapshot.pages), ()), heap.assumptions.unverified


@pytest.mark.parametrize("name", ["first", "renamed"])
def test_reading_continues_in_the_same_file(name):
    descriptor = os.open("first", os.O_RDONLY)
    os.read(descriptor, 3)
    os.rename("first", name)
    restored, unverified = restore(capture_and_close(descriptor))
    with open(restored) as file:
        assert (file.read(), unverified) == ("3456789", "")


def test_written_file_is_not_truncated_again(tmp_path):
    os.mkdir("logs")
    folder, _ = restore(capture_and_close(os.open("logs", os.O_DIRECTORY)))
    descriptor = os.open("new", os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_TRUNC, dir_fd=folder)
    os.close(folder)
    os.write(descriptor, b"before ")
    restored, _ = restore(capture_and_close(descriptor))
    with open(restored, "w") as file:
        file.write("after")
    assert (tmp_path / "logs/new").read_text() == "before after"


def test_closed_descriptor_does_not_get_the_next_file_with_its_number():
    descriptor = os.open("first", os.O_RDONLY)
    os.dup2(other := os.open("second", os.O_RDONLY), descriptor)
    os.close(other)
    restored, unverified = restore(capture_and_close(descriptor))
    assert not unverified
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(restored)


def test_file_that_is_gone_at_the_restore_is_reported():
    snapshot = capture_and_close(os.open("first", os.O_RDONLY))
    os.remove("first")
    restored, unverified = restore(snapshot)
    assert "first could not be opened again" in unverified
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(restored)


@pytest.mark.parametrize(
    ("name", "flags", "reason"),
    [("pipe", 0, "pipe"), ("first", 0, "removed")],
)
def test_what_cannot_be_restored_exactly_is_an_omission(name, flags, reason):
    os.mkfifo("pipe")
    descriptor = os.open(name, os.O_RDWR | flags)
    os.remove("first")
    (omission,) = capture_and_close(descriptor).omissions
    assert reason in omission


def test_descriptor_is_printed_and_pickled_as_an_integer():
    descriptor = os.open("first", os.O_RDONLY)
    os.close(descriptor)
    assert repr(descriptor) == str(int(descriptor))
    assert b"keepstep" not in pickle.dumps(descriptor)
    assert copy.deepcopy([descriptor])[0] is descriptor


def test_standard_library_gets_plain_integers():
    with tempfile.TemporaryFile(dir=".") as file:
        assert type(file.name) is int
    for end in multiprocessing.Pipe(duplex=False):
        with end:
            assert type(end.fileno()) is int


def capture(value):
    snapshot = Heap(InlineStorages(), isolated=True).capture((), value)
    assert not snapshot.problems
    return snapshot


@pytest.mark.parametrize("mode", ["w", "wb", "w+b"])
def test_number_of_a_file_object_follows_that_object(tmp_path, mode):
    with open("new", mode) as file:
        file.write(b"buffered" if "b" in mode else "buffered")
        snapshot = capture((file.fileno(), file, file.fileno))
    (number, restored, method), unverified = restore(snapshot)
    with restored:
        assert number == restored.fileno() == method() and not unverified
        os.write(number, b", direct")
    assert (tmp_path / "new").read_text() == "buffered, direct"


def test_number_from_a_wrapper_leads_to_the_same_file():
    with gzip.open("first") as file:
        snapshot = capture(file.fileno())
    number, _ = restore(snapshot)
    with number.file():
        assert os.read(number, 3) == b"012"


def test_number_of_a_closed_file_object_leads_to_no_file():
    with open("first") as file:
        number = file.fileno()
    restored, unverified = restore(capture(number))
    assert not unverified
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(restored)


@pytest.mark.parametrize("is_on_this_node", [True, False])
def test_temporary_file_is_continued_or_reported(is_on_this_node):
    descriptor, path = tempfile.mkstemp(dir=".")
    os.write(descriptor, b"kept")
    snapshot = capture_and_close(descriptor)
    if not is_on_this_node:
        os.remove(path)
    restored, unverified = restore(snapshot)
    assert os.pread(restored, 9, 0) == (b"kept" if is_on_this_node else b"")
    assert not unverified if is_on_this_node else "was missing" in unverified
    os.close(restored)


def test_duplicate_is_an_omission_only_beside_its_source():
    with open("first", "rb", buffering=0) as file:
        duplicate = os.dup(file.fileno())
        file.read(7)
        (omission,) = capture(duplicate).omissions
        assert "share its position" in omission
    restored, unverified = restore(capture_and_close(duplicate))
    with open(restored) as file:
        assert (file.read(), unverified) == ("789", "")


def test_saved_standard_stream_is_that_of_the_replacement():
    restored, unverified = restore(capture_and_close(os.dup(2)))
    assert os.path.sameopenfile(restored, 2) and not unverified
    os.close(restored)


def test_pipe_is_an_omission():
    reader, writer = os.pipe()
    with open(reader) as file:
        for snapshot in (capture(file.fileno()), capture_and_close(writer)):
            (omission,) = snapshot.omissions
            assert "pipe" in omission
