"""Heap scans find what a script has frozen. Each case has its own interpreter, because freezing is global."""

import subprocess
import sys

import pytest

IMPORT = "from keepstep.worker.process import heap"
SCANS = """
assert any(obj is own for obj in heap.tracked_objects())
assert any(obj is own for obj in heap.instances_of(Sampler))
"""


def run(*lines):
    script = "\n".join(("import gc", "class Sampler: pass", *lines))
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60)
    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize(
    "before", ["", IMPORT, f"{IMPORT}; heap.freeze_inherited()"], ids=["late-import", "plain", "forked"]
)
def test_frozen_objects_are_found_and_stay_frozen(before):
    is_frozen = "assert not any(obj is own for obj in gc.get_objects())"
    run(before, "own = Sampler()", "gc.freeze()", IMPORT, SCANS, is_frozen)


@pytest.mark.parametrize("before", ["", "heap.freeze_inherited()"], ids=["plain", "forked"])
def test_scans_freeze_nothing_unless_the_script_did(before):
    is_collectable = "assert any(obj is own for obj in gc.get_objects())"
    run(IMPORT, before, "own = Sampler()", "gc.collect()", SCANS, is_collectable)


EXIT_WITH_A_CHILD = """
import atexit, gc, os
from keepstep.worker.process import heap

class Cycle:
    def __del__(self, write=os.write):
        write(1, self.owner)

atexit.unregister(gc.freeze)  # the tests' sitecustomize registers it
inherited = Cycle()
inherited.itself = inherited
heap.freeze_inherited()
heap.unfreeze_at_exit()
inherited.owner = b"child"
if os.fork():
    os.wait()
    inherited.owner = b"worker"
"""


def test_only_the_worker_frees_inherited_cycles_at_exit():
    assert subprocess.check_output([sys.executable, "-c", EXIT_WITH_A_CHILD], timeout=60) == b"worker"
