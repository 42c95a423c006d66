"""Data pipelines continue exactly after a kill: loader workers, generators, open files and streams."""

import json

import pytest

from tests.transparent.harness import CATCH_UP, JobDescription, Kill, check, random_kills
from tests.transparent.harness.drills import Drills

STREAM_INPUTS = {
    "corpus.txt": "".join(f"line {n} é {'x' * (n % 7)}\n" for n in range(40)).encode(),
    "weights.txt": "".join(f"{1 + n / 100}\n" for n in range(100)).encode(),
    **{
        f"rows-{shard}.jsonl": "".join(json.dumps({"n": n}) + "\n" for n in range(shard, 60, 4)).encode()
        for shard in range(4)
    },
}


@pytest.mark.parametrize("options", [[], ["--persistent"]], ids=["per_epoch", "persistent"])
def test_loader_workers(tmp_path, options):
    plan = [
        Kill(4, ranks=(0,), at="backward"),  # the rank has a batch and a loss to compare
        Kill(10, ranks=(1,), at="evaluation"),
        Kill(15, ranks=(0,)),  # the validation workers are now older than the snapshot, but not the warm-up
        Kill(at=CATCH_UP),
        Kill(20, ranks=(1,), at="evaluation"),
        Kill(26, ranks=(1,)),
    ]
    job = JobDescription("epochs.py", ["--epochs", "4", "--workers", "2", *options])
    comparison = check(tmp_path, job, plan).incidents[0]["comparison"]
    assert (comparison["result"], comparison["batch_ranks"], comparison["loss_ranks"]) == ("equal", 1, 1)


def test_generators_files_and_streaming_datasets(tmp_path):
    cache = {"HF_HOME": str(tmp_path / "cache")}
    job = JobDescription("streams.py", inputs=STREAM_INPUTS, preload=["datasets"], environment=cache)
    check(tmp_path, job, random_kills(4, steps=44, ranks=2))


def test_arrow_and_parquet_readers(tmp_path):
    arrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    for shard in range(2):
        table = arrow.table({"x": [shard + row / 16 for row in range(14)]})
        parquet.write_table(table, tmp_path / f"{shard}.parquet", row_group_size=4)
        for suffix, create in (("arrow", arrow.ipc.new_file), ("stream", arrow.ipc.new_stream)):
            with create(tmp_path / f"{shard}.{suffix}", table.schema) as writer:
                writer.write_table(table, max_chunksize=4)
    with pytest.importorskip("h5py").File(tmp_path / "fields.h5", "w") as file:
        file.create_dataset("values", data=[1 + row / 64 for row in range(44)], dtype="f4")
    job = JobDescription("arrow_readers.py", [str(tmp_path)], preload=["datasets"])
    outcome = check(tmp_path, job, [Drills(), Kill(21, ranks=(0,)), Kill(35, ranks=(1,))])
    assert [incident["bit_exact"] for incident in outcome.incidents] == [True, True], outcome.describe()
