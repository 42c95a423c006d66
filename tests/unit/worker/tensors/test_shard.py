"""Shard identities of replicas, shards and pipeline stages, and changing a spare's rank in place."""

from __future__ import annotations

import multiprocessing
from collections.abc import Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.distributed.tensor.parallel.ddp import _pre_dp_module_transform
from torch.nn.parallel import DistributedDataParallel
from torch.testing._internal.distributed.fake_pg import FakeStore

from keepstep.errors import UsageError
from keepstep.model_aware.collectives import process_group
from keepstep.model_aware.collectives.registry import GroupRegistry
from keepstep.model_aware.parallel.rerank import Reranker
from keepstep.model_aware.state.registry import Protected
from keepstep.worker.groups.status import ScriptPlace
from keepstep.worker.process.heap import freeze_inherited
from keepstep.worker.tensors import fingerprint, wrappers
from keepstep.worker.tensors.shard import _sharded_dims, _spec_of, describe, shard_identity
from tests.support.work import lines_run

WORLD = 4


def replica_ranks(tensors: Mapping[str, Tensor], world_size: int) -> tuple[int, ...] | None:
    """Return the global ranks that hold this rank's shard, including itself, or None if the meshes do not
    say.

    Plain tensors count as replicated on all ranks. That is wrong for pipeline stages; compare identities for
    those.
    """
    replicas = set(range(world_size))
    for tensor in tensors.values():
        if (spec := _spec_of(tensor)) is not None:
            ranks = _replicas_in(spec.mesh, _sharded_dims(spec))
            if ranks is None:
                return None
            replicas &= ranks
    return tuple(sorted(replicas))


def _replicas_in(mesh: DeviceMesh, sharded: Sequence[int]) -> set[int] | None:
    """Return the ranks of the root mesh that share this rank's coordinates along the sharded dimensions."""
    root = mesh._get_root_mesh()
    here = root.get_coordinate()
    if here is None or mesh.mesh_dim_names is None or root.mesh_dim_names is None:
        if root is not mesh or here is None:
            return None
        root_dims = list(sharded)
    else:
        names = [mesh.mesh_dim_names[dim] for dim in sharded]
        if any(name not in root.mesh_dim_names for name in names):
            return None  # a flattened dimension
        root_dims = [root.mesh_dim_names.index(name) for name in names]
    place: list[Any] = [slice(None)] * root.ndim
    for dim in root_dims:
        place[dim] = here[dim]
    return set(root.mesh[tuple(place)].flatten().tolist())


def answer(connection, function, arguments):
    freeze_inherited()  # hides the imported modules from the scan of the heap
    try:
        connection.send((function(*arguments), None))
    except Exception as error:
        connection.send((None, f"{type(error).__name__}: {error}"))


def in_child(function, *arguments):
    """Call `function` in a new process. torch caches meshes, so a process can be built as only one rank.

    A fork of this process could not run a backward pass once an earlier test has started autograd's threads.
    """
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__])
    here, there = context.Pipe(duplex=False)
    child = context.Process(target=answer, args=(there, function, arguments))
    child.start()
    try:
        assert here.poll(60), "the child did not respond"
        result, error = here.recv()
    finally:
        child.kill()
        child.join()
    if error is not None:
        raise UsageError(error)
    return result


@contextmanager
def world(rank, backend="fake"):
    store = FakeStore() if backend == "fake" else dist.HashStore()
    dist.init_process_group(backend, rank=rank, world_size=WORLD, store=store)
    try:
        yield
    finally:
        dist.destroy_process_group()


def hsdp(features=8):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    model = nn.Sequential(nn.Linear(features, features), nn.Linear(features, features))
    fully_shard(model[0], mesh=mesh)
    return fully_shard(model, mesh=mesh)


def tp_in_ddp():
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "tp"))
    model = nn.Sequential(nn.Linear(8, 8), nn.ReLU(), nn.Linear(8, 8))
    parallelize_module(model, mesh["tp"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
    _pre_dp_module_transform(model)
    return model


def tp():
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "tp"))
    model = nn.Sequential(nn.Linear(8, 8), nn.ReLU(), nn.Linear(8, 8))
    return parallelize_module(model, mesh["tp"], {"0": ColwiseParallel(), "2": RowwiseParallel()})


def fsdp():
    return fully_shard(nn.Linear(8, 8))


