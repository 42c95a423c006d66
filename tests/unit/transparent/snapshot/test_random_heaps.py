"""After random changes to a heap, an incremental capture equals a first one, and has kept nothing alive."""

import gc
import random
import weakref
from collections import OrderedDict, deque

import pytest
import torch

from keepstep.transparent.snapshot import Heap
from keepstep.transparent.snapshot.rules import KeepOwn, register_rule
from tests.unit.transparent.snapshot.driver import InlineStorages


class Record:
    pass


class OtherRecord:
    pass


class Handle:
    """Belongs to the process, like the parameter groups of FSDP."""


class OtherHandle(Handle):
    pass


register_rule(Handle, KeepOwn())

LEAVES = (
    Handle,
    OtherHandle,
    OrderedDict,
    set,
    lambda: torch.ones(2, 2),
    lambda: torch.nn.Parameter(torch.ones(2, 2)),
    lambda: torch.nn.Parameter(torch.ones(2, 2), requires_grad=False),
)
TENSOR_CHANGES = (
    lambda tensor: tensor.data.add_(1),
    lambda tensor: setattr(tensor, "data", tensor.data.t()),
    lambda tensor: setattr(tensor, "data", tensor.data + 1),
    lambda tensor: setattr(tensor, "grad", torch.ones(2, 2) if tensor.grad is None else None),
    lambda tensor: setattr(tensor, "note", Record()),
    lambda tensor: vars(tensor).clear(),
    lambda tensor: tensor.requires_grad_(not tensor.requires_grad),
    lambda tensor: tensor.requires_grad_().register_hook(abs),
)


def contents(obj):
    return vars(obj) if isinstance(obj, Record | OtherRecord) else obj


def children(obj):
    items = contents(obj)
    if isinstance(items, dict):
        return list(items.values())
    return list(items) if isinstance(items, list | deque | set) else []


class RandomHeap:
    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.references = []
        self.root = [self.new(depth=2) for _ in range(12)]

    def new(self, depth):
        obj = self.rng.choice((list, dict, deque, OrderedDict, Record) if depth else LEAVES)()
        for _ in range(3 if depth else 0):
            self.put(obj, self.new(depth - 1))
        if type(obj).__weakrefoffset__:
            self.references.append(weakref.ref(obj))
        return obj

    def put(self, container, value):
        items = contents(container)
        if isinstance(items, dict):
            items[self.rng.choice("abcdefgh")] = value
        elif isinstance(items, set):
            items.add(self.rng.random())
        elif isinstance(items, list | deque):
            items.append(value)

    def take(self, container):
        items = contents(container)
        if not children(container):
            return None
        return items.pop(self.rng.choice(list(items))) if isinstance(items, dict) else items.pop()

    def reachable(self):
        found, pending = {}, [self.root]
        while pending:
            obj = pending.pop()
            if id(obj) not in found:
                found[id(obj)] = obj
                pending += children(obj)
        return list(found.values())

    def change(self):
        rng = self.rng
        target, other = rng.choices(self.reachable(), k=2)
        action = rng.choice(["drop", "replace", "move", "share", "grow", "number", "weak", "class"])
        if isinstance(target, torch.Tensor):
            rng.choice(TENSOR_CHANGES)(target)
        elif action == "drop":
            self.take(target)
        elif action == "replace":  # the new object often gets the address of the old one
            self.take(target)
            self.put(target, self.new(depth=0))
        elif action == "move":
            self.put(other, self.take(target))
        elif action == "share":
            self.put(target, other)
        elif action == "grow":
            self.put(target, self.new(rng.randrange(3)))
        elif action == "weak" and type(other).__weakrefoffset__:
            self.put(target, weakref.ref(other))
        elif action == "class" and type(target) is Record:
            target.__class__ = OtherRecord
        else:
            self.put(target, rng.random())

    def unreachable_but_alive(self):
        gc.collect()
        alive = {id(reference()) for reference in self.references if reference() is not None}
        return alive - set(map(id, self.reachable()))


def captured_nodes(heap, root):
    assert not heap.capture([], root).problems
    image = heap.image()
    assert image.table.keys() == heap._walker.keys()
    return {key: node._replace(born=0) for key, node in image.table.items() if key != image.header.root}


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 16))]
)
@pytest.mark.usefixtures("either_implementation")
def test_incremental_capture_equals_a_first_one(seed):
    objects = RandomHeap(seed)
    heap = Heap(InlineStorages(), isolated=True)
    for _ in range(30):
        for _ in range(objects.rng.choice([0, 1, 10])):
            heap.capture([], objects.root)
        for _ in range(objects.rng.choice([1, 3, 12])):
            objects.change()
        assert not objects.unreachable_but_alive()
        incremental = captured_nodes(heap, objects.root)
        assert incremental == captured_nodes(Heap(InlineStorages(), isolated=True), objects.root)
    assert heap._walker._traversal.batches()
