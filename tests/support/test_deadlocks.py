"""A test that pytest-timeout cannot end is ended all the same."""

import os
import signal
import subprocess
import sys

from tests.support.lanes import ROOT

TESTS = """
import ctypes, signal
import pytest

def test_with_a_limit():
    assert signal.getitimer(signal.ITIMER_REAL)[0] > 0

@pytest.mark.timeout(0)
def test_without_a_limit():
    assert signal.getitimer(signal.ITIMER_REAL)[0] == 0

@pytest.mark.timeout(0.2)
def test_that_holds_the_gil():
    ctypes.PyDLL(None).sleep(20)
"""


def test_test_that_holds_the_gil_ends_with_its_stack(tmp_path):
    (tmp_path / "test_blocked.py").write_text(TESTS)
    plugins = ["-p", "tests.support.deadlocks", "-p", "pytest_timeout"]
    command = [sys.executable, "-m", "pytest", "-x", "--timeout=60", "--timeout-method=thread", *plugins]
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=60)
    assert done.returncode == -signal.SIGALRM, done.stdout + done.stderr
    assert "in test_that_holds_the_gil" in done.stderr
