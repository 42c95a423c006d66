"""Tests for the suite's pytest-xdist scheduler."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
CONFTEST = "from tests.support.distribution import scheduler\n\ndef pytest_xdist_make_scheduler(config, log):\n    return scheduler(config, log)\n"
LAST = "import os\n\ndef test_dies():\n    os.kill(os.getpid(), 9)\n\ndef test_behind_it():\n    pass\n"


def test_crashed_test_process_does_not_hang_the_suite(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(CONFTEST)
    for name in "abc":
        (tmp_path / f"test_{name}.py").write_text("def test_quick():\n    pass\n")
    (tmp_path / "test_last.py").write_text(LAST)
    alone = ("-p", "no:cacheprovider", "-p", "xdist.plugin", "--rootdir", str(tmp_path))
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-n", "2", *alone, str(tmp_path)],
        env={"PATH": "", "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert "1 failed, 4 passed" in done.stdout, done.stdout + done.stderr
