"""Which exceptions count as a failure of storage."""

import errno
import os

import pytest

from keepstep.worker.process.errors import storage_errors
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
