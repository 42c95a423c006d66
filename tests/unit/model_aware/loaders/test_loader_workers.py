"""DataLoader workers repeat their augmentation, and a dead worker is replaced without changing any batch."""

from __future__ import annotations

import multiprocessing
import os
import signal
import time

import pytest
import torch
from torch.utils.data import (
    DataLoader,
)

from keepstep.model_aware.loaders.batches import clone
from keepstep.model_aware.loaders.loader_workers import (
    LoaderWorkerDeath,
    WatchedIterator,
    install_sigchld_handler,
)
from keepstep.model_aware.loaders.map_style import Cursor
from tests.unit.model_aware.loaders.loaders import (
    LOADERS,
    Augmented,
    plain_run,
    records,
    resumed,
    run_to_end,
    same,
    seed,
    step,
)


@pytest.mark.slow
@pytest.mark.parametrize("persistent", [False, True], ids=["ending workers", "persistent workers"])
@pytest.mark.parametrize("name", ["shuffle", "distributed", "eager", "no batches", "shuffle own generator"])
def test_loader_workers_repeat_augmentation_after_a_resume(name, persistent):
    """Checks only some positions, because starting workers is slow. test_map_style.py checks all, without
    workers.
    """

    def make():
        return LOADERS[name](num_workers=2, persistent_workers=persistent)

    epochs = 3 if persistent else 2
    seed()
    cursor = Cursor(make(), epochs)
    kept, expected = records(cursor)
    cursor.close()
    for position in {*range(0, len(kept), 3 if len(kept) < 20 else 11), len(kept) - 1}:
        assert same(resumed(make, epochs, kept[position]), expected[position:]), position


@pytest.mark.slow
@pytest.mark.parametrize("persistent", [False, True])
def test_loader_workers_yield_the_plain_loops_sample_order(persistent):
    for name in ("shuffle", "eager", "distributed"):
        seed()
        expected = plain_run(LOADERS[name](num_workers=2, persistent_workers=persistent), 2)
        seed()
        cursor = Cursor(LOADERS[name](num_workers=2, persistent_workers=persistent), 2)
        got = run_to_end(cursor)
        cursor.close()
        assert [a[:, 0].tolist() for a, _ in got] == [a[:, 0].tolist() for a, _ in expected], name


class Slow(Augmented):
    def __getitem__(self, index):
        time.sleep(0.02)
        return super().__getitem__(index)


class KillsWorker(Augmented):
    def __getitem__(self, index):
        if index == 9:
            os.kill(os.getpid(), signal.SIGKILL)
        return super().__getitem__(index)


@pytest.mark.slow
@pytest.mark.parametrize("persistent", [False, True], ids=["ending workers", "persistent workers"])
def test_killed_loader_worker_is_replaced_and_no_batch_differs(persistent):
    def make():
        return DataLoader(Slow(), batch_size=4, shuffle=True, num_workers=2, persistent_workers=persistent)

    seed()
    cursor = Cursor(make(), 2)
    _, expected = records(cursor)
    cursor.close()
    for at in (0, 2, 6, 7):
        deaths = []
        seed()
        cursor = Cursor(make(), 2, on_worker_death=deaths.append)
        got = []
        while True:
            if cursor.batches_served == at and not deaths and cursor._iterator is not None:
                os.kill(cursor._iterator._workers[0].pid, signal.SIGKILL)
                at_s = time.monotonic()
                while cursor._iterator._workers[0].is_alive() and time.monotonic() < at_s + 5:
                    time.sleep(0.001)  # the main thread is busy, and no exception may be raised here
            try:
                batch = cursor.next_batch()
            except StopIteration:
                break
            if got == [] and at == 0:
                os.kill(cursor._iterator._workers[1].pid, signal.SIGKILL)
            got.append((clone(batch), step(batch)))
        cursor.close()
        assert len(deaths) == 1 and "exited unexpectedly" in deaths[0], (at, deaths)
        assert same(got, expected), at


@pytest.mark.slow
def test_sample_that_kills_its_worker_raises_promptly_after_three_retries(monkeypatch):
    try_get_data, attempts = WatchedIterator._try_get_data, []

    def without_polling(iterator):
        """PyTorch alone notices a death only when this wait times out."""
        attempts.append(1)
        received, data = try_get_data(iterator, 60)
        assert received
        return received, data

    monkeypatch.setattr(WatchedIterator, "_try_get_data", without_polling)
    cursor = Cursor(DataLoader(KillsWorker(), batch_size=4, num_workers=1), 1)
    deaths = []
    cursor._on_worker_death = deaths.append
    served = [cursor.next_batch()[:, 0].tolist(), cursor.next_batch()[:, 0].tolist()]
    assert served == [[0, 1, 2, 3], [4, 5, 6, 7]]  # sample 9 kills its worker, which affects only batch 2
    with pytest.raises(LoaderWorkerDeath, match="exited unexpectedly"):
        cursor.next_batch()
    assert sum("reloading from batch 2" in text for text in deaths) == 3
    assert attempts


@pytest.mark.slow
def test_worker_death_does_not_raise_in_user_code_after_a_plain_loader_ran():
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    torch.utils.data._utils.signal_handling._SIGCHLD_handler_set = False
    calls = []
    signal.signal(signal.SIGCHLD, lambda *_: calls.append(1))
    for _ in DataLoader(Augmented(), num_workers=1, batch_size=8):
        pass  # PyTorch installs its handler over the user's
    cursor = Cursor(DataLoader(Slow(), batch_size=4, num_workers=1), 1)
    cursor.next_batch()
    calls.clear()
    worker = cursor._iterator._workers[0]
    os.kill(worker.pid, signal.SIGKILL)
    end_s = time.monotonic() + 5
    while not calls and time.monotonic() < end_s:
        sum(range(1000))
    assert calls  # the user's own handler still runs
    install_sigchld_handler()
    assert len(run_to_end(cursor)) == 5
    cursor.close()


class LockedDataset:
    """Loads under a lock that all processes share, as Hugging Face datasets does through tqdm."""

    def __init__(self):
        self.lock, self.loading_second = multiprocessing.Lock(), multiprocessing.Event()

    def __len__(self):
        return 4

    def __getitem__(self, index):
        with self.lock:
            if index == 1:
                self.loading_second.set()
                time.sleep(0.5)
            return torch.tensor(index)


@pytest.mark.slow
def test_closing_a_cursor_lets_its_workers_release_shared_locks():
    dataset = LockedDataset()
    cursor = Cursor(DataLoader(dataset, num_workers=1), 1)
    cursor.next_batch()
    assert dataset.loading_second.wait(30)
    cursor.close()
    assert dataset.lock.acquire(block=False)


def test_closing_a_cursor_kills_workers_that_cannot_stop(monkeypatch):
    monkeypatch.setattr("keepstep.worker.process.loader_processes.STOP_GRACE_S", 0.2)
    cursor = Cursor(DataLoader(range(8), num_workers=1), 1)
    cursor.next_batch()
    [worker] = cursor._iterator._workers
    with cursor._iterator._workers_done_event._cond:  # as if a dead worker had held it
        cursor.close()
        assert worker.exitcode == -signal.SIGKILL
