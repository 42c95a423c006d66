"""Training continues while the run directory's storage and the console's reader do not respond."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster import read_ledger
from tests.support.step_reports import read_reports
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.root,
    pytest.mark.timeout(400),
    pytest.mark.skipif(
        not (
            os.access("/dev/loop-control", os.W_OK) and shutil.which("mkfs.ext4") and shutil.which("fsfreeze")
        ),
        reason="freezing a file system needs a loop device",
    ),
]

STEPS = 80
SCRIPT = f"""
import os, sys, time
import torch
import torch.distributed as dist

INIT
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)

def train(step):
    if step in (10, {STEPS - 1}):
        os.makedirs(f"reached-{{step}}", exist_ok=True)
    while not os.path.exists("frozen") and step == 10:
        time.sleep(0.05)
    time.sleep(0.05)
    print("step", step, "x" * 4000)  # fills the console's pipe
    print("step", step, file=sys.stderr)
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
"""
TRANSPARENT_LOOP = f"""
for step in range({STEPS}):
    train(step)
"""
MODEL_AWARE_LOOP = f"""
run.protect(model=model, optimizer=optimizer)
for step in run.steps(until={STEPS}):
    with step:
        if step.number >= 20:  # until then, it only prints
            run.report(loss=0.0)
        train(step.number)
"""
SCRIPTS = {
    "transparent": SCRIPT.replace("INIT", "dist.init_process_group('gloo')") + TRANSPARENT_LOOP,
    "model-aware": SCRIPT.replace("INIT", "import keepstep\nrun = keepstep.init()") + MODEL_AWARE_LOOP,
}


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    image = tmp_path / "image"
    folder = tmp_path / "disk"
    folder.mkdir()
    subprocess.run(["mkfs.ext4", "-q", image, "64M"], check=True)
    subprocess.run(["mount", "-o", "loop", image, folder], check=True)
    yield folder
    subprocess.run(["umount", "--lazy", folder], check=True)


@contextlib.contextmanager
def frozen(disk: Path) -> Iterator[None]:
    assert disk.is_mount()  # or this would freeze the machine's own file system
    subprocess.run(["fsfreeze", "--freeze", disk], check=True)
    try:
        yield
    finally:
        subprocess.run(["fsfreeze", "--unfreeze", disk], check=True)


@pytest.mark.parametrize(
    ("mode", "is_disk_blocked"), [("transparent", True), ("model-aware", True), ("transparent", False)]
)
def test_steps_continue_and_no_line_is_lost(
    mode: str, is_disk_blocked: bool, disk: Path, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(SCRIPTS[mode])
    run_dir = disk / "run"
    line = f"-m keepstep run --standalone --nproc-per-node 2 --log-dir {run_dir} train.py"
    with subprocess.Popen(
        [sys.executable, *line.split()], cwd=tmp_path, stdout=subprocess.PIPE, text=True
    ) as job:
        try:
            wait_until((tmp_path / "reached-10").exists, 200, ended=lambda: job.poll() is not None)
            with frozen(disk) if is_disk_blocked else contextlib.nullcontext():
                (tmp_path / "frozen").touch()
                wait_until((tmp_path / f"reached-{STEPS - 1}").exists, 60)
            console, _ = job.communicate(timeout=90)
        finally:
            job.terminate()
    assert job.returncode == 0 and not read_ledger(run_dir, "incident")
    assert console.count("x" * 4000) == STEPS
    first_report = 20 if mode == "model-aware" else 0
    for rank in (0, 1):
        lines = (run_dir / "logs" / f"worker-{rank}.stdout").read_text().splitlines()
        assert [int(line.split()[1]) for line in lines] == list(range(STEPS))
        assert sorted(read_reports(run_dir).counted(rank)) == list(range(first_report, STEPS))