def stages():
    return nn.ModuleDict({f"layer{dist.get_rank() // 2}": nn.Linear(8, 8)})


def replicated():
    return nn.Linear(8, 8)


MODELS = {build.__name__: build for build in (replicated, hsdp, tp, tp_in_ddp, fsdp, stages)}


def structures(rank):
    found = {}
    for name, build in MODELS.items():
        with world(rank):
            model = build()
            protected = Protected()
            protected.add(model=model, optimizer=torch.optim.SGD(model.parameters(), lr=1))
            if name.startswith("tp"):  # inside DDP, forward removes the parameters from the module
                model(torch.ones(1, 8))
            tensors = protected.parameters()
            found[name] = shard_identity(tensors), describe(tensors), replica_ranks(tensors, WORLD)
            assert all(one.startswith("model.") or name == "stages" for one in tensors), (
                f"{name}: {[*tensors]}"
            )
    return found


@pytest.fixture(scope="module")
def of_all_ranks():
    return [in_child(structures, rank) for rank in range(WORLD)]


@pytest.mark.parametrize(
    ("name", "groups", "description"),
    [
        ("replicated", [{0, 1, 2, 3}], "a whole copy"),
        ("hsdp", [{0, 2}, {1, 3}], "shard 1 of 2 along mesh dimension 'shard'"),
        ("tp", [{0, 2}, {1, 3}], "shard 1 of 2 along mesh dimension 'tp'"),
        ("tp_in_ddp", [{0, 2}, {1, 3}], "shard 1 of 2 along mesh dimension 'tp'"),
        ("fsdp", [{0}, {1}, {2}, {3}], "shard 3 of 4 along mesh dimension '0'"),
    ],
)
def test_only_replicas_share_an_identity(name, groups, description, of_all_ranks):
    found = [ranks[name] for ranks in of_all_ranks]
    for one in range(WORLD):
        replicas = next(group for group in groups if one in group)
        assert {other for other in range(WORLD) if found[other][0] == found[one][0]} == replicas
        assert set(found[one][2]) == replicas
    assert found[WORLD - 1][1] == description


def test_pipeline_stages_differ_by_their_names(of_all_ranks):
    identities = [ranks["stages"][0] for ranks in of_all_ranks]
    assert identities[0] == identities[1] != identities[2] == identities[3]


# ---- re-ranking ---------------------------------------------------------------------------------


@contextmanager
def elastic_world(rank):
    """Yield the process group registry of a spare that builds the model without peers."""
    registry = GroupRegistry(WORLD)
    registry.set_state(place=ScriptPlace.SETUP, warming_up=True)
    process_group.register(registry, devices=["cpu"])
    with world(rank, process_group.BACKEND_NAME):
        yield registry


def seen_by_torch(registry, model):
    """Return everything that depends on the rank: groups, meshes and the ranks that FSDP stores."""
    parameters = dict(model.named_parameters())
    mesh = next(iter(parameters.values())).device_mesh
    states = [module._get_fsdp_state() for module in model.modules() if hasattr(module, "_get_fsdp_state")]
    infos = [group.mesh_info for state in states for group in state._fsdp_param_groups]
    return {
        "rank": dist.get_rank(),
        "groups": [(group.ranks, group.getRank(), dist.get_process_group_ranks(group)) for group in registry],
        "coordinate": mesh.get_coordinate(),
        "submeshes": [
            (mesh[name].get_coordinate(), mesh[name].mesh.tolist()) for name in mesh.mesh_dim_names
        ],
        "fsdp": [(info.shard_mesh_rank, info.replicate_mesh_rank) for info in infos],
        "shard": shard_identity(parameters),
        "words": describe(parameters),
    }


def built_as(rank):
    with elastic_world(rank) as registry:
        return seen_by_torch(registry, hsdp())


def built_then_reranked(old, new):
    with elastic_world(old) as registry:
        model = hsdp()
        before = seen_by_torch(registry, model)
        model(torch.ones(2, 8)).sum().backward()  # fill the caches, as a warm-up does
        reranker = Reranker(list(registry), [model])
        lines = lines_run(lambda: reranker.apply(old, new))
        return before, seen_by_torch(registry, model), lines


