"""An unprotected script exits even if gloo's threads lag behind its last backward pass."""

from __future__ import annotations

import sys
from pathlib import Path

from tests.integration.training.test_unprotected import run_plain

SCRIPT = """
import os, signal, sys, torch, keepstep
import keepstep.model_aware.api

def train():
    keepstep.init()
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
    core = {min(os.sched_getaffinity(0))}
    for task in map(int, os.listdir("/proc/self/task")):
        os.sched_setaffinity(task, core)
        if task != os.getpid():  # gloo's threads run only while the main thread sleeps
            os.sched_setscheduler(task, os.SCHED_IDLE, os.sched_param(0))
    for _ in range(3):
        model(torch.ones(4)).sum().backward()
    torch.distributed.destroy_process_group()

children = []
for _ in range(4):
    if child := os.fork():
        children.append(child)
        continue
    signal.alarm(80)
    train()
    sys.exit()
print([os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children])
"""


def test_freeing_ddp_after_destroy_process_group_does_not_deadlock(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    ended = run_plain([sys.executable, "train.py"], tmp_path)
    assert ended.stdout == "[0, 0, 0, 0]\n", ended.stderr
