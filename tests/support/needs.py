"""Skip tests that lack a system package, or fail them if the package is required.

KEEPSTEP_TEST_NEEDS lists the required Debian packages, `kubernetes` for its control plane, `cpython-tests`,
`native-code` for a build of Keepstep's C code, `old-compiler` for conda's with glibc 2.17, and `stored-checkpoints` for
the Python and PyTorch that tests/compat was recorded with. `.ci/setup` and `.ci/extended` install them and set it.
"""

from __future__ import annotations

import os
from typing import NoReturn

import pytest


def is_required(package: str) -> bool:
    """Return whether the lack of `package` must fail the tests."""
    return package in os.environ.get("KEEPSTEP_TEST_NEEDS", "").split()


def skip_or_fail(package: str, reason: str) -> NoReturn:
    """Skip or fail the running test because `package` is missing or may not be used."""
    if is_required(package):
        pytest.fail(f"{reason}; but KEEPSTEP_TEST_NEEDS names {package}")
    pytest.skip(reason)


def needs(package: str, found: object, reason: str) -> pytest.MarkDecorator:
    """Return a marker that skips the test unless the package was `found` or is required."""
    return pytest.mark.skipif(not found and not is_required(package), reason=reason)
