"""Which exceptions count as a failure of storage."""

import errno
import os

import pytest

from keepstep.worker.process.storage_errors import storage_error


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
