"""The agent raises its open file limit, and its workers keep the original one."""

from __future__ import annotations

import subprocess
import sys

import pytest

from keepstep.agent.workers import limits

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


def test_only_a_job_beyond_the_supported_size_is_warned() -> None:
    assert limits.size_warning(2048, 256) is None
    assert "2,049 ranks" in limits.size_warning(2049, 3)
    assert "--nnodes 257" in limits.size_warning(257, 257)


def test_only_a_hard_limit_that_is_too_low_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits.resource, "getrlimit", lambda kind: (1024, 4096))
    assert limits.open_files_warning("a", 512) is None
    assert "2,048 ranks may need 8,448" in limits.open_files_warning("a", 2048)
