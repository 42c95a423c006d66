"""A process's start time is read from /proc."""

import shutil
import subprocess
import sys
import time

import psutil

from keepstep.system.process_start import start_ticks

TICK_NS = 10**7


def test_start_time_is_between_the_launch_and_the_first_line():
    code = "from keepstep.system.process_start import process_start_ns; print(process_start_ns())"
    before_ns = time.time_ns()
    started_ns = int(subprocess.check_output([sys.executable, "-c", code], timeout=60))
    assert before_ns - 2 * TICK_NS <= started_ns <= time.time_ns()


def test_command_name_may_contain_parentheses(tmp_path):
    program = shutil.copy(shutil.which("sh"), tmp_path / "a) b (c")
    with subprocess.Popen([program], stdin=subprocess.PIPE) as child:
        since_boot_s = psutil.Process(child.pid).create_time() - psutil.boot_time()
        assert abs(start_ticks(child.pid) * TICK_NS / 1e9 - since_boot_s) < 2


def test_reaped_process_has_no_start_time():
    child = subprocess.Popen(["true"])
    child.wait(60)
    assert start_ticks(child.pid) is None
