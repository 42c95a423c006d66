"""Objects that have been quiet are checked together, and a change to any of them still reaches the next snapshot."""

import threading
import weakref

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor, Replicate, Shard, init_device_mesh

from keepstep.transparent.snapshot import Heap, compare
from keepstep.transparent.snapshot.kinds.classify import reduce_record
from keepstep.transparent.snapshot.walker import HeapWalker
from tests.unit.transparent.snapshot.driver import InlineStorages


def settled(items):
    heap = Heap(InlineStorages(), isolated=True)
    for _ in range(12):
        assert not heap.capture([], items).problems
    return heap


def assert_noticed(items, change):
    heap, fresh = settled(items), Heap(InlineStorages(), isolated=True)
    before = heap.image()
    exec(change, globals() | {"items": items, "x": items[5]})
    assert not heap.capture([], items).problems and not fresh.capture([], items).problems
    assert compare(before, heap.image())
    assert not compare(fresh.image(), heap.image())


@pytest.fixture
def visited(monkeypatch):
    """The addresses of the objects that were checked one by one."""
    found, original = [], HeapWalker._visit
    monkeypatch.setattr(HeapWalker, "_visit", lambda *args: found.extend(args[2]) or original(*args))
    return found


@pytest.fixture
def shards():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    mesh = init_device_mesh("cpu", (1,))
    found = [DTensor.from_local(torch.rand(2, 2), mesh, [Shard(0)]) for _ in range(8)]
    for shard in found:
        shard.scale = float(torch.rand(()))
    yield found
    dist.destroy_process_group()


@pytest.mark.parametrize(
    "change",
    [
        "x.data.add_(1)",
        "x.detach().numpy()[0] = 7",
        "x.data = torch.ones(2, 2)",
        "x.data = x.data.t()",
        "x.data = x.data[:1]",
        "x.data = x.data.as_strided((2, 2), (2, 1), 1)",
        "x.data = items[0].data",
        "x.requires_grad_(False)",
        "x.grad = torch.ones(2, 2)",
        "x.note = 1",
        "x.register_hook(abs)",
        "x.register_post_accumulate_grad_hook(abs)",
        "x.untyped_storage().resize_(64).fill_(0)",
        "torch._C._set_neg(x, True)",
        "torch.utils.swap_tensors(x, torch.nn.Parameter(torch.eye(2).to_sparse()))",
        "x.__class__ = torch.Tensor",
        "del x; items[5] = None; items[5] = torch.nn.Parameter(torch.ones(2, 2))",
    ],
)
def test_change_to_a_quiet_tensor_is_captured(change):
    assert_noticed([torch.nn.Parameter(torch.rand(3, 2)[:2]) for _ in range(8)], change)


@pytest.mark.parametrize(
    "change",
    [
        "x._local_tensor.add_(1)",
        "x._local_tensor = torch.ones(2, 2)",
        "x._spec.placements = (Replicate(),)",
        "x.scale = None; x.scale = len(items) / 3",
        "x.other = vars(x).pop('scale')",
        "x.requires_grad_()",
    ],
)
def test_change_to_a_quiet_shard_is_captured(shards, change):
    assert shards[5].placements != (Replicate(),)
    assert_noticed(shards, change)


@pytest.mark.parametrize("algorithm", [np.random.MT19937, np.random.PCG64, np.random.Philox])
@pytest.mark.parametrize("change", ["x.rand()", "x.randn()", "x.bytes(4 * 624)", "x._bit_generator.spawn(1)"])
def test_use_of_a_quiet_numpy_generator_is_captured(algorithm, change):
    generators = [np.random.RandomState(algorithm(seed)) for seed in range(8)]
    generators[5].randn()  # the next one only takes the value that this has left
    assert_noticed(generators, change)


@pytest.mark.parametrize(
    "change", ["x.random()", "x.random(dtype='f')", "x.bit_generator.advance(1)", "x.spawn(1)"]
)
def test_use_of_a_quiet_default_generator_is_captured(change):
    generators = [np.random.default_rng(seed) for seed in range(8)]
    generators[5].random(dtype="f")  # the next one only takes the bits that this has left
    assert_noticed(generators, change)


@pytest.mark.parametrize(
    "change",
    [
        "x[0] = -0.0",
        "x.shape = (2, 2)",
        "x.dtype = 'i8'",
        "x.flags.writeable = False",
        "x.resize(999, refcheck=False)",
    ],
)
def test_change_to_a_quiet_small_array_is_captured(change):
    assert_noticed([np.zeros(4) for _ in range(8)], change)


def test_quiet_small_arrays_and_generators_are_not_visited(visited):
    items = [build(size) for size in range(1, 30) for build in (np.zeros, np.random.default_rng)]
    heap = settled(items)
    visited.clear()
    heap.capture([], items)
    assert set(visited).isdisjoint(map(id, items))


def test_quiet_tensors_are_not_visited(shards, visited):
    items = [*shards, *(torch.nn.Parameter(torch.rand(2)) for _ in range(200))]
    heap = settled(items)
    visited.clear()
    heap.capture([], items)
    assert visited and set(visited).isdisjoint(map(id, items))


def test_quiet_tensor_is_freed_when_the_script_drops_it():
    items = [torch.rand(2) for _ in range(8)]
    heap, storage = settled(items), weakref.ref(items[5].untyped_storage())
    del items[5]
    assert storage() is None and not heap.capture([], items).problems


def test_growing_list_forms_few_batches():
    heap = settled(history := [])
    for step in range(300):
        history.append({"step": step})
        heap.capture([], history)
    assert len(heap._walker._traversal.batches()) < 25


