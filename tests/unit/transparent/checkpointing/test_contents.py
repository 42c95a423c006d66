"""Storages are cut into named tensors without storing a byte twice, and are put together again."""

from __future__ import annotations

import sys

import torch
from torch import nn

from keepstep.transparent.capture import CommitPoint
from keepstep.transparent.checkpointing.contents import StoredTensors, split
from keepstep.transparent.checkpointing.models import Models, NamedTensor
from keepstep.transparent.tensors.storages.layout import OptimizerValues, StorageLayout


class Trainer:
    """Keeps a model without a wrapper, two of whose parameters are views of one buffer."""

    def __init__(self) -> None:
        self.model = nn.ModuleDict({"norm": nn.BatchNorm2d(2), "conv": nn.Conv2d(2, 2, 2)})
        self.model["conv"].to(memory_format=torch.channels_last)
        flat = torch.arange(7.0)
        self.model["norm"].weight.data, self.model["norm"].bias.data = flat[1:3], flat[4:6]
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1, momentum=0.9)

    def step(self, models: Models) -> None:
        for parameter in self.model.parameters():
            parameter.grad = torch.ones_like(parameter)
        models.note(CommitPoint(self.optimizer, sys._getframe()))
        self.optimizer.step()


def test_storages_round_trip_and_weights_have_their_names(monkeypatch) -> None:
    monkeypatch.setattr(CommitPoint, "stack", lambda point: [point.caller])
    trainer, models = Trainer(), Models()
    trainer.step(models)
    layout = StorageLayout(OptimizerValues({0: trainer.optimizer}))
    pieces = {region.name: region.data.clone() for region in layout.regions}
    found = split(pieces, layout, models.names({"0.0": trainer.optimizer})[0])

    exported = {path: found.tensors[name] for name, paths in found.paths.items() for path in paths}
    weights = {path[1]: tensor for path, tensor in exported.items() if path[0] == "model"}
    torch.testing.assert_close(weights, dict(trainer.model.state_dict()), rtol=0, atol=0)
    assert ("optimizer", "state", "conv.bias", "momentum_buffer") in exported
    assert [size for _, size in found.cuts["optimizer0/params/0"]] == [4, 8, 4, 8, 4]

    stored = {name: tensor.contiguous() for name, tensor in found.tensors.items()}
    served_tensors = StoredTensors(found.cuts, {}, stored.items)
    targets = {name: torch.zeros_like(piece) for name, piece in pieces.items()}
    served_tensors.download("", served_tensors.manifest("", 0)[0], targets)
    torch.testing.assert_close(targets, pieces)


def test_tensor_that_is_served_as_a_copy_is_stored_once() -> None:
    weight = torch.ones(4)
    pieces = {"content:a": weight.clone().view(torch.uint8)}
    named = [NamedTensor(weight.zero_(), [("model", "weight")])]
    found = split(pieces, None, named, {id(weight.untyped_storage()): "content:a"})
    torch.testing.assert_close(found.tensors, {"model/weight": torch.ones(4)})
