"""A worker's output while its log's storage is blocked or failing."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

SETUP = """
import atexit, os, resource, threading
from keepstep.system import file_thread
from keepstep.worker.process import output
output.tolerate_full_disk()
output.write_in_background(worker=3)

def block_until_exit():
    storage = threading.Event()
    output.log_thread.run(storage.wait)
    atexit.register(storage.set)
"""


def log_of(tmp_path, script):
    path = tmp_path / "worker-3.stdout"
    with path.open("ab") as log:
        subprocess.run([sys.executable, "-u", "-c", SETUP + script], stdout=log, check=True, timeout=60)
    return path.read_text()


def test_queued_output_is_written_at_exit_with_a_count_of_the_rest(tmp_path):
    script = """
file_thread.MAX_BACKLOG_BYTES = 3 * file_thread.CALL_BYTES
block_until_exit()
print("kept")
print("dropped")
assert os.fstat(1).st_size == 0
"""
    assert (
        log_of(tmp_path, script) == "kept\n\nkeepstep: 8 bytes are missing here: the storage was too slow\n"
    )


def test_redirected_descriptor_gets_its_own_output_at_once(tmp_path):
    script = """
block_until_exit()
print("logged")
reader, writer = os.pipe()
os.dup2(writer, 1)
print("captured")
assert os.read(reader, 100) == b"captured\\n"
"""
    assert log_of(tmp_path, script) == "logged\n"


def test_forked_child_writes_only_its_own_output(tmp_path):
    script = """
block_until_exit()
print("parent")
if os.fork():
    os.wait()
else:
    print("child")
"""
    assert log_of(tmp_path, script) == "child\nparent\n"


def test_write_error_is_noted_in_the_log(tmp_path):
    script = """
file_thread.WAIT_S = 60
limits = resource.getrlimit(resource.RLIMIT_FSIZE)
resource.setrlimit(resource.RLIMIT_FSIZE, (2, limits[1]))
print("first")
resource.setrlimit(resource.RLIMIT_FSIZE, limits)
print("second")
"""
    assert log_of(tmp_path, script) == "fi\nkeepstep: 4 bytes are missing here: File too large\nsecond\n"


def test_finalizer_may_print_after_the_modules_are_cleared(tmp_path):
    assert log_of(tmp_path, "atexit._run_exitfuncs(); vars(output).clear(); print('late')") == "late\n"


def test_mark_that_cannot_be_written_precedes_the_next_output(tmp_path):
    script = """
output.write_mark("stdout", os.open("/dev/full", os.O_WRONLY), b"mark ", closes=True)
print("next")
"""
    assert log_of(tmp_path, script) == "mark next\n"