@pytest.mark.slow
@pytest.mark.parametrize("item", [lambda: torch.rand(()), lambda: {"loss": torch.rand(())}])
def test_growing_history_of_tensors_is_named_once(item):
    state = {"weights": [torch.rand(()) for _ in range(600)], "losses": []}
    heap, reports = settled(state), []
    for _ in range(9):
        state["losses"] += [item() for _ in range(200)]
        heap.capture([], state)
        reports += filter(None, [heap.growing_history()])
    ((path, count),) = reports
    assert path.endswith("['losses']") and 1024 <= count <= 1800


def test_change_leaves_distant_objects_in_their_batches(visited):
    layers = [{"hooks": {}, "sizes": [number]} for number in range(600)]
    heap = settled(layers)
    layers[5]["calls"] = 1
    visited.clear()
    heap.capture([], layers)
    assert id(layers[5]) in visited
    assert {id(layers[400]), id(layers[5]["hooks"])}.isdisjoint(visited)
    visited.clear()
    heap.capture([], layers)
    assert set(visited).intersection(map(id, layers)) == {id(layers[5])}


@pytest.mark.parametrize("earlier_captures", [0, 1, 12])
def test_host_memory_is_read_after_the_wait_for_the_device(earlier_captures):
    tensors = [torch.zeros(2) for _ in range(8)]
    items = [tensors, np.zeros(2), bytearray(2), [{"row": np.zeros(1)} for _ in range(1024)]]
    heap = Heap(InlineStorages(), isolated=True)
    heap._walker.capture.bulk.reducer = reduce_record  # so that the rows form a pool
    for _ in range(earlier_captures):
        heap.capture([], items)

    def finish_copies():
        for target in (tensors[5].data, items[1], items[2], items[3][7]["row"]):
            target[0] += 1
        return False

    assert not heap.capture([], items, finish_copies).problems
    overlapped = heap.image()
    heap.capture([], items)
    assert items[2][0] == 1
    assert not compare(overlapped, heap.image())


def test_python_objects_are_walked_before_the_wait_for_the_device(visited):
    heap = settled(items := [])
    items.append({"loss": torch.zeros(2)})
    visited.clear()
    before_wait = []
    heap.capture([], items, lambda: before_wait.extend(visited))
    assert id(items[0]["loss"]) in before_wait


def test_objects_that_change_during_the_wait_are_walked_again():
    heap = settled(items := [[torch.zeros(2)] for _ in range(8)])

    def run_callback():
        items[5][0] = torch.ones(3)
        return True

    heap.capture([], items, run_callback)
    assert not compare(settled(items).image(), heap.image())


def new_accumulator():
    return torch.autograd.graph.get_gradient_edge(torch.nn.Parameter(torch.rand(2))).node


@pytest.mark.parametrize(
    "change",
    [
        "x.register_hook(abs)",
        "x.register_prehook(abs)",
        "x.variable.data.add_(1)",
        "del x; items[5] = None; items[5] = new_accumulator()",
    ],
)
def test_change_to_a_quiet_accumulator_is_captured(change):
    assert_noticed([new_accumulator() for _ in range(8)], change)


@pytest.mark.parametrize(
    "change",
    [
        "items[8].clear()",
        "del x; items[5] = None; items[5] = weakref.ref(items[8][5], id)",
        "del x; items[5] = None; items[8].append({9}); items[5] = weakref.ref(items[8][-1])",
    ],
)
def test_change_to_a_quiet_weak_reference_is_captured(change):
    targets = [{number} for number in range(8)]
    assert_noticed([*map(weakref.ref, targets), targets], change)


def test_quiet_native_objects_are_not_visited(visited):
    accumulators = [new_accumulator() for _ in range(8)]
    references = [node.register_hook(abs).hooks_dict_ref for node in accumulators]
    items = [*accumulators, *references, *(threading.Lock() for _ in range(8))]
    heap = settled(items)
    visited.clear()
    heap.capture([], items)
    assert set(visited).isdisjoint(map(id, items))


def new_loss(*, is_pending=False):
    loss = torch.ones(2, requires_grad=True).square().sum()
    loss.backward(retain_graph=is_pending)
    return loss


@pytest.mark.parametrize(
    "change",
    [
        "x.add_(1)",
        "x.detach_().requires_grad_()",
        "x.detach_().mul_(torch.ones((), requires_grad=True))",
        "x.register_hook(abs)",
        "x.retain_grad()",
        "del x; items[5] = None; items[5] = new_loss(is_pending=True)",
    ],
)
def test_change_to_a_kept_loss_is_captured(change):
    assert_noticed([new_loss() for _ in range(8)], change)


def test_end_of_a_graph_that_was_long_pending_is_captured():
    assert_noticed([new_loss(is_pending=True) for _ in range(8)], "x.backward()")


def test_kept_losses_are_not_visited(visited):
    heap = settled(losses := [new_loss() for _ in range(8)])
    visited.clear()
    heap.capture([], losses)
    assert set(visited).isdisjoint(map(id, losses))


def test_storages_that_change_in_every_step_are_not_visited(visited):
    items = [torch.zeros(2) for _ in range(8)]
    heap, fresh = Heap(InlineStorages(), isolated=True), Heap(InlineStorages(), isolated=True)
    for _ in range(12):
        torch._foreach_add_(items, 1)
        visited.clear()
        assert not heap.capture([], items).problems
    assert set(visited).isdisjoint(id(item.untyped_storage()) for item in items)
    assert not fresh.capture([], items).problems and not compare(fresh.image(), heap.image())
