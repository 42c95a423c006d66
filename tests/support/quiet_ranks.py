"""A rank with a real heap and real tensor state, whose steps change nothing but what training does."""

from __future__ import annotations

import copy
import json
import random
from collections import OrderedDict
from unittest import mock

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Replicate, Shard
from torch.distributed.tensor._dtensor_spec import DTensorSpec, TensorMeta

from keepstep.transparent.snapshot import Heap, compare
from keepstep.transparent.tensors.storages import memory, pages, readings
from keepstep.transparent.tensors.storages.layout import OptimizerValues, StorageLayout
from keepstep.worker.tensors.tensors import local_tensor
from tests.support.tensor_ranks import Rank, Script, Store
from tests.support.work import CallCounter

# By then the objects are in batches, and the batches have their guards.
SETTLING_STEPS = 12
FROZEN_ELEMENTS = 2048  # too many for a storage to be its own description
LARGE_ELEMENTS = 300_000  # too many for a constant to be in the snapshot, and four are served live


def distributed(local, mesh, placement=None):
    meta = TensorMeta(local.shape, local.stride(), local.dtype)
    return DTensor(local, DTensorSpec(mesh, (placement or Shard(0),), meta), requires_grad=False)


class Layer(nn.Module):
    def __init__(self, elements, device, mesh):
        super().__init__()
        weight = torch.ones(elements, device=device)
        self.weight = nn.Parameter(weight if mesh is None else distributed(weight, mesh))
        self.frozen = nn.Parameter(torch.ones(FROZEN_ELEMENTS, device=device), requires_grad=False)
        self.register_buffer("count", torch.zeros(2, device=device))


class Layers(Script):
    """`width` layers. Their gradients and updates are written directly, so that a step takes little time."""

    is_sharded = False

    def build(self):
        self.mesh = None
        if self.is_sharded:
            with mock.patch(
                "torch.distributed.device_mesh.get_rank", return_value=0
            ):  # there is no process group
                self.mesh = DeviceMesh("cpu", [0], _init_backend=False)
        sizes = [LARGE_ELEMENTS] * 4 + [8] * (self.width - 4)
        self.model = nn.ModuleList(Layer(elements, self.device, self.mesh) for elements in sizes)
        self.model.register_buffer("table", torch.ones(LARGE_ELEMENTS, device=self.device))
        self.order = OrderedDict(a=1, b=2)
        self.generator = random.Random(0)
        return [Momentum(layer.weight for layer in self.model)]

    def backward(self, step):
        for parameter in self.optimizers[0].param_groups[0]["params"]:
            parameter.grad = like(parameter, step)

    def after(self, step):
        self.optimizers[0].zero_grad()


class ShardedLayers(Layers):
    is_sharded = True


def like(tensor, value):
    local = torch.full_like(local_tensor(tensor), value)
    return DTensor(local, tensor._spec, requires_grad=False) if isinstance(tensor, DTensor) else local


