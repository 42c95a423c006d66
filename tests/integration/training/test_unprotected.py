"""Without Keepstep's launcher, a script runs unchanged and warns once that it is unprotected."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.integration.jobs import SCRIPT, run_job

# The scaler skips the update in step 4, which must still count as a step.
ARGUMENTS = ("--parallel", "ddp", "--until", "6", "--clip", "--aside", "--scaler", "--overflow")
ARGUMENTS += ("--accumulate", "2", "--counters")
WARNING = "the script runs unprotected"


def run_plain(command: list[str], folder: Path) -> subprocess.CompletedProcess[str]:
    env = {name: value for name, value in os.environ.items() if not name.startswith("KEEPSTEP_")}
    return subprocess.run(
        command, env=env, cwd=folder, capture_output=True, text=True, timeout=110, check=False
    )


def test_under_plain_python(tmp_path: Path) -> None:
    ended = run_plain([sys.executable, str(SCRIPT), *ARGUMENTS], tmp_path)
    assert ended.returncode == 0, ended.stderr
    assert ended.stderr.count(WARNING) == 1
    assert "finished" in ended.stdout
    assert "rank 0 totals 12 " in ended.stdout, "six steps of two batches"


def test_under_torchrun(tmp_path: Path) -> None:
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "2", "--standalone"]
    ended = run_plain([*torchrun, str(SCRIPT), *ARGUMENTS], tmp_path)
    assert ended.returncode == 0, ended.stderr
    assert ended.stderr.count(WARNING) == 1
    assert "finished" in ended.stdout
    assert "rank 0 totals 12 " in ended.stdout, "six steps of two batches"


def test_under_keepstep_run_with_keepstep_disabled(tmp_path: Path) -> None:
    """With KEEPSTEP_DISABLE, `keepstep run` delegates to torchrun. The script uses a plain replicated loop."""
    job = run_job(
        tmp_path / "run",
        (*ARGUMENTS, "--parallel", "plain"),
        ranks=2,
        spares=1,
        options=("--tee", "3", "--local-ranks-filter", "1"),
        env={"KEEPSTEP_DISABLE": "1"},
    )
    assert job.status == 0, job.output
    logs = {f"{log.parent.name}/{log.name}": log.read_text() for log in (tmp_path / "run").rglob("*.log")}
    assert sum(text.count(WARNING) for text in logs.values()) == 1
    assert "finished" in logs["0/stdout.log"] and "[default0]" not in job.output


LAGGING = """
import os
import sys
import torch
import torch.distributed as dist
import keepstep
import keepstep.model_aware.api  # import once, before forking

children = []
for _ in range(5):
    if child := os.fork():
        children.append(child)
        continue
    keepstep.init()
    core = {min(os.sched_getaffinity(0))}
    for task in map(int, os.listdir("/proc/self/task")):
        os.sched_setaffinity(task, core)
        if task != os.getpid():
            os.sched_setscheduler(task, os.SCHED_IDLE, os.sched_param(0))
    for _ in range(20):
        dist.all_reduce(torch.ones(1000))
    sys.exit()
print([os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children])
"""


def test_script_exits_cleanly_when_gloo_releases_tensors_late(tmp_path: Path) -> None:
    """Gloo's threads run only when the core is idle. Plain PyTorch aborts in two of three such exits."""
    (tmp_path / "lagging.py").write_text(LAGGING)
    ended = run_plain([sys.executable, "lagging.py"], tmp_path)
    assert ended.stdout == "[0, 0, 0, 0, 0]\n", ended.stderr
