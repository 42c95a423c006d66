"""What tests need of their machine: without it they are skipped, aloud, or fail where it was to be there.

KEEPSTEP_TEST_NEEDS names the Debian packages that are to be there. `.ci/run` installs them and sets it.
"""

from __future__ import annotations

import os
from typing import NoReturn

import pytest


def _promised(package: str) -> bool:
    return package in os.environ.get("KEEPSTEP_TEST_NEEDS", "").split()


def lacking(package: str, reason: str) -> NoReturn:
    """End the running test, which cannot do without `package` (or without the right to use it)."""
    if _promised(package):
        pytest.fail(f"{reason}; but KEEPSTEP_TEST_NEEDS names {package}")
    pytest.skip(reason)


def needs(package: str, found: object, reason: str) -> pytest.MarkDecorator:
    """For a test that is skipped unless the package was `found`. Where it was to be there the test runs, and fails."""
    return pytest.mark.skipif(not found and not _promised(package), reason=reason)
