"""The README's quick start, with its own commands for a machine with one GPU."""

from __future__ import annotations

import os
import re
import shlex
import sys
from pathlib import Path

import pytest

from tests.cuda import hardware
from tests.cuda.gpu.jobs import TIMEOUT_S
from tests.integration.jobs import keepstep
from tests.support.job import Job
from tests.support.lanes import ROOT

pytestmark = [pytest.mark.timeout(3 * TIMEOUT_S), pytest.mark.usefixtures("baselines")]


def test_quick_start_is_verified_and_survives_a_kill(tmp_path: Path) -> None:
    section = (ROOT / "README.md").read_text().partition("## Quick start")[2]
    script = re.search(r"(?s)```python\n(.*?)```", section)[1]
    if hardware.uses_stub():  # it computes on the cores
        script = script.replace("8192, 16, 64", "8192, 1, 64").replace("1024", "64")
    (tmp_path / "train.py").write_text(script)
    command = shlex.split(re.search(r"(?m)^keepstep run .*--share-gpus.*", section)[0], comments=True)
    # Only the flag may cause the sharing, and workers start as in a user's job.
    lane_only = re.compile("KEEPSTEP_|NCCL_|TEST_PREFORK_")
    variables = {name: value for name, value in os.environ.items() if not lane_only.match(name)}
    jobs = {}
    for name, disabled in {"torchrun": "1", "protected": "0"}.items():
        jobs[name] = Job(tmp_path / name, tmp_path / f"{name}.console.txt", 2 * TIMEOUT_S)
        own = {"KEEPSTEP_DISABLE": disabled, "KEEPSTEP_LOG_DIR": str(tmp_path / name)}
        jobs[name].launch([sys.executable, "-m", *command], variables | own, cwd=tmp_path)
    baseline, job = jobs.values()
    try:
        job.until(lambda: "recoveries are verified" in job.output, "the drills")
        keepstep("kill", "--rank", "1", "--run", str(job.run_dir))
        assert job.exit_codes() == baseline.exit_codes() == [0], job.output + baseline.output
    finally:
        for started in jobs.values():
            started.process.terminate()
            started.process.wait(TIMEOUT_S)
    assert re.search(r"0 steps lost, \d recomputed, exact", job.output), job.output
    assert "are not forked" not in job.output, job.output
    assert ("workers share 1 GPU" in job.output) == hardware.shares_gpu(), job.output
    assert re.search(r"the last loss is [\d.]+", job.output)[0] in baseline.output
