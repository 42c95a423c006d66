"""On every rank, compare the cursors over prepared loaders with Accelerate's own iterators."""

from __future__ import annotations

import gc
import itertools
from typing import Any

import datasets
import torch
from accelerate import Accelerator, skip_first_batches
from accelerate.data_loader import prepare_data_loader
from torch.utils.data import DataLoader

import keepstep
from keepstep.model_aware.loaders.base import DataCursor
from keepstep.model_aware.loaders.factory import make_cursor
from keepstep.model_aware.loaders.samplers import set_sampler_rank, sharding_samplers
from keepstep.worker.tensors import rng, serialization

TABLE = datasets.Dataset.from_dict({"id": range(45)})
STREAM = TABLE.to_iterable_dataset()
SHARDED, STATEFUL = {"dispatch_batches": False}, {"use_stateful_dataloader": True}
# The dataset, the options of the DataLoader, and those of Accelerate.
CASES: dict[str, tuple[Any, dict[str, Any], dict[str, Any]]] = {
    "map": (TABLE, {"shuffle": True}, {}),
    "map, workers": (TABLE, {"shuffle": True, "num_workers": 1}, {}),
    "map, seedable": (TABLE, {"shuffle": True}, {"use_seedable_sampler": True, "data_seed": 1}),
    "map, stateful": (TABLE, {"shuffle": True}, STATEFUL),
    "map, dispatched": (TABLE, {"shuffle": True}, {"dispatch_batches": True}),
    "map, skip": (TABLE, {}, {}),
    "stream": (STREAM.shuffle(seed=1, buffer_size=8), {}, {}),
    "stream, short last batch": (STREAM.take(43), {}, {}),
    "stream, drop_last": (STREAM.take(43), {"drop_last": True}, {}),
    "stream, split": (STREAM, {}, {"split_batches": True}),
    "stream, stateful": (STREAM, {}, STATEFUL),
    "stream, skip": (STREAM, {}, {}),
    "stream, sharded": (STREAM, {}, SHARDED),
    "stream, sharded, stateful": (TABLE.take(44).to_iterable_dataset(2), {}, SHARDED | STATEFUL),
}


def prepare(name: str) -> Any:
    data, loader_options, options = CASES[name]
    torch.manual_seed(run.rank)
    loader = DataLoader(data.with_format("torch"), 2, **loader_options)
    loader = prepare_data_loader(loader, run.device, put_on_device=True, rng_types=["generator"], **options)
    return skip_first_batches(loader, 2) if "skip" in name else loader


def observe(batch: Any) -> tuple[Any, ...]:
    state = accelerator.gradient_state
    return batch["id"].tolist(), state.end_of_dataloader, state.remainder, torch.rand(()).item()


def resumed_run(name: str, epoch_length: int) -> list[Any]:
    seen: list[Any] = []

    def new_cursor() -> DataCursor:
        return make_cursor(prepare(name), 2, log=lambda _: None, on_inexact=seen.append)

    cursor = new_cursor()
    for served in itertools.count():
        if served in (2, epoch_length - 1, epoch_length, epoch_length + 3, 2 * epoch_length):
            position, generators = serialization.to_bytes(cursor.state()), rng.capture()
            cursor.restart()
            cursor = new_cursor()
            cursor.restore(serialization.from_bytes(position))
            rng.restore(generators)
        try:
            seen.append(observe(cursor.deliver(cursor.next_batch())))
        except StopIteration:
            break
    return seen


if __name__ == "__main__":
    run = keepstep.init()
    accelerator = Accelerator(cpu=True)
    assert accelerator.num_processes == 2
    for case in CASES:
        prepared = prepare(case)
        expected = [observe(batch) for _ in range(2) for batch in prepared]
        found = resumed_run(case, len(expected) // 2)
        assert found == expected, (case, found, expected)
    prepared, other = prepare("map"), 1 - run.rank
    set_sampler_rank(sharding_samplers(gc.get_objects()), run.rank, other, 2)
    assert prepared.batch_sampler.process_index == accelerator.process_index == other
    assert accelerator.is_main_process == (other == 0)
    print("all cases match")
