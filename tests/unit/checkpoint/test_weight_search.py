"""The search for weights finds them wherever a script keeps them, and runs none of its code."""

import dataclasses
import functools

import pytest
import torch
from torch import nn

from keepstep.checkpoint import weight_search
from keepstep.transparent.snapshot import Heap, compare
from tests.unit.transparent.snapshot.driver import InlineStorages


@dataclasses.dataclass(slots=True)
class Callback:
    ema: object

    def __getattr__(self, name):
        raise RuntimeError("the search has run the script's code")

    def update(self):
        pass


def search_of(**variables):
    search = weight_search.WeightSearch()
    search.search(variables.items())
    return search


@pytest.mark.parametrize(
    ("hold", "path"),
    [
        (lambda ema: {"hooks": [Callback(ema).update]}, "holder.hooks.0.ema"),
        (lambda ema: lambda: ema, "holder.ema"),
        (lambda ema: functools.partial(print, ema=ema), "holder.ema"),
        (lambda ema: type("State", (), {"ema": ema}), "holder.ema"),
    ],
)
def test_module_is_named_by_its_path(hold, path):
    ema = nn.Sequential(nn.Linear(2, 2))
    assert search_of(layer=ema[0], holder=hold(ema)).modules == {path: ema}


def test_module_that_another_hides_from_its_state_dict_is_found():
    model = nn.Sequential(nn.Linear(2, 2))
    model[0].hidden = [nn.Linear(2, 2)]
    assert list(search_of(model=model).modules) == ["model", "model.0.hidden.0"]


def test_only_collections_with_the_shapes_of_weights_are_copies():
    weights = list(nn.Linear(2, 3).parameters())
    search = search_of(
        shadow={weight: weight.clone() for weight in weights},
        batch=(torch.ones(3, 2), torch.ones(3, dtype=torch.long)),
        averaged_gradients={0: [weight.clone() for weight in weights]},
        history=[torch.ones(3)] * 9,
    )
    assert list(search.copies_of(weights)) == ["shadow"]


def test_search_says_that_it_has_reached_its_limit(monkeypatch):
    monkeypatch.setattr(weight_search, "MAX_REFERENCES", 10)
    search = search_of(data=[[[]]] * 20, ema=nn.Linear(2, 2))
    assert not search.is_complete and "ema" in search.modules


def test_search_is_incomplete_if_it_stops_among_modules():
    search = weight_search.WeightSearch()
    search.search([("rows", [[row] for row in range(1000)])])
    assert search.is_complete
    search.search([("targets", [nn.Identity() for _ in range(1000)])])
    assert not search.is_complete


def test_search_leaves_a_snapshot_of_the_model_unchanged():
    model = torch.nn.Sequential(torch.nn.Linear(2, 2))
    heap = Heap(InlineStorages(), isolated=True)
    heap.capture((), model)
    before = heap.image()
    weight_search.WeightSearch().search([("model", model)])
    heap.capture((), model)
    assert not compare(before, heap.image())
