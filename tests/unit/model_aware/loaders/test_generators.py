"""Random generators inside a dataset, transform or collator are restored with the data position."""

from __future__ import annotations

import functools
import random
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, Dataset, Subset

from keepstep.model_aware.loaders.factory import make_cursor
from keepstep.model_aware.loaders.generators import PipelineGenerators
from keepstep.model_aware.loaders.map_style import Cursor


class Samples(Dataset[Any]):
    def __init__(self, transform: Callable[[float], Any] = float) -> None:
        self.transforms = [transform]

    def __len__(self) -> int:
        return 8

    def __getitem__(self, index: int) -> Any:
        return self.transforms[0](index)


class Noise:
    def __init__(self) -> None:
        self.rng = random.Random(0)

    def __call__(self, value: Any) -> Any:
        return torch.tensor(value) + self.rng.random()


class Reseeded(Noise):
    def __call__(self, value: Any) -> Any:
        self.rng.seed(value)
        return super().__call__(value)


class SetupOnly:
    def __init__(self) -> None:
        self.rng = random.Random(0)
        self.offset = self.rng.random()

    def __call__(self, value: float) -> float:
        return value + self.offset


def closure() -> Callable[[float], float]:
    rng = random.Random(0)
    return lambda value: value + rng.random()


LOADERS: dict[str, Callable[[], DataLoader[Any]]] = {
    "transform": lambda: DataLoader(Subset(Samples(Noise()), range(6)), 2),
    "collator": lambda: DataLoader(Samples(), 2, collate_fn=Noise()),
    "closure": lambda: DataLoader(Samples(closure()), 2),
    "partial": lambda: DataLoader(Samples(functools.partial(random.Random(0).uniform, -1)), 2),
}


@pytest.mark.parametrize("kind", LOADERS)
def test_replacement_continues_the_sequence(kind: str) -> None:
    original, replacement = Cursor(LOADERS[kind](), 2), Cursor(LOADERS[kind](), 2)
    for _ in range(2):
        original.next_batch()
    replacement.restore(original.state())
    for _ in range(3):
        assert torch.equal(replacement.next_batch(), original.next_batch())


@pytest.mark.parametrize("in_pipeline", [False, True])
def test_batches_are_loaded_again_if_the_pipeline_holds_registered_state(in_pipeline: bool) -> None:
    noise = Noise()
    loader = DataLoader(Samples(noise if in_pipeline else float))
    cursor = make_cursor(loader, 1, log=print, on_inexact=pytest.fail, registered=[("noise", noise)])
    assert cursor.replayable != in_pipeline


def test_global_generator_is_not_a_pipeline_generator() -> None:
    assert PipelineGenerators(DataLoader(Samples(functools.partial(random.uniform, -1)))).found == {}


@pytest.mark.parametrize(
    ("transform", "expected"),
    [(Noise, ["loader.dataset.transforms[0].rng"]), (Reseeded, []), (SetupOnly, [])],
)
def test_only_unseeded_use_counts_as_drawing(transform: type, expected: list[str]) -> None:
    assert PipelineGenerators(DataLoader(Samples(transform()))).drawn_from() == expected
