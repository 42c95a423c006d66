"""The pytest plugin that ends a test which is blocked in native code with the GIL held.

pytest-timeout's timer is a Python thread, so it cannot run then. An alarm needs no GIL, and forked children do not
inherit it. `faulthandler.dump_traceback_later` would not do: a forked child waits for its thread when it exits.
"""

from __future__ import annotations

import faulthandler
import os
import signal
import sys

import pytest

# The alarm comes later than pytest-timeout's timer, whose report also has the test's output.
_FACTOR = 1.25


def pytest_configure() -> None:
    # Tests run with stderr captured. After the stacks are printed, the signal's default action ends the process.
    faulthandler.register(signal.SIGALRM, file=os.dup(sys.stderr.fileno()), chain=True)


@pytest.hookimpl(optionalhook=True, tryfirst=True)
def pytest_timeout_set_timer(settings) -> None:
    signal.setitimer(signal.ITIMER_REAL, settings.timeout * _FACTOR)


@pytest.hookimpl(optionalhook=True, tryfirst=True)
def pytest_timeout_cancel_timer() -> None:
    signal.alarm(0)


def pytest_enter_pdb() -> None:
    signal.alarm(0)
