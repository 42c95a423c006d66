"""Run a script, and write how many scratch buffers its last update had: `count_scratch.py SCRIPT ARGUMENTS`."""

import os
import runpy
import sys
import traceback
from pathlib import Path

from torch.optim.optimizer import register_optimizer_step_pre_hook

from keepstep.transparent.integrations import catalog
from keepstep.transparent.tensors.optim import scratch_buffers


def count(optimizer, args, kwargs):
    found = scratch_buffers.find([frame for frame, _ in traceback.walk_stack(sys._getframe())], optimizer)
    Path(f"scratch-{os.environ['RANK']}.txt").write_text(str(len(found)))


catalog.install()
register_optimizer_step_pre_hook(count)
del sys.argv[0]
runpy.run_path(sys.argv[0])
