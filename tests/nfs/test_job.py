"""A job whose code, data, output, run directory and checkpoints are on NFS equals a run on a local disk."""

import json
import os
import random
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import guest
from tests.support.job import free_port
from tests.support.needs import needs

TIMEOUT_S = 1200

pytestmark = [
    pytest.mark.root,
    pytest.mark.timeout(TIMEOUT_S + 360),
    needs("user-mode-linux", guest.PROGRAMS.exists(), "needs the kernel that .ci/guest-kernel downloads"),
]


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    folder = shutil.copytree(Path(__file__).with_name("scripts"), tmp_path_factory.mktemp("inputs") / "job")
    (folder / "data").mkdir()
    (folder / "data" / "config.json").write_text(json.dumps({"inputs": 16, "lr": 0.01}))
    for rank in range(2):
        (folder / "data" / f"shard-{rank}.bin").write_bytes(random.Random(rank).randbytes(1 << 16))
    return folder


@pytest.fixture(scope="module")
def baseline(inputs, tmp_path_factory):
    folder = shutil.copytree(inputs, tmp_path_factory.mktemp("baseline") / "job")
    options = ["--nproc-per-node=2", "--master-addr=127.0.0.1", f"--master-port={free_port()}"]
    subprocess.run(
        [sys.executable, "-m", "torch.distributed.run", *options, "train.py"],
        cwd=folder,
        env={**os.environ, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"},
        stdout=subprocess.DEVNULL,
        check=True,
        timeout=300,
    )
    return folder


@pytest.mark.parametrize("mount_options", ["vers=4.2", "vers=3,nolock"], ids=["v4", "v3-nolock"])
def test_job_recovers_and_resumes(tmp_path, inputs, baseline, mount_options):
    command = [sys.executable, "-m", "tests.nfs.job", mount_options, str(inputs), str(baseline)]
    guest.run_in_guest(tmp_path, command, TIMEOUT_S)
