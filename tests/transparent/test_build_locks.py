"""A replacement builds a C++ extension although a drill and a warm-up were killed while they built it."""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
from pathlib import Path

import pytest
from torch.utils import cpp_extension

from tests.support.job import KEEPSTEP, Job
from tests.support.needs import needs

pytestmark = [
    pytest.mark.integration,
    pytest.mark.timeout(600),
    needs("ninja-build", bool(shutil.which("ninja") and shutil.which("g++")), "ninja or g++ is missing"),
]

SCRIPT = """
import os, time, torch
from torch.utils import cpp_extension
torch.distributed.init_process_group("gloo")
# The later workers find nothing built, as on a spare node.
name = "first" if int(os.environ["KEEPSTEP_WORKER"]) < 2 else "later"
cpp_extension.load(name, ["kernel.cpp"], is_python_module=False)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
while True:
    model(torch.randn(2, 4)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.2)
"""
# The first two of the later builds do not finish.
COMPILER = """#!/bin/sh
case "$*" in *NAME=later*kernel.cpp*)
    if mkdir stuck-1 || mkdir stuck-2; then exec sleep 600; fi
esac
exec g++ "$@"
"""


def test_killed_drill_and_warm_up_leave_no_build_lock(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "kernel.cpp").write_text("int answer() { return 42; }\n")
    (tmp_path / "c++").write_text(COMPILER)
    (tmp_path / "c++").chmod(0o755)
    build = tmp_path / "cache/later"
    job = Job(tmp_path / "run", tmp_path / "console.txt", timeout_s=120)
    job.launch(
        [*KEEPSTEP, "run", "--nproc-per-node=2", "--spares=1", "--log-dir=run", "train.py"],
        os.environ | {"TORCH_EXTENSIONS_DIR": str(build.parent), "CXX": str(tmp_path / "c++")},
        cwd=tmp_path,
    )
    try:
        job.until((build / "stuck-1").exists, "the drill's build")
        job.until(lambda: job.status()["step"] > 5, "a few steps")
        pids = {worker["rank"]: worker["pid"] for worker in job.status()["workers"]}
        os.kill(pids[1], signal.SIGKILL)
        job.until((build / "stuck-2").exists, "the warm-up's build")
        os.kill(pids[None], signal.SIGKILL)
        job.until(lambda: "committed steps lost 0" in job.output, "the recovery")
        assert (build / "later.so").exists()
    finally:
        job.process.terminate()
        job.exit_codes()
    if hasattr(cpp_extension, "FileBaton"):
        assert not (build / "lock").exists()
    else:  # newer releases lock the file in the kernel, and leave it there
        with open(build / "lock", "a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
