"""Data that cannot be repeated is rejected with a message that names the fix."""

from __future__ import annotations

import multiprocessing

import pytest
from torch.utils.data import DataLoader

from keepstep.errors import UsageError
from keepstep.model_aware import api
from keepstep.model_aware.loaders.factory import make_cursor
from keepstep.model_aware.loaders.map_style import Cursor
from tests.unit.model_aware.loaders.loaders import LOADERS, Augmented, CarriedOrder, LazySampler, run_to_end


@pytest.mark.parametrize(
    ("loader", "message"),
    [
        (100, "not int.*until=N"),
        ((i for i in range(3)), "generator.*only once"),
        (DataLoader(Augmented(), num_workers=1, in_order=False), "in_order"),
        (DataLoader(Augmented(), sampler=(i for i in range(3))), "read only once"),
    ],
    ids=["number", "generator", "in_order", "one-shot sampler"],
)
def test_unrepeatable_data_is_rejected(loader, message):
    with pytest.raises(UsageError, match=message):
        make_cursor(loader, 1, log=print, on_inexact=print)


def test_sampler_that_draws_during_iteration_is_rejected():
    cursor = Cursor(DataLoader(Augmented(), batch_size=4, sampler=LazySampler()))
    with pytest.raises(UsageError, match="LazySampler draws from the global random generator"):
        run_to_end(cursor)


def test_unrepeatable_sampler_is_detected_on_resume():
    cursor = Cursor(DataLoader(Augmented(), batch_size=4, sampler=CarriedOrder()), 2)
    for _ in range(8):
        cursor.next_batch()
    replacement = Cursor(DataLoader(Augmented(), batch_size=4, sampler=CarriedOrder()), 2)
    with pytest.raises(UsageError, match="CarriedOrder did not repeat its order of epoch 1"):
        replacement.restore(cursor.state())


def test_shorter_dataset_is_detected_on_resume():
    cursor = Cursor(LOADERS["sequential"](), 1)
    for _ in range(6):
        cursor.next_batch()
    replacement = Cursor(DataLoader(range(8), batch_size=4), 1)
    with pytest.raises(UsageError, match="ended after 2 batches"):
        replacement.restore(cursor.state())


def test_empty_loader_is_rejected_instead_of_looping_forever():
    with pytest.raises(UsageError, match="yields no batches"):
        Cursor(DataLoader(range(3), batch_size=4, drop_last=True), None).next_batch()


def test_unsharded_loader_causes_only_a_warning():
    assert Cursor(LOADERS["shuffle"]()).warnings(1) == ()
    assert Cursor(LOADERS["distributed"]()).warnings(3) == ()
    (text,) = Cursor(LOADERS["shuffle"]()).warnings(2)
    assert "DistributedSampler" in text


def test_init_in_a_spawned_loader_worker_asks_for_a_main_guard(monkeypatch):
    monkeypatch.setenv("KEEPSTEP_SOCKET", "/dev/null")
    monkeypatch.setattr(multiprocessing.current_process(), "_inheriting", True, raising=False)
    with pytest.raises(UsageError, match="under `if __name__ == '__main__':`"):
        api.init()
