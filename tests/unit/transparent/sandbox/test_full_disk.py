"""A spare starts although the disk with its logs is full."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

SPARE = """
from keepstep.transparent.process import launch
from keepstep.transparent import sandbox
launch.begin(["train.py"], spare=True)
sandbox.enter()
print("the script's first line")
sandbox.leave()
launch.end_warm_up()
"""
ON_FULL_DISK = """
mount -t tmpfs -o size=4k none logs || exit 77
head -c 8192 /dev/zero > logs/filler
exec "$0" -u -c "$1" > logs/stdout 2> logs/stderr
"""


@pytest.mark.slow
def test_no_log_line_is_fatal(tmp_path):
    (tmp_path / "logs").mkdir()
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).resolve().parents[4])}
    command = ["unshare", "--map-root-user", "--mount", "sh", "-c", ON_FULL_DISK, sys.executable, SPARE]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    if done.returncode == 77 or "unshare:" in done.stderr:
        pytest.skip("this machine permits no mounts")
    assert done.returncode == 0
