"""A drill compares what a script could observe in two snapshots."""

import itertools
import time

import numpy as np
import pytest
import torch

from keepstep.transparent.drill.observable import FLOATS, observable_differences
from keepstep.transparent.drill.verdict import ProcessValues, matters
from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot import Heap, decode
from keepstep.transparent.snapshot.storages import StorageStore
from keepstep.transparent.tensors.storages import memory, pages


class Slots(StorageStore):
    """Numbers storages from `first_slot`, and holds their contents or only their fingerprints."""

    def __init__(self, first_slot, inline):
        self._numbers, self._inline, self._rows = itertools.count(first_slot), inline, {}

    def named(self):
        return {}

    def owns_gradient(self, tensor):
        return False

    def describe(self, storage, tensor, *aliases):
        if storage.data_ptr() not in self._rows:
            data = memory.view_of(storage)
            content = (data.numpy().tobytes(),) if self._inline else None
            fingerprint = "" if self._inline else memory.fingerprints([data])[0]
            self._rows[storage.data_ptr()] = pages.StorageRow(
                next(self._numbers), len(data), 0, fingerprint, content
            )
        return "slot", self._rows[storage.data_ptr()].slot, storage.nbytes(), "cpu"

    def pages(self):
        header = pages.to_page({"digests": {}, "gradients": []})
        return [header, pages.to_page({}), *pages.encode_group(self._rows.values(), ())]


def mattering(left, right, inline=(True, True)):
    stores = Slots(0, inline[0]), Slots(100, inline[1])
    snapshots = [
        Heap(store, isolated=True).capture((), value)
        for store, value in zip(stores, (left, right), strict=True)
    ]
    assert not any(snapshot.problems for snapshot in snapshots)
    images = [decode(snapshot.pages) for snapshot in snapshots]
    found = observable_differences(*images, (stores[0].pages(), stores[1].pages()))
    return [difference for difference in found if matters(difference)]


def differences(left, right, inline=(True, True)):
    return [difference.path.removeprefix("<extra>") for difference in mattering(left, right, inline)]


WAVE = torch.arange(4000.0).sin()


@pytest.mark.parametrize(
    ("left", "right", "may_be_rounding"),
    [
        (WAVE, WAVE * 1.001, True),
        (WAVE.bfloat16()[::2], (WAVE * 1.01).bfloat16()[::2], True),
        (torch.tensor(1e-9), torch.tensor(-1e-9), True),
        (np.ones(4), np.full(4, 1.001), True),
        (np.ones(100_000), np.full(100_000, 1.001), True),
        (WAVE, WAVE.roll(2), False),
        (torch.arange(20), torch.arange(20).clamp(max=18), False),
        (np.arange(4), np.arange(4) + 1, False),
        (np.ones(4), np.ones(5), False),
        (torch.Generator().manual_seed(0), torch.Generator().manual_seed(1), False),
        (np.random.default_rng(0), np.random.default_rng(1), False),
        (1, 2, False),
    ],
)
def test_only_close_floating_point_values_may_differ_by_rounding(left, right, may_be_rounding):
    found = mattering({"value": left}, {"value": right})
    assert found and all(difference.kind == FLOATS for difference in found) == may_be_rounding


def padded(value, padding):
    return torch.tensor([[value, padding]] * 600)


def advanced(iterator, count):
    for _ in range(count):
        next(iterator)
    return iterator


def restored_cycle(count):
    """Return a cycle over 0, 1, 2 that was restored in its second lap, and has then given `count` items."""
    saved = [0, 1, 2]
    if cpython.UNPICKLABLE_ITERTOOLS:
        fields = cpython.read_itertool(advanced(itertools.cycle(saved), 6))
        return advanced(cpython.build_itertool(itertools.cycle, *fields), count)
    cycle = itertools.cycle(iter(saved))
    cycle.__setstate__((saved, True))
    return advanced(cycle, count)


@pytest.mark.parametrize(
    "view",
    [
        lambda base: base[0, 0],
        lambda base: base[:, 0],
        lambda base: base[5:, :1].expand(-1, 1 << 40),
        lambda base: base[:0],
        lambda base: base[:, 0].numpy(),
    ],
)
@pytest.mark.parametrize("inline", [(True, True), (False, False)])
def test_slot_numbers_and_bytes_that_no_tensor_shows_are_left_out(view, inline):
    assert not differences([view(padded(1.0, 2.0))], [view(padded(1.0, 3.0))], inline)


@pytest.mark.parametrize("inline", [(True, True), (False, False), (True, False)])
def test_other_values_are_named_by_their_variable(inline):
    def state(value):
        return {"same": torch.ones(2000), "batch": padded(1.0, value), "features": np.full(2000, value)}

    assert not differences(state(2.0), state(2.0), inline)
    assert sorted(differences(state(2.0), state(3.0), inline)) == ["['batch']", "['features']"]


def test_a_view_that_no_longer_shares_memory_differs():
    base = torch.ones(4)
    assert differences([base, base[:]], [torch.ones(4), torch.ones(4)]) == ["[1]"]


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_iterators_are_compared_by_the_items_to_come():
    for count in range(4):
        assert not differences([advanced(itertools.cycle([0, 1, 2]), 6 + count)], [restored_cycle(count)])
    assert differences([advanced(itertools.cycle([0, 1, 2]), 7)], [restored_cycle(3)])
    for length in (5, 5000):
        assert not differences([advanced(iter(list(range(length))), 2)], [iter(list(range(2, length)))])
        assert differences([advanced(iter(list(range(length))), 2)], [iter(list(range(1, length)))])


def test_large_containers_are_compared_by_their_items():
    numbers = [
        number << 20 for number in range(3000)
    ]  # they collide, so their order depends on the insertions
    backwards = numbers[::-1]
    assert list(set(numbers)) != list(set(backwards))
    assert not differences([set(numbers)], [set(backwards)])
    assert not differences([[0.5] * 3000], [[0.25] * 3000])
    assert differences([numbers], [[*numbers[:-1], 7]]) == ["[0][2999]"]


@pytest.mark.slow
def test_only_integers_that_the_process_has_read_from_itself_are_its_own():
    values, tasks = ProcessValues(), []
    weight = torch.ones(3, requires_grad=True)
    weight.register_hook(lambda _: tasks.append(torch._C._current_graph_task_id()))
    (loss := weight.sum()).backward()
    own = [tasks[0], loss.grad_fn._sequence_nr(), weight.data_ptr(), id(loss), time.time_ns()]
    values.close()
    assert all(values.explains(4096, value) for value in own)
    assert not any(values.explains(4096, value) for value in (0, 1, 2, 16, 1000, 123_456_789))


def looked_up(cache):
    try:
        return cache["key"]
    except KeyError:
        return 1


def lookups(caches):
    yield looked_up(caches.pop())


def test_exception_that_a_generators_callee_has_handled_is_no_difference():
    after_hit = advanced(lookups([{"key": 1}]), 1)
    after_miss = advanced(lookups([{}]), 1)
    assert differences(after_hit, after_miss) == []
