"""The README's quick start: its script survives a kill, and the commands report the incident."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.jobs import run_job

README = Path(__file__).resolve().parents[3] / "README.md"
STEPS = 16


def cli(*command: str) -> str:
    done = subprocess.run(
        [sys.executable, "-m", "keepstep", *command],
        stdout=subprocess.PIPE,
        text=True,
        timeout=60,
        check=True,
    )
    return done.stdout


@pytest.mark.integration
@pytest.mark.timeout(150)
def test_quick_start_survives_a_kill_and_reports_it(tmp_path: Path) -> None:
    [script] = re.findall(
        r"^```python\n(.*?)^```", README.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL
    )
    assert "range(50)" in script
    path = tmp_path / "train.py"
    path.write_text(script.replace("range(50)", "range(1)"))
    run_dir = tmp_path / "run"
    options = ["--tee", "3"]
    job = run_job(run_dir, [str(path)], ranks=2, spares=1, faults=["rank=1,step=7"], options=options)
    assert job.status == 0, job.output + job.worker_log()
    # With --tee 3, every rank's output reaches the console with a prefix.
    printed = set(re.findall(r"\[rank (\d) \| worker (\d) \| gen 1\] the last loss is \d", job.output))
    assert printed == {("0", "0"), ("1", "2")}, job.output
    status = cli("status", str(run_dir))
    assert f"finished  step {STEPS}  generation 1\n" in status and "finished after" in status
    assert "SIGKILL" in cli("incidents", "show", "1", "--run", str(run_dir))
