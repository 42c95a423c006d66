"""Ranks load a checkpoint of another world size. They run one after the other, with a stand-in for the session."""

import random
from unittest.mock import Mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Replicate, Shard, distribute_tensor
from torch.testing._internal.distributed.fake_pg import FakeStore

from keepstep.checkpoint.manifest import MODEL_AWARE, DamagedError
from keepstep.checkpoint.reader import PartReader
from keepstep.checkpoint.writer import write_part
from keepstep.core.types import Lineage
from keepstep.errors import UsageError
from keepstep.model_aware.checkpointing.capture import CheckpointCapture
from keepstep.model_aware.checkpointing.resizing import ResizedPart
from keepstep.model_aware.checkpointing.resume import load_part
from keepstep.model_aware.checkpointing.saved_state import RECORD_LOST
from keepstep.model_aware.state.recorder import StateRecorder
from keepstep.model_aware.state.registry import Protected
from keepstep.wire.memory.shared_memory import WorkerSegment
from keepstep.worker.session.checks import Checks
from tests.support.checkpoints import commit, flip_bit


class Store(dict):
    set = dict.__setitem__

    def gather(self, prefix, count, timeout_s):
        return [self[f"{prefix}{rank}"] for rank in range(count)]


def sessions(folder, ranks, build):
    """Yield each rank's session, with the objects of `build(rank)` registered."""
    store = Store()
    for rank in range(ranks):
        dist.init_process_group("fake", rank=rank, world_size=ranks, store=FakeStore())
        objects, protected, checks = build(rank), Protected(), Checks(0, Mock(), Mock())
        protected.add_per_rank(**objects.pop("per_rank", {}))
        protected.add(**objects)
        segment = WorkerSegment.create(str(folder / f"{rank}-of-{ranks}"), 0, 1 << 20)
        recorder = StateRecorder(segment, protected, 1 << 16, checks)
        yield Mock(
            rank=rank,
            world_size=ranks,
            protected=protected,
            recorder=recorder,
            checks=checks,
            store=store,
            warming_up=False,
            checkpoints=Mock(to_load=None),
        )
        dist.destroy_process_group()


@pytest.fixture(autouse=True)
def _destroy_group():
    yield
    if dist.is_initialized():
        dist.destroy_process_group()


def save(folder, ranks, build, train=lambda session: None, lost=None):
    for session in sessions(folder, ranks, build):
        capture = CheckpointCapture(session, session.recorder)
        train(session)
        session.recorder.write_start(5, "a" * 32, None, 0)
        state = capture.state(None, 0)
        pieces = capture.pieces(capture.tensors(), state.state_tensors, copy=False)
        record = None if session.rank == lost else session.recorder.whole_record()
        write_part(
            folder / "step-5", capture.part(session.rank, Lineage("lineage 5", 5), state, pieces, record)
        )
    commit(folder / "step-5", ranks)


def load(folder, ranks, build, read=lambda protected: None):
    """Return what `read` finds on each rank, and the warnings of all."""
    found, warnings = [], []
    for session in sessions(folder, ranks, build):
        part = ResizedPart(
            PartReader(folder / "step-5", session.rank, world_size=None, mode=MODEL_AWARE), session, None
        )
        load_part(part, session.protected, session.recorder, Mock(), Mock())
        found.append(read(session.protected))
        warnings += part.warnings
    return found, "\n".join(warnings)


def sharded(shape, placements, *, trained, rows=5):
    """Return a model with one weight. Once trained, it has other values, a gradient and optimizer state."""

    def tensor(start):
        whole = torch.arange(start, start + rows * 3.0).view(rows, 3)
        return distribute_tensor(whole, mesh, placements, src_data_rank=None) if placements else whole

    # DTensor's caches would otherwise return the equal mesh of an earlier rank.
    names = tuple(f"{dim} on rank {dist.get_rank()}" for dim in range(len(shape)))
    mesh, model = init_device_mesh("cpu", shape, mesh_dim_names=names), nn.Module()
    model.weight = nn.Parameter(tensor(100 * trained))
    optimizer = torch.optim.Adam(model.parameters())
    if trained:
        model.weight.grad = tensor(200)
        optimizer.state[model.weight] = {"step": torch.tensor(5.0), "exp_avg": tensor(300)}
    return {"model": model, "optimizer": optimizer}


LAYOUTS = {
    1: ((1,), None),
    2: ((2,), [Shard(1)]),
    3: ((3,), [Shard(0)]),
    4: ((2, 2), [Shard(0), Shard(1)]),
    8: ((2, 4), [Replicate(), Shard(0)]),
}


@pytest.mark.parametrize(("old", "new"), [(1, 3), (3, 2), (2, 8), (8, 4), (4, 1)])
def test_weights_state_and_gradients_are_cut_to_the_new_shards(tmp_path, old, new):
    def describe(model, optimizer):
        tensors = [model.weight, model.weight.grad, *optimizer.state[model.weight].values()]
        return [
            (getattr(own, "placements", None), getattr(own, "_local_tensor", own).tolist()) for own in tensors
        ]

    def check(protected):
        expected = describe(**sharded(*LAYOUTS[new], trained=True))
        assert describe(**protected.modules, **protected.optimizers) == expected

    def keep_gradients(session):
        session.recorder.gradients.reused = True

    save(tmp_path, old, lambda rank: sharded(*LAYOUTS[old], trained=True), keep_gradients)
    load(tmp_path, new, lambda rank: sharded(*LAYOUTS[new], trained=False), check)


