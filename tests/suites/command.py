"""Runs `python -m tests.suites` for a test. It needs a process of its own, which leaves the network."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.suites.catalog import SUITES, Place
from tests.support.lanes import ROOT
from tests.support.needs import skip_or_fail

TIMEOUT_S = 1800
# No stable Debian release has the tests of a newer CPython than 3.13, and conda-forge's builds have none.
_OLDEST_PYTHON = ROOT / "build/python-3.11/bin/python"
_OLDEST_TESTS = ROOT / "build/cpython-tests/python3.11"
# Only root can make a network namespace on every system. The command then becomes the ordinary user.
MARKS = [pytest.mark.root, pytest.mark.integration, pytest.mark.timeout(TIMEOUT_S + 300)]


def assert_as_under_torchrun(suite: str, session_dir: Path, *places: Place) -> None:
    """Run a suite in `places`, by default in all.

    Its places share one run under torchrun. So their tests must be in one class, which keeps them in one process.
    """
    python = sys.executable
    if reason := SUITES[suite].why_unavailable():
        if not (_OLDEST_PYTHON.exists() and _OLDEST_TESTS.exists()):
            skip_or_fail("cpython-tests", reason)
        python = str(_OLDEST_PYTHON)
    command = [python, "-m", "tests.suites", suite, f"--out={session_dir}/suites"]
    command += [f"--place={place}" for place in places]
    with subprocess.Popen(command, cwd=ROOT) as process:
        try:
            assert process.wait(TIMEOUT_S) == 0, f"see the output of: {' '.join(command)}"
        finally:
            process.terminate()
