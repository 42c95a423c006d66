"""The agent raises its open file limit, and its workers keep the original one."""

from __future__ import annotations

import subprocess
import sys

CODE = """
import resource, subprocess, sys
from keepstep.agent.workers import limits
limits.raise_open_files()
limits.raise_open_files()
child = subprocess.Popen([sys.executable, "-c", "import resource, sys; sys.stdin.read(1); "
    "print(resource.getrlimit(resource.RLIMIT_NOFILE))"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
limits.restore_for_child(child.pid)
print(resource.getrlimit(resource.RLIMIT_NOFILE), child.communicate("x")[0].strip())
"""


def test_limit_is_raised_for_the_agent_and_restored_for_workers() -> None:
    shell = ["bash", "-c", 'ulimit -Sn 256; ulimit -Hn 3000; exec "$0" -c "$1"', sys.executable, CODE]
    done = subprocess.run(shell, capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout.strip() == "(3000, 3000) (256, 3000)"
