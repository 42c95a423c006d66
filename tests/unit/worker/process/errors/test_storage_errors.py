"""Which exceptions count as a failure of storage."""

import errno
import os
import threading

import pytest

from keepstep.worker.process.errors import storage_errors, write_probes
from keepstep.worker.process.errors.storage_errors import storage_error


@pytest.fixture(autouse=True)
def no_lost_directory(monkeypatch):
    monkeypatch.setattr(storage_errors, "find_lost_directory", lambda: None)


def os_error(number, *path):
    return OSError(number, os.strerror(number), *path)


def wrapped(outer, inner):
    outer.__context__ = inner
    return outer


def from_loader(source, error):
    return RuntimeError(
        f"Caught an error.\nOriginal Traceback (most recent call last):\n  {source}\n{error}\n"
    )


@pytest.mark.parametrize(
    "error",
    [
        OSError(errno.EIO, "injected"),
        os_error(errno.ENOTCONN, "/mnt/data"),
        wrapped(SystemExit(1), wrapped(ValueError("bad dataset"), os_error(errno.ESTALE))),
        ExceptionGroup("readers", [os_error(errno.ENOENT, "/unmounted/a.bin")]),
        from_loader("open(path)", os_error(errno.ENOENT, "/unmounted/a.bin")),
        Exception("No such file or directory (os error 2)"),
    ],
)
def test_error_is_from_storage(error):
    assert storage_error(error)


@pytest.mark.parametrize(
    "error",
    [
        ValueError("shapes differ"),
        SystemExit(1),
        os_error(errno.ETIMEDOUT),
        os_error(errno.ENOENT, __file__),  # only the sandbox hides it
        wrapped(KeyboardInterrupt(), os_error(errno.EIO)),
        from_loader("with suppress(FileNotFoundError):", "KeyError: 3"),
    ],
)
def test_error_is_not_from_storage(error):
    assert storage_error(error) is None


def test_missing_file_in_a_step_needs_further_evidence(monkeypatch):
    error = os_error(errno.ENOENT, "/mistyped/results.json")
    assert storage_error(error, in_step=True) is None
    assert storage_error(from_loader("open(path)", error), in_step=True)
    monkeypatch.setattr(storage_errors, "find_lost_directory", lambda: "/data")
    assert storage_error(error, in_step=True)
    assert storage_error(os_error(errno.ENOENT, f"{__file__}.missing"), in_step=True) is None


def test_lost_directory_explains_any_error_of_a_warm_up(monkeypatch):
    monkeypatch.setattr(storage_errors, "find_lost_directory", lambda: "/data")
    assert "/data is missing" in storage_error(IndexError())
    assert storage_error(IndexError(), in_step=True) is None


def failure_of(write, *arguments):
    with pytest.raises(Exception) as caught:  # each writer has its own class
        write(*arguments)
    return caught.value


def save_with_a_bug(path):
    raise KeyError("weights")


def test_bug_in_a_save_is_not_from_storage(tmp_path):
    assert storage_error(failure_of(save_with_a_bug, tmp_path / "last.pt"), in_step=True) is None
    assert storage_error(failure_of(save_with_a_bug, "/mistyped/last.pt"), in_step=True) is None
    assert not os.listdir(tmp_path)


def test_message_of_a_native_writer_is_no_evidence():
    assert storage_error(RuntimeError("unexpected pos 64 vs 0"), in_step=True) is None


def test_probe_without_an_answer_is_no_evidence(tmp_path, monkeypatch):
    answers = threading.Event()
    monkeypatch.setattr(write_probes, "TIMEOUT_S", 0.05)
    monkeypatch.setattr(os, "fsync", lambda _: answers.wait(60))
    assert storage_error(failure_of(save_with_a_bug, tmp_path / "last.pt"), in_step=True) is None
    answers.set()
