"""Skip the tests of a library that a machine with real GPUs may lack."""

from __future__ import annotations

import pytest

from tests.cuda import hardware


def needs_library(name: str, found: object) -> pytest.MarkDecorator:
    """Return a marker that skips the test unless the library was `found`.

    The environments of `make test-cuda` must have each library, so on their stub the test runs in any case.
    """
    is_required = hardware.uses_stub() and not hardware.shares_gpu()
    return pytest.mark.skipif(not found and not is_required, reason=f"needs {name}")
