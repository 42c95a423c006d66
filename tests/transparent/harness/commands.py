"""Entries of a plan that run a `keepstep` command."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.support.job import KEEPSTEP
from tests.transparent.harness.plan import Call

COMMAND_TIMEOUT_S = 200
PACE_S = 0.5  # per step, so that the script outlasts the warm-ups on a busy machine


def command(*arguments: str) -> Call:
    """Return a call of a `keepstep` command, which waits for its migrations."""

    def run(run_dir: Path) -> None:
        words = [*KEEPSTEP, *arguments, "--run", str(run_dir)]
        done = subprocess.run(words, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False)
        assert done.returncode == 0, done.stdout + done.stderr

    return Call(4, run, PACE_S)
