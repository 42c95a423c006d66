"""A mirror derives a shard's structure once, and again after each kind of change."""

import copy
import gc
import weakref

import pytest
import torch
from torch.multiprocessing.reductions import StorageWeakRef

from keepstep.worker.mirror.fingerprints import digest_of
from keepstep.worker.mirror.shard.shard import Shard
from tests.support.mirror_work import lines_in_a_step, steady_step
from tests.support.mirrored_rank import CODEC, Rank, state_of
from tests.support.mirrors import mirror_nodes

pytestmark = pytest.mark.slow


@pytest.fixture
def rank():
    with mirror_nodes("a") as nodes, Rank(nodes, resumes_script=True).start() as started:
        started.check_rebuilds = False
        yield started.train(5)


def move_storage(optimizer, weight, state):
    values = weight.detach().clone()
    weight.untyped_storage().resize_(2 * weight.nbytes)
    weight.data.copy_(values + 1)


def swap_keys(optimizer, weight, state):
    state["first"], state["second"] = state["second"], state["first"]


def move_entry(optimizer, weight, state):
    next(iter(optimizer.state.values()))["second"] = state.pop("second")


CHANGES = {
    "new data": lambda optimizer, weight, state: setattr(weight, "data", weight.data + 1),
    "strides": lambda optimizer, weight, state: setattr(weight, "data", weight.data.view(16, 7).t()),
    "moved storage": move_storage,
    "swapped parameter": lambda optimizer, weight, state: torch.utils.swap_tensors(
        weight, torch.nn.Parameter(weight.data + 1)
    ),
    "swapped state": lambda optimizer, weight, state: torch.utils.swap_tensors(
        state["exp_avg"], state["exp_avg"] + 1
    ),
    "new state tensor": lambda optimizer, weight, state: state.update(exp_avg=state["exp_avg"] + 1),
    "counter of another dtype": lambda optimizer, weight, state: state.update(step=state["step"].double()),
    "written counter": lambda optimizer, weight, state: state["step"].data.add_(3),
    "shape": lambda optimizer, weight, state: state["second"].unsqueeze_(0),
    "swapped keys": swap_keys,
    "renamed key": lambda optimizer, weight, state: state.update(renamed=state.pop("number")),
    "moved entry": move_entry,
    "equal number": lambda optimizer, weight, state: state.update(number=-0.0),
    "cleared state": lambda optimizer, weight, state: state.clear(),
    "loaded state": lambda optimizer, weight, state: optimizer.load_state_dict(
        copy.deepcopy(optimizer.state_dict())
    ),
    "attribute": lambda optimizer, weight, state: setattr(optimizer, "phase", 1),
    "frozen": lambda optimizer, weight, state: weight.requires_grad_(False),
}


@pytest.mark.parametrize("change", CHANGES)
def test_rebuild_is_exact_after_a_change(rank, change):
    [optimizer] = rank.optimizers
    weight = rank.model.head.weight
    optimizer.state[weight].update(first=torch.zeros(3), second=torch.ones(3), number=0.0)
    rank.train(7)  # every group has had its turn since
    CHANGES[change](optimizer, weight, optimizer.state[weight])
    rank.train_and_resume(1).train(12).train_and_resume(1)


def test_rebuild_follows_a_list_in_the_state(rank):
    history = rank.optimizers[0].state[rank.model.head.weight]["history"] = []
    rank.train_and_resume(3, backward=lambda rank: (Rank.backward(rank), history.append(1)))


def test_rebuild_has_an_added_group(rank):
    other = rank.successor()
    for value, member in enumerate((other, rank)):
        member.optimizers[0].add_param_group({"params": torch.full((3,), float(value))})
    rank.train(2).mirror.flush()
    other.restore(rank.lineage)
    assert state_of(other.shard()) == state_of(rank.shard())


def test_steady_steps_derive_nothing(rank, monkeypatch):
    rank.train(2)
    monkeypatch.delattr(Shard, "contents")
    assert rank.train(7).covered, rank.mirror.coverage


def test_discarded_optimizer_is_freed(rank):
    optimizer = weakref.ref(rank.optimizers.pop())
    gc.collect()
    assert optimizer() is None


def test_update_that_replaces_tensors_frees_the_old_ones(rank):
    freed = []

    def update(rank):
        Rank.update(rank)
        weight = rank.model.head.weight
        storage = StorageWeakRef(weight.untyped_storage())
        weight.data = weight.data.clone()
        freed.append(storage.expired())

    rank.train(3, update=update)
    assert freed[1:] == [True, True]


def test_fingerprints_are_those_in_released_checkpoints():
    weight = torch.arange(9000.0)
    optimizer = torch.optim.SGD([weight])
    optimizer.state[weight] = {"step": torch.tensor(2.0), "count": 3, "rows": weight[:6].view(2, 3).t()}
    assert digest_of(Shard({"0.0": optimizer}).contents(), CODEC) == "ad44e397e9bb8fdc"


def test_steady_step_does_no_python_work_per_tensor():
    lines = []
    for tensors in (12, 300):
        with steady_step(tensors, "cpu") as step:
            lines.append(lines_in_a_step(step))
    assert lines[1] <= lines[0] + 100 <= 4000, lines
