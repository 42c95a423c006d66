"""Hugging Face streaming datasets continue exactly after a restore, with and without loader workers."""

import json

import pytest
from torch.utils.data import DataLoader

from keepstep.transparent import loaders
from keepstep.transparent.integrations.hf_datasets import streams
from keepstep.transparent.loaders.prefetching import discovery
from tests.unit.transparent.loaders import samples
from tests.unit.transparent.loaders.restoring import assert_exact, patched, read, restored

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")


@pytest.fixture
def rows(tmp_path, monkeypatch):
    """Return a function that opens a stream of 200 rows in four files."""
    import datasets

    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(datasets.config, "SLEEP_TIME_ON_THREADS_SHUTDOWN", 0, raising=False)
    monkeypatch.setattr(streams, "MARK_EXAMPLES", 8)
    files = [tmp_path / f"{shard}.jsonl" for shard in range(4)]
    for shard, file in enumerate(files):
        file.write_text("".join(json.dumps({"x": x}) + "\n" for x in range(shard, 200, 4)))
    options = {"data_files": list(map(str, files)), "cache_dir": str(tmp_path / "cache")}
    return lambda: datasets.load_dataset("json", split="train", streaming=True, **options)


def set_epoch(loader, epoch):
    loader.dataset.set_epoch(epoch)


# This comes first: a shuffled stream starts threads, after which its class stays patched in this process.
def test_stream_is_not_taken_for_a_prefetching_loader():
    stream = pytest.importorskip("datasets").Dataset.from_dict({"x": [1]}).to_iterable_dataset()
    with patched():
        discovery.watch_loader_classes()
        iterator = iter(stream)
    assert type(iterator).__name__ == "Stream"


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("shuffled", [False, True])
def test_stream_continues_exactly(rows, shuffled, workers):
    def make():
        stream = rows().shuffle(seed=1, buffer_size=9, max_buffer_input_shards=2) if shuffled else rows()
        stream = stream.map(samples.Numbering())
        return DataLoader(
            stream, 2, num_workers=workers, collate_fn=samples.as_array, persistent_workers=workers > 0
        )

    assert_exact(make, (0, 90, 190), on_epoch=set_epoch)


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 1])
def test_stream_without_a_shuffle_buffer_is_not_read_from_the_start(rows, workers, tmp_path, monkeypatch):
    monkeypatch.setattr("keepstep.transparent.loaders.worker.WORK_PER_COST", 0)
    monkeypatch.setattr("keepstep.transparent.loaders.worker.CHECKPOINT_MESSAGES", 4)
    log = tmp_path / "reads"
    with patched():
        iterator = iter(DataLoader(rows().map(samples.Logged(str(log))), 2, num_workers=workers))
        for _ in range(90):
            next(iterator)
        loaders.before_restore()
        log.unlink()
        iterator, doubt = restored(iterator)
        assert not doubt
        assert log.stat().st_size < 40
        assert next(iterator)["x"].tolist() == [123, 127]


def test_stream_that_shares_the_global_generator_is_reported(rows):
    with patched():
        batches, doubts = read(lambda: DataLoader(rows().map(samples.jitter), 2), epochs=1, restore_at=(30,))
    assert len(batches) == 100
    assert "global random number generator" in doubts[0]


def test_state_dict_follows_the_restored_iteration(rows):
    with patched():
        stream = rows()
        iterator = iter(stream)
        for _ in range(60):
            next(iterator)
        (stream, iterator), _ = restored((stream, iterator))
        next(iterator)
        other = rows()
        other.load_state_dict(stream.state_dict())
        assert list(other) == list(iterator)
