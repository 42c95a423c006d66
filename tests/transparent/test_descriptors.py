"""Descriptors from `os.open` lead to the same files and positions after a recovery."""

import random

import pytest

from tests.transparent.harness import JobDescription, Kill, check
from tests.transparent.harness.drills import Drills


@pytest.mark.parametrize("sandbox", ["auto", "redirect"])
def test_descriptors_survive_drills_and_kills(tmp_path, sandbox):
    shards = {f"shard{number}": random.Random(number).randbytes(64) for number in range(100)}
    job = JobDescription("descriptors.py", inputs=shards, environment={"KEEPSTEP_SANDBOX": sandbox})
    check(tmp_path, job, [Drills(), Kill(26, ranks=(1,)), Kill(33, ranks=(1,))])
