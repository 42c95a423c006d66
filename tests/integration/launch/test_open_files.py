"""A job is told at its launch that the limit of open files is too low for its size."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path


def test_low_hard_limit_is_a_warning(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text("pass\n")
    line = 'ulimit -n 260; exec "$0" -m keepstep run --nproc-per-node 2 train.py'
    done = subprocess.run(
        ["bash", "-c", line, sys.executable],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=120,
        check=True,
    )
    assert "a recovery of 2 ranks may need 264" in done.stdout
