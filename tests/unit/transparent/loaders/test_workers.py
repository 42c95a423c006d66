"""Iterators with worker processes give stock PyTorch's batches, before and after a restore."""

import multiprocessing
import sys

import pytest
import torch
from torch.utils.data import DataLoader

from keepstep.transparent import loaders
from keepstep.transparent.loaders import checkpoints, inventory, origin, pool
from tests.unit.transparent.loaders import samples
from tests.unit.transparent.loaders.restoring import assert_exact, capture, patched, read, restored

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:This DataLoader will create", "ignore:'set_vital'"),
]
STEPS = (0, 150, 200, 290)  # an epoch of a map-style dataset has 200


def loader_of(kind, cls=DataLoader, log=None, **options):
    shuffle = {"shuffle": True} if issubclass(kind, samples.Augmented) and "sampler" not in options else {}
    return lambda: cls(kind(log), 2, num_workers=2, **{"collate_fn": samples.as_array, **shuffle, **options})


@pytest.mark.parametrize("persistent", [False, True])
@pytest.mark.parametrize(
    "kind", [samples.Augmented, samples.Counting, samples.LazyHandle, samples.Shuffled, samples.NativeStream]
)
def test_batches_continue_exactly(kind, persistent):
    assert_exact(loader_of(kind, persistent_workers=persistent), STEPS)


def test_generators_from_worker_init_fn_continue():
    assert_exact(loader_of(samples.Augmented, worker_init_fn=samples.seed_worker), (3, 150, 290))


def test_sampler_that_draws_between_steps_continues():
    def make():
        return DataLoader(samples.Augmented(), 2, sampler=samples.Drawing(), num_workers=2, prefetch_factor=3)

    assert_exact(make, (3, 15), epochs=1)


def test_persistent_workers_do_not_see_later_changes_of_the_script():
    def on_epoch(loader, epoch):
        loader.dataset.epoch, samples.scale = epoch + 1, epoch + 1

    assert_exact(loader_of(samples.Augmented, persistent_workers=True), (210, 290), on_epoch=on_epoch)
    assert samples.scale == 2


@pytest.mark.parametrize("kind", [samples.Augmented, samples.Shuffled])
def test_batches_that_a_break_discards_still_advance_persistent_workers(kind):
    assert_exact(loader_of(kind, persistent_workers=True), (9, 10, 25), epochs=3, limit=10)


@pytest.mark.parametrize("kind", [samples.Augmented, samples.Counting, samples.LazyHandle, samples.Shuffled])
def test_restore_does_not_read_from_the_start(kind, tmp_path, monkeypatch):
    monkeypatch.setattr("keepstep.transparent.loaders.worker.WORK_PER_COST", 0)
    monkeypatch.setattr("keepstep.transparent.loaders.worker.CHECKPOINT_MESSAGES", 4)
    log = tmp_path / "reads"
    with patched():
        iterator = iter(loader_of(kind, log=str(log))())
        for _ in range(120):
            next(iterator)
        loaders.before_restore()
        log.unlink()
        iterator, doubt = restored(iterator)
    assert not doubt
    assert log.stat().st_size <= 2 * (
        2 * (1 + 4 + 2) + 5
    )  # first, repeated and prefetched batches, and a buffer


@pytest.mark.extended
def test_spawned_workers_continue():
    with patched():
        spawned = loader_of(samples.Picklable, multiprocessing_context="forkserver")
        multiprocessing.set_forkserver_preload(["keepstep.transparent.loaders.worker", samples.__name__])
        actual, doubts = read(spawned, epochs=1, restore_at=(150,))
    assert not doubts
    assert actual == read(spawned, epochs=1)[0]


def test_spawned_workers_have_the_rules_of_the_integrations():
    with patched():
        loader = torch.utils.data.DataLoader(
            samples.AsksForRule(), num_workers=1, multiprocessing_context="forkserver"
        )
        assert next(iter(loader)).all()


@pytest.mark.parametrize("kind", [samples.Augmented, samples.Resumable])
def test_stateful_loader_continues_and_reports_the_same_state(kind):
    from torchdata.stateful_dataloader import StatefulDataLoader

    make = loader_of(kind, StatefulDataLoader, persistent_workers=True)
    assert_exact(make, (0, 150, 290))

    def state_after(steps, restore):
        torch.manual_seed(0)
        loader = make()
        iterator = iter(loader)
        for step in range(steps):
            if step == 150 and restore:
                (loader, iterator), _ = restored((loader, iterator))
            next(iterator)
        return repr(loader.state_dict())

    expected = state_after(160, False)
    with patched():
        assert state_after(160, True) == expected


def test_batches_are_pinned_by_a_thread_before_and_after_a_restore(monkeypatch):
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda **_: torch.device("cuda"))
    monkeypatch.setattr(torch.accelerator, "current_device_index", lambda: 0)
    monkeypatch.setattr(torch.accelerator, "set_device_index", lambda index: None)
    monkeypatch.setattr(torch.Tensor, "pin_memory", lambda tensor: -tensor)
    batches = assert_exact(
        loader_of(samples.Augmented, pin_memory=True, collate_fn=None), (3, 15), epochs=1, limit=20
    )
    assert all(batch[0][0] < 0 for batch, _ in batches)


def test_unrepeatable_batches_are_reported_and_training_continues():
    with patched():
        batches, doubts = read(loader_of(samples.Unseeded), epochs=1, restore_at=(150,))
    assert len(batches) == 200
    assert "DataLoader of Unseeded" in doubts[0] and "came out differently" in doubts[0]


