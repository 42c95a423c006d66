"""Runs scripts under `driver.py`."""

import json
import os
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

import keepstep

SCRIPTS = Path(__file__).with_name("scripts")
ENVIRONMENT = {"PYTHONPATH": str(Path(keepstep.__file__).parents[1])}


def _interpreter(version):
    """Return a test parameter for the interpreter of that version: this one, pyenv's, or one on the PATH."""
    if version == "{}.{}".format(*sys.version_info):
        return pytest.param(sys.executable, id=version)
    root = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv"))
    found = next(root.glob(f"versions/{version}.*[0-9]/bin/python"), None) or shutil.which(f"python{version}")
    # The gate is the same on every machine, whichever other interpreters that has.
    marks = [pytest.mark.extended, pytest.mark.skipif(not found, reason=f"needs Python {version}")]
    return pytest.param(found, id=version, marks=marks)


PYTHONS = [_interpreter(version) for version in ("3.11", "3.12", "3.13", "3.14", "3.15")]


def write_script(folder, source):
    path = folder / "script.py"
    path.write_text(textwrap.dedent(source))
    return path


def _drive(mode, script, folder, python):
    command = [
        python,
        "-W",
        "default::DeprecationWarning",
        Path(__file__).with_name("driver.py"),
        mode,
        script,
        folder,
    ]
    done = subprocess.run(
        command, cwd=folder, env=os.environ | ENVIRONMENT, capture_output=True, text=True, timeout=110
    )
    reports = [json.loads(line[7:]) for line in done.stdout.splitlines() if line.startswith("REPORT ")]
    assert reports and "itertools" not in done.stderr, done.stderr
    return reports


def record(script, folder, python=sys.executable):
    """Run the script to its end, and return its report."""
    (report,) = _drive("record", script, folder, python)
    assert "error" not in report, report["error"]
    return report


def restore(script, folder, python=sys.executable):
    """Continue from each snapshot that `record` has saved, and return the reports."""
    return _drive("restore", script, folder, python)


def assert_restorable(script, folder, python=sys.executable):
    original = record(script, folder, python)
    assert original["problems"] == [], original["problems"]
    count = len(list(folder.glob("*.pages")))
    for number, report in zip(range(count), restore(script, folder, python), strict=True):
        assert report == original | {"restored": number}, f"{report}\ninstead of {original}"
