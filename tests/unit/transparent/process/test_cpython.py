"""The self-test passes on each supported interpreter, and turns others down before it reads any memory."""

import argparse
import asyncio
import contextlib
import os
import subprocess
import sys
import sysconfig
from pathlib import Path
from types import CodeType

import pytest

from keepstep.transparent.process import cpython
from tests.unit.transparent.snapshot.running import ENVIRONMENT, PYTHONS


@pytest.mark.parametrize("python", PYTHONS)
def test_self_test_passes_without_site_packages(python):
    code = "from keepstep.transparent.process import cpython; raise SystemExit(cpython.why_frames_cannot_be_copied() or 0)"
    done = subprocess.run(
        [python, "-S", "-c", code], env=os.environ | ENVIRONMENT, capture_output=True, timeout=60
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("owner", "name", "value", "reason"),
    [
        (sys, "version_info", (3, 16, 0), "this is cpython 3.16"),
        (sysconfig, "get_config_var", lambda name: 1, "free-threaded"),
        (sys, "maxsize", 2**31 - 1, "32-bit"),
    ],
)
def test_unknown_builds_are_rejected_without_reading_memory(monkeypatch, owner, name, value, reason):
    with monkeypatch.context() as patch:
        patch.setattr(cpython, "_word", None)
        patch.setattr(owner, name, value)
        found = cpython.why_frames_cannot_be_copied.__wrapped__()
    assert reason in found


@pytest.mark.parametrize("offset", ["_ITEMS", "_TUPLE_ITEMS", "_SLOTS", "_DECODED"])
def test_a_different_layout_is_noticed(monkeypatch, offset):
    monkeypatch.setattr(cpython, offset, getattr(cpython, offset) + 8)
    assert "unknown layout" in cpython.why_frames_cannot_be_copied.__wrapped__()


@pytest.mark.parametrize(
    "write",
    [
        *("d['a'] = []", "d['b'] = 0", "d[0] = 0", "del d['a']", "d.pop('a')", "d.popitem()", "d.clear()"),
        *("d.update(a=[])", "d |= {'b': 0}", "d.setdefault('b')", "exec('global a; a = []', d)"),
    ],
)
def test_every_write_gives_a_dict_a_version_that_no_other_has_had(write):
    code, versions = compile(write, "<write>", "exec"), set()
    for _ in range(100):  # until the instructions are specialized, and addresses are reused
        dictionary = {"a": [], "__builtins__": {}}
        versions |= {cpython.dict_version(dictionary), cpython.dict_version(dictionary)}
        exec(code, {"d": dictionary})
        versions.add(cpython.dict_version(dictionary))
    assert len(versions) == 200


@pytest.mark.parametrize("module", [argparse, asyncio.tasks, contextlib])
def test_stack_depths_stay_within_the_compilers_own(module):
    source = Path(module.__file__).read_text() + "\nasync def f(a):\n async for b in a: b()\n a()"
    codes = [compile(source, module.__name__, "exec")]
    for code in codes:
        codes += [inner for inner in code.co_consts if type(inner) is CodeType]
        depths = cpython.position(code, 0).flow.depths.values()
        assert min(depths) == 0 and max(depths) <= code.co_stacksize, code
