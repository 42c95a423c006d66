"""The self-test passes on each supported interpreter, and turns others down before it reads any memory."""

import os
import subprocess
import sys
import sysconfig

import pytest

from keepstep.transparent import cpython
from tests.unit.transparent.snapshot.running import ENVIRONMENT, PYTHONS


@pytest.mark.parametrize("python", PYTHONS)
def test_self_test_passes_without_site_packages(python):
    code = "from keepstep.transparent import cpython; raise SystemExit(cpython.self_test() or 0)"
    done = subprocess.run(
        [python, "-S", "-c", code], env=os.environ | ENVIRONMENT, capture_output=True, timeout=60
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("owner", "name", "value", "reason"),
    [
        (sys, "version_info", (3, 15, 0), "this is cpython 3.15"),
        (sysconfig, "get_config_var", lambda name: 1, "free-threaded"),
        (sys, "maxsize", 2**31 - 1, "32-bit"),
    ],
)
def test_unknown_builds_are_rejected_without_reading_memory(monkeypatch, owner, name, value, reason):
    with monkeypatch.context() as patch:
        patch.setattr(cpython, "_word", None)
        patch.setattr(owner, name, value)
        found = cpython.self_test.__wrapped__()
    assert reason in found


@pytest.mark.parametrize("offset", ["_ITEMS", "_TUPLE_ITEMS", "_SLOTS", "_DECODED"])
def test_a_different_layout_is_noticed(monkeypatch, offset):
    monkeypatch.setattr(cpython, offset, getattr(cpython, offset) + 8)
    assert "unknown layout" in cpython.self_test.__wrapped__()