def test_other_whole_shape_is_refused(tmp_path):
    save(tmp_path, 3, lambda rank: sharded(*LAYOUTS[3], trained=True))
    with pytest.raises(UsageError, match=r"model.weight is \(5, 3\) in the checkpoint, but \(4, 3\)"):
        load(tmp_path, 2, lambda rank: sharded(*LAYOUTS[2], trained=False, rows=4))


def test_optimizer_state_of_another_shape_than_its_shard_is_refused(tmp_path):
    def add_factor(session):
        [state] = session.protected.optimizers["optimizer"].state.values()
        state["columns"] = torch.ones(3)

    save(tmp_path, 3, lambda rank: sharded(*LAYOUTS[3], trained=True), add_factor)
    with pytest.raises(UsageError, match="weight/columns is not sharded like its parameter"):
        load(tmp_path, 2, lambda rank: sharded(*LAYOUTS[2], trained=False))


def stage(name, seed):
    torch.manual_seed(seed)
    model = nn.ModuleDict({name: nn.Linear(2, 2, bias=False)})
    return {"model": model, "optimizer": torch.optim.SGD(model.parameters())}


@pytest.mark.parametrize(
    ("build", "message"),
    [
        (lambda rank: stage("layer", rank), "model.layer.weight differs between the ranks"),
        (lambda rank: stage(f"layer{rank}", 0), "only some ranks saved model.layer0.weight"),
        (lambda rank: {"per_rank": {"head": nn.Linear(1, 1)}}, "per-rank object head holds trained state"),
    ],
)
def test_trained_state_that_differs_between_ranks_is_refused(tmp_path, build, message):
    save(tmp_path, 2, build)
    with pytest.raises(UsageError, match=message):
        load(tmp_path, 1, build)


@pytest.mark.parametrize(
    ("make", "draw"),
    [
        (lambda seed: torch.Generator().manual_seed(seed), lambda own: torch.rand((), generator=own).item()),
        (random.Random, lambda own: own.random()),
        (np.random.default_rng, lambda own: own.random()),
        (np.random.RandomState, lambda own: own.random()),
    ],
)
def test_new_ranks_share_a_generator_only_with_ranks_that_are_seeded_alike(tmp_path, make, draw):
    def build(rank):
        return {
            "per_rank": {"own": make(rank), "shared": make(9), "pairs": make(rank // 2), "drifted": make(9)}
        }

    def read(protected):
        return list(map(draw, protected.per_rank.values()))

    def train(session):
        read(session.protected)
        if session.rank:
            draw(session.protected.per_rank["drifted"])

    save(tmp_path, 2, build, train)
    own, shared, pairs, drifted = zip(*load(tmp_path, 4, build, read)[0], strict=True)
    draw(continued := make(1))
    assert own[1] == draw(continued) and own[3] != draw(make(3))
    assert [len(set(values)) for values in (own, shared, pairs, drifted)] == [4, 1, 2, 4]


def test_values_and_buffers_of_a_new_rank_are_named(tmp_path):
    def build(rank):
        model = nn.Module()
        model.register_buffer("scale", torch.tensor(rank))
        return {"model": model, "best": [rank], "per_rank": {"sum": [0], "phase": [0], "file": [rank]}}

    def train(session):
        session.protected.per_rank["sum"][0], session.protected.per_rank["phase"][0] = 10 + session.rank, 7

    def read(protected):
        return [
            int(protected.modules["model"].scale),
            *(own for [own] in (protected.others | protected.per_rank).values()),
        ]

    save(tmp_path, 2, build, train)
    found, warnings = load(tmp_path, 3, build, read)
    assert found == [[0, 0, 10, 7, 0], [1, 1, 11, 7, 1], [1, 1, 0, 7, 2]]
    for text in ("best, model.scale differs", "initial value of file, sum", "copies phase", "has no loader"):
        assert text in warnings


def test_lost_record_is_reported_as_inexact(tmp_path):
    save(tmp_path, 3, lambda rank: stage("layer", 0), lost=1)
    found, _ = load(
        tmp_path, 2, lambda rank: stage("layer", 1), lambda protected: protected.inexact.reasons()
    )
    assert found == [[], [RECORD_LOST]]


def test_damaged_part_of_a_removed_rank_is_detected(tmp_path):
    save(tmp_path, 2, lambda rank: stage("layer", 0))
    flip_bit(tmp_path / "step-5" / "rank-1.state")
    with pytest.raises(DamagedError, match=r"rank-1\.state"):
        load(tmp_path, 1, lambda rank: stage("layer", 0))


def save_with_replicated_gradient(folder, value):
    def train(session):
        session.recorder.gradients.reused = True
        weight = session.protected.modules["model"].weight
        whole = torch.full(weight.shape, value)
        weight.grad = distribute_tensor(whole, weight.device_mesh, [Replicate()], src_data_rank=None)

    save(folder, 3, lambda rank: sharded(*LAYOUTS[3], trained=True), train)


def test_zeroed_gradient_with_other_placements_is_left_to_the_next_backward_pass(tmp_path):
    save_with_replicated_gradient(tmp_path, 0.0)
    gradients, _ = load(
        tmp_path,
        2,
        lambda rank: sharded(*LAYOUTS[2], trained=False),
        lambda protected: protected.modules["model"].weight.grad,
    )
    assert gradients == [None, None]


def test_accumulated_gradient_with_other_placements_is_not_resharded(tmp_path):
    save_with_replicated_gradient(tmp_path, 1.0)
    with pytest.raises(UsageError, match="weight/grad is not sharded like its parameter"):
        load(tmp_path, 2, lambda rank: sharded(*LAYOUTS[2], trained=False))
