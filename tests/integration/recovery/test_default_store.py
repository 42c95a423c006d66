"""In model-aware mode, the ranks share the default store, and using it ends protection."""

from __future__ import annotations

import subprocess

import pytest

from tests.support.job import KEEPSTEP

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

SCRIPT = """
from datetime import timedelta
import keepstep, pytest
import torch.distributed as dist

run = keepstep.init()
store = dist.distributed_c10d._get_default_store().clone()
store.add("count", 1)
store.multi_set([f"rank{run.rank}"], ["ready"])
store.wait(["rank0", "rank1"], timedelta(seconds=60))
assert store.multi_get(["count", "rank1"]) == [b"2", b"ready"]
store.set_timeout(timedelta(milliseconds=10))
pytest.raises(dist.DistStoreError, store.get, "absent")
pytest.raises(NotImplementedError, store.num_keys)
dist.barrier()
"""


def test_ranks_share_the_default_store_without_protection(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    command = [*KEEPSTEP, "run", "--nproc-per-node", "2", "train.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=200, check=False)
    console = done.stdout + done.stderr
    assert done.returncode == 0 and "uses the default store" in console, console
