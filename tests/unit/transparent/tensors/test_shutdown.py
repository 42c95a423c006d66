"""The hooks of the tensor state print nothing when they run during the interpreter's shutdown."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

# `os` is imported before Keepstep, so its globals are cleared later. Only modules that are still referenced
# are cleared at all, which holds for those of a worker.
SCRIPT = """
import atexit, gc, os, sys, torch
from keepstep.transparent.tensors import state
from tests.support.tensor_ranks import LARGE, Job, Script, _started

class CleansUp:
    def __init__(self, gradient):
        self.empty_cache = state._freeing_first(int)  # torch's own needs its globals
        self.gradient, self.write = gradient, os.write

    def __del__(self):
        self.empty_cache()
        self.gradient.add_(1.0)
        self.write(1, b"cleaned up")

atexit.unregister(gc.freeze)  # the tests' sitecustomize registers it
job = Job(Script, LARGE)
job.train(2)
script = job.survivor.script
os.modules = [os, *(module for name, module in sys.modules.items() if name.startswith("keepstep"))]
os.states = list(_started)
os.late = [CleansUp(script.model[0].weight.grad), script.optimizers]
os.late.append([state._commit_points for state in _started])
os.late.reverse()
"""


@pytest.mark.extended
@pytest.mark.slow
def test_objects_that_outlive_the_modules_end_quietly():
    root = Path(__file__).parents[4]
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT], cwd=root, capture_output=True, text=True, timeout=110
    )
    assert (done.returncode, done.stderr, done.stdout) == (0, "", "cleaned up")