@pytest.mark.slow
@pytest.mark.parametrize(("old", "new"), [(1, 2), (3, 0)])
def test_reranked_spare_equals_one_built_as_the_new_rank(old, new):
    expected = in_child(built_as, new)
    before, after, lines = in_child(built_then_reranked, old, new)
    assert before != expected and before == in_child(built_as, old)
    assert after == expected
    assert lines < 10_000


def uneven():
    with elastic_world(2) as registry:
        model = hsdp(features=5)
        before = seen_by_torch(registry, model)
        reranker = Reranker(list(registry), [model])
        reranker.check(2, 0)  # the same shard in another replica
        try:
            reranker.apply(2, 1)
        except UsageError as error:
            return str(error), seen_by_torch(registry, model) == before
        return "accepted", False


@pytest.mark.slow
def test_uneven_shards_are_rejected_without_changes():
    text, unchanged = in_child(uneven)
    assert "have shapes (3, 5) and (2, 5)" in text and unchanged


def without_mesh(new):
    with elastic_world(1) as registry:
        dist.new_group([0, 1])
        Reranker(list(registry)).apply(1, new)
        return [group.getRank() for group in registry]


@pytest.mark.slow
def test_meshless_group_without_the_new_rank_is_rejected():
    with pytest.raises(
        UsageError, match=r"cannot infer which process group replaces the group of ranks \[0, 1\]"
    ):
        in_child(without_mesh, 3)
    assert in_child(without_mesh, 0) == [0, 0]


# ---- protected state of sharded models ----------------------------------------------------------


def registration_errors(kind):
    """Return the errors from registering an optimizer with all, part and none of its wrapped model."""
    with elastic_world(1):
        wrappers.track_ddp_wrappers()
        model = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8))
        model[0].register_buffer("angles", torch.ones(1), persistent=False)  # the script recreates it
        if kind == "ddp":
            wrapped = DistributedDataParallel(model)
        else:
            mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
            fully_shard(model[0], mesh=mesh)
            wrapped = fully_shard(model, mesh=mesh)
        assert wrappers.find_wrappers(wrappers.with_wrappers([model[1]])) == [wrapped]
        found = []
        for modules in ({"model": model}, {"norm": model[1]}, {}):
            protected = Protected()
            protected.add(optimizer=torch.optim.SGD(model.parameters()), **modules)
            try:
                protected.check()
                found.append("")
            except UsageError as error:
                found.append(str(error))
        return found


@pytest.mark.parametrize("kind", ["ddp", "hsdp"])
def test_optimizer_without_the_wrapped_models_buffers_is_rejected(kind):
    whole, parts, alone = in_child(registration_errors, kind)
    assert whole == parts == ""
    assert alone.startswith("1.running_mean is a buffer of the ") and "run.protect(model=" in alone


def sharded_training():
    """Compare a hot spare's optimizer state, allocated by `ensure`, with that of a rank that trained."""
    with elastic_world(1):
        parts = []
        for _ in range(2):
            torch.manual_seed(0)
            model = hsdp()
            optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
            protected = Protected()
            protected.add(model=model, optimizer=optimizer)
            protected.check()
            parts.append((model, optimizer, protected))
        (_, _, protected), (_, other_optimizer, target) = parts

        def step(model, optimizer, protected):
            protected.watch_mutations()
            model(torch.ones(2, 8)).pow(2).sum().backward()
            mutated = protected.mutated_before_barrier()
            optimizer.step()
            optimizer.zero_grad()
            return mutated

        mutated = [step(*parts[0]) for _ in range(2)]
        target.ensure(protected.spec())
        own, sent = target.tensors(), protected.tensors()
        for name, tensor in sent.items():
            own[name].copy_(tensor)
        target.load_values(protected.values())
        step(*parts[0])
        step(*parts[1])
        equal = fingerprint.digests(target.tensors()) == fingerprint.digests(protected.tensors())
        shapes = {name: tuple(tensor.shape) for name, tensor in sent.items()}
        kinds = {type(state["exp_avg"]).__name__ for state in other_optimizer.state.values()}
        return mutated, equal, shapes, kinds


@pytest.mark.slow
def test_sharded_state_is_transferred_as_local_shards():
    mutated, equal, shapes, kinds = in_child(sharded_training)
    assert mutated == [[], []]  # FSDP's unsharding and resharding is not a mutation
    assert equal
    assert shapes["model.0.weight"] == shapes["optimizer/model.1.weight/exp_avg_sq"] == (4, 8)
    assert kinds == {"DTensor"}
