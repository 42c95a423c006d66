"""The pytest plugin that builds Keepstep's native libraries in the checkout, for the Python that runs the tests.

So no lane, environment or copy of the checkout tests a stale build or a fallback by accident. The build runs in a
subprocess, because the wheel lane must not import Keepstep.
"""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.support.lanes import ROOT
from tests.support.needs import is_required

NEED = "native-code"
_TIMEOUT_S = 600


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Build before a conftest.py can load the extension."""
    if "PYTEST_XDIST_WORKER" in os.environ:
        return
    command = [sys.executable, "-m", "keepstep.native.build"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=_TIMEOUT_S)
    if done.returncode == 0:
        return
    reason = done.stderr.strip()
    if is_required(NEED):
        raise pytest.UsageError(f"{reason}; but KEEPSTEP_TEST_NEEDS names {NEED}")
    early_config.issue_config_time_warning(pytest.PytestConfigWarning(reason), stacklevel=2)
