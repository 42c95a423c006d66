"""Data pipelines continue exactly after a kill: loader workers, generators, open files and streams."""

import json

import pytest

from tests.transparent.harness import CATCH_UP, JobDescription, Kill, check, random_kills

STREAM_INPUTS = {
    "corpus.txt": "".join(f"line {n} é {'x' * (n % 7)}\n" for n in range(40)).encode(),
    "weights.txt": "".join(f"{1 + n / 100}\n" for n in range(100)).encode(),
    **{
        f"rows-{shard}.jsonl": "".join(json.dumps({"n": n}) + "\n" for n in range(shard, 60, 4)).encode()
        for shard in range(4)
    },
}


def assert_loaders_were_exact(outcome):
    assert not [
        one["inexact_reason"] for one in outcome.incidents if "DataLoader" in one.get("inexact_reason", "")
    ]


@pytest.mark.parametrize("options", [[], ["--persistent"]], ids=["per_epoch", "persistent"])
def test_loader_workers(tmp_path, options):
    plan = [
        Kill(4, ranks=(0,)),
        Kill(10, ranks=(1,), at="evaluation"),
        Kill(15, ranks=(0,)),  # the validation workers are now older than the snapshot, but not the warm-up
        Kill(at=CATCH_UP),
        Kill(20, ranks=(1,), at="evaluation"),
        Kill(26, ranks=(1,)),
    ]
    job = JobDescription("epochs.py", ["--epochs", "4", "--workers", "2", *options])
    assert_loaders_were_exact(check(tmp_path, job, plan))


def test_generators_files_and_streaming_datasets(tmp_path):
    cache = {"HF_HOME": str(tmp_path / "cache")}
    job = JobDescription("streams.py", inputs=STREAM_INPUTS, preload=["datasets"], environment=cache)
    assert_loaders_were_exact(check(tmp_path, job, random_kills(4, steps=44, ranks=2)))