@pytest.mark.parametrize("persistent", [False, True])
def test_stream_that_seeds_itself_continues_its_order_early_in_an_epoch(persistent):
    with patched():
        make = lambda: DataLoader(samples.SelfSeeded(), 2, num_workers=1, persistent_workers=persistent)  # noqa: E731
        batches, doubts = read(make, restore_at=(2, 15))
    assert not doubts
    for epoch in (batches[:10], batches[10:]):
        assert sorted(index for batch, _ in epoch for index in batch) == list(range(20))


def test_batches_that_cannot_be_read_do_not_count_as_equal():
    with patched():
        iterator = iter(DataLoader(range(20), num_workers=1, collate_fn=samples.Unreadable))
        next(iterator)
        _, doubt = restored(iterator)
    assert "could not be compared" in doubt


def test_workers_that_write_to_shared_memory_are_reported():
    with patched():
        _, doubts = read(loader_of(samples.SharedCounter), epochs=1, restore_at=(5,), limit=6)
    assert "write to shared memory" in doubts[0]


def test_unordered_loader_gives_every_batch_and_is_reported():
    with patched():
        make = lambda: DataLoader(range(50), 2, num_workers=2, in_order=False)  # noqa: E731
        batches, doubts = read(make, epochs=1, restore_at=(7,))
    assert sorted(index for batch, _ in batches for index in batch) == list(range(50))
    assert "in_order=False" in doubts[0]


def test_cache_that_cannot_be_saved_is_left_out_and_reported(monkeypatch):
    make = loader_of(samples.NativeCache, persistent_workers=True)
    expected = assert_exact(make, (290,))  # repeating everything is still cheap
    monkeypatch.setattr(checkpoints, "LONG_REPETITION_S", 0.0)
    with patched():
        batches, doubts = read(make, restore_at=(290,))
    assert batches == expected
    assert "dataset.cache" in doubts[0]


@pytest.mark.parametrize(
    ("kind", "module", "limit", "expected"),
    [
        (samples.NativeCache, checkpoints, "LONG_REPETITION_S", "dataset.cache"),
        (samples.Augmented, inventory, "MAX_CELLS", "are not tracked"),
    ],
)
def test_limit_that_is_passed_is_an_omission_of_the_snapshot(monkeypatch, kind, module, limit, expected):
    monkeypatch.setattr(module, limit, 0)
    with patched():
        iterator = iter(loader_of(kind)())
        for _ in range(150):
            next(iterator)
        [omission] = capture({"batches": iterator}).omissions
    assert "batches" in omission and expected in omission


def test_change_far_from_the_dataset_is_found_in_rotation(monkeypatch):
    monkeypatch.setattr(origin, "NEAR_CELLS", 1)
    monkeypatch.setattr(origin, "FAR_CELLS_PER_CAPTURE", 2)
    parts = [[number] for number in range(4)]
    start = origin.Origin({"dataset": parts})
    parts[3].append(4)
    assert [len(start.rewind()[0]) for _ in range(3)] == [0, 1, 1]


def test_change_of_a_large_array_under_running_workers_is_reported():
    def on_epoch(loader, epoch):
        loader.dataset.values += 1

    with patched():
        _, doubts = read(
            loader_of(samples.Augmented, persistent_workers=True), restore_at=(290,), on_epoch=on_epoch
        )
    assert doubts


def test_log_that_outgrows_its_limit_is_a_problem_with_a_path(monkeypatch):
    monkeypatch.setattr(pool, "MAX_LOG_BYTES", 0)
    monkeypatch.setattr("keepstep.transparent.loaders.progress.CHUNK_ENTRIES", 40)
    with patched():
        iterator = iter(loader_of(samples.NativeStream)())
        for _ in range(100):
            next(iterator)
        [problem] = capture({"batches": iterator}).problems
        assert "batches" in problem.path and "too many batches to repeat" in problem.reason
        assert len(list(iterator)) > 0


def test_error_in_a_worker_reaches_the_script():
    with patched(), pytest.raises(IndexError, match="DataLoader worker process"):
        list(DataLoader(samples.Augmented(), sampler=[0, samples.SIZE], num_workers=1))


def test_death_of_a_worker_raises_as_in_pytorch():
    with patched(), pytest.raises(RuntimeError, match="DataLoader worker"):
        list(DataLoader(range(4), num_workers=1, collate_fn=lambda batch: sys.exit(3)))


def test_restore_ends_the_old_workers_cleanly():
    with patched():
        iterator = iter(loader_of(samples.Augmented)())
        next(iterator)
        workers = list(iterator._workers[0].pool.processes.workers.values())
        copy, _ = restored(iterator)
        assert [worker.exitcode for worker in workers] == [0, 0]
        workers = list(copy._workers[0].pool.processes.workers.values())
        copy._shutdown_workers()
        assert [worker.exitcode for worker in workers] == [0, 0]


@pytest.mark.parametrize("persistent", [False, True])
def test_workers_stop_their_checksums_when_protection_ends(persistent, monkeypatch):
    checksums = multiprocessing.Value("i")

    def count_checksum(batch):
        checksums.value += 1
        return 0

    monkeypatch.setattr("keepstep.transparent.loaders.worker.batch_checksum", count_checksum)
    with patched():
        loader = DataLoader(range(20), None, num_workers=1, prefetch_factor=2, persistent_workers=persistent)
        iterator = iter(loader)
        monkeypatch.setattr("keepstep.transparent.loaders.scope.is_recording", False)
        assert [*iterator, *loader] == 2 * list(range(20))
    assert checksums.value == 2