class Momentum(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(list(parameters), {"lr": 0.1})

    @torch.no_grad()
    def step(self):
        written = []
        for parameter in self.param_groups[0]["params"]:
            if "momentum" not in self.state[parameter]:
                self.state[parameter].update(momentum=like(parameter, 0), step=torch.zeros(()))
            written += [parameter, self.state[parameter]["momentum"]]
        torch._foreach_add_(list(map(local_tensor, written)), 1)


class QuietRank:
    """One rank, which stands at a commit point between the calls of `step`."""

    def __init__(self, script, layers, device="cpu"):
        self.rank = Rank(lambda: script(0, layers, device), 0, Store())
        self.rank.tensors.peers.load(json.dumps([{"shard": "all", "ranks": [0, 1], "split_by": []}]).encode())
        self.heap = self.new_heap()
        self.rank.segment()
        for _ in range(SETTLING_STEPS):
            self.step()

    def new_heap(self):
        return Heap(self.rank.tensors.storages, isolated=True)

    def capture(self, heap):
        """Return the pages of the tensors."""
        script = self.rank.script
        with self.rank.running():
            self.rank.tensors.capture.before_capture(script.optimizers[0])
            roots = [script.model, script.order, script.generator, script.optimizers]
            assert not heap.capture([], roots).problems
            return self.rank.tensors.capture.after_capture()[0]

    def step(self):
        self.capture(self.heap)
        self.rank.update()
        self.rank.segment()

    def count_calls(self):
        """Run a step, and return the number of calls that Keepstep has made."""
        counter = CallCounter()
        tensors = self.rank.tensors
        [optimizer] = self.rank.script.optimizers
        with counter:
            self.capture(self.heap)
            tensors.before_update(optimizer)
        optimizer.step()
        with counter:
            tensors.after_update(optimizer)
        self.rank.session.machine.step_count += 1
        self.rank.segment()
        return counter.calls

    def change(self, source, index):
        """Run a line of `CHANGES` on one layer."""
        script = self.rank.script
        [optimizer] = script.optimizers
        layer = script.model[index]
        names = {"torch": torch, "nn": nn, "copy": copy, "like": like, "distributed": distributed}
        names |= {"Replicate": Replicate, "script": script, "optimizer": optimizer, "layer": layer}
        names |= {
            "p": layer.weight,
            "local": local_tensor(layer.weight),
            "state": optimizer.state[layer.weight],
        }
        exec(source, names)

    def assert_capture_is_fresh(self):
        """Compare the next capture with one that knows nothing of the earlier steps, and with the memory itself."""
        stored = pages.decode(self.capture(self.heap))
        incremental = self.heap.image()
        [optimizer] = self.rank.script.optimizers
        current = self.rank.tensors.capture._capturer.current
        values = OptimizerValues({0: optimizer})
        layout = StorageLayout(values)
        assert list(map(id, current.values.tensors)) == list(map(id, values.tensors))
        assert list(map(list, current.values.trees[0, 0]["state"].values())) == list(
            map(list, values.trees[0, 0]["state"].values())
        )
        assert list(map(current.layout.describe, values.tensors)) == list(
            map(layout.describe, values.tensors)
        )
        assert current.layout.versions() == layout.versions()
        assert stored.header["digests"]["0"] == layout.digests(readings.sample(layout.views))["0"]
        for tensor in (*self.rank.script.model.parameters(), *self.rank.script.model.buffers()):
            self._assert_row_is_fresh(local_tensor(tensor).untyped_storage(), stored)
        fresh = self.new_heap()
        self.capture(fresh)
        assert not compare(fresh.image(), incremental)

    def _assert_row_is_fresh(self, storage, stored):
        if (slot := self.rank.tensors.capture.slot_of(storage)) is None:
            return
        row = stored.rows[slot]
        data = memory.view_of(storage)
        if row.content is None:
            assert [row.fingerprint] == memory.fingerprints([data])
        else:
            assert b"".join(row.content) == data.cpu().numpy().tobytes()


COMMON_CHANGES = """
local.data = local.data.clone()
local.untyped_storage().resize_(local.untyped_storage().nbytes() + 64)
local.detach().cpu().share_memory_()
p.requires_grad_(not p.requires_grad)
p.note = [getattr(p, "note", 0) is not None]
vars(p).clear()
p.requires_grad_().register_hook(abs)
layer.count.data.add_(1)
layer.count = layer.frozen.data[:2]
layer.count = torch.rand(2, device=local.device)
layer.frozen.data.add_(1)
layer.frozen.data = layer.frozen.data * 2
layer.alias = layer.frozen.data
script.model.table.add_(1)
script.model.table[1].add_(1)
script.model.table = script.model.table + 1
state["momentum"] = like(p, 3)
state["other"] = state.pop("step", None) or like(p, 1)
state["number"] = 1.0
optimizer.state[p] = dict(state, step=torch.ones(()))
optimizer.param_groups[0]["params"].reverse()
optimizer.param_groups[0]["lr"] = torch.ones(())
script.order.move_to_end(next(iter(script.order)))
script.generator.random()
script.generator.gauss()
layer._forward_hooks[len(layer._forward_hooks)] = abs
""".strip().splitlines()
CHANGES = {
    Layers: [
        *COMMON_CHANGES,
        "p.grad = None; p.data = script.model[5].weight.data",
        "layer.tied = nn.Parameter(p.data)",
        "layer.count = p.data[:2]",
        "state['momentum'].data = state['momentum'].clone()",
        "optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))",
    ],
    ShardedLayers: [
        *COMMON_CHANGES,
        "p._local_tensor = local.detach().clone()",
        "p._spec = distributed(local.detach(), script.mesh, Replicate())._spec",
        "state['momentum']._local_tensor = state['momentum']._local_tensor.clone()",
    ],
}


def check_random_changes(script, seed, device="cpu", rounds=8):
    """After changes that follow quiet steps, an incremental capture equals a fresh one."""
    rng = random.Random(seed)
    quiet = QuietRank(script, 8, device)
    for _ in range(rounds):
        for source in rng.sample(CHANGES[script], rng.choice([1, 3])):
            quiet.change(source, rng.randrange(4, 8))
        quiet.assert_capture_is_fresh()
        quiet.rank.update()
        quiet.rank.segment()
        for _ in range(rng.choice([0, 2, SETTLING_STEPS])):
            quiet.step()
