"""Exercise the PyTorch internals that Keepstep uses, in a world of one rank, and print the result as JSON.

`keepstep doctor` runs this as `python -m keepstep.model_aware.torch_compat`. The modules under test are imported inside
the functions, because they fail to import if an internal is missing.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from dataclasses import asdict
from typing import Any

import torch
import torch.distributed as dist

from keepstep.core.failure_reports import SELF_TEST_FAILED
from keepstep.worker.process.torch_internals import (
    COMMIT_BARRIER,
    FSDP_RESET,
    GROUPS,
    INSTANCE_ATTRIBUTES,
    INTERNALS,
    LOADERS,
    OPTIONAL_FEATURES,
    RERANK,
    RESET,
    SHARDS,
    SUPPORTED,
    SUPPORTED_RELEASES,
    Missing,
    explain,
    is_tested,
    missing,
)


def run_smoke_tests() -> list[Missing]:
    """Exercise the internals in a world of one rank, to find problems that a lookup by name cannot."""
    uses: dict[str, tuple[str, Callable[[], None]]] = {
        # This one forks, so it runs before any thread has started.
        "a DataLoader whose worker process dies": (LOADERS, _use_loader),
        "a ProcessGroup implemented in Python": (GROUPS, _use_group),
        "DistributedDataParallel on a Python ProcessGroup": (RESET, _use_ddp),
        "a DeviceMesh and its coordinates": (RERANK, _use_mesh),
        "fully_shard and its state": (FSDP_RESET, _use_fsdp),
        "ZeroRedundancyOptimizer's partitions": (SHARDS, _use_zero),
        "GradScaler's per-optimizer state": (COMMIT_BARRIER, _use_scaler),
        "a scheduler's mark on its optimizer": (COMMIT_BARRIER, _use_scheduler),
        "a pipeline schedule's losses": (RESET, _use_pipeline),
    }
    found = []
    for name, (purpose, use) in uses.items():
        try:
            use()
        except Exception as error:  # an incompatible PyTorch can raise anything
            first = (str(error).splitlines() or [""])[0]
            found.append(Missing(name, purpose, f"does not work: {type(error).__name__}: {first[:200]}"))
    return found


def _check_attributes(kind: str, instance: Any) -> None:
    """Raise AttributeError for the first attribute listed for `kind` that `instance` lacks."""
    for name in INSTANCE_ATTRIBUTES:
        owner, _, attribute = name.rpartition(".")
        if owner == kind:
            getattr(instance, attribute)


def _use_loader() -> None:
    from keepstep.model_aware.loaders.map_style import Cursor

    numbers: Any = range(6)
    loader = torch.utils.data.DataLoader(numbers, num_workers=1)
    _check_attributes("DataLoader", loader)
    cursor = Cursor(loader)
    served = [int(cursor.next_batch())]
    _check_attributes("DataLoaderIter", cursor._iterator)
    for worker in cursor._iterator._workers:
        worker.kill()
        worker.join()
    served += [int(cursor.next_batch()) for _ in numbers[1:]]
    cursor.close()
    if served != list(numbers):
        raise RuntimeError(f"expected batches 0 to 5, got {served}")


def _use_group() -> None:
    """Check that torch can construct Keepstep's process group and query its rank from C++."""
    from keepstep.model_aware.collectives.process_group import BACKEND_NAME, ElasticGroup, register
    from keepstep.model_aware.collectives.registry import GroupRegistry
    from keepstep.worker.groups.status import ScriptPlace

    registry: GroupRegistry[ElasticGroup] = GroupRegistry(1)
    registry.set_state(place=ScriptPlace.SETUP, warming_up=True)
    register(registry, devices=["cpu"])
    dist.init_process_group(BACKEND_NAME, store=dist.HashStore(), rank=0, world_size=1)
    total = torch.ones(1)
    dist.all_reduce(total)
    if float(total) != 1.0 or dist.get_rank() != 0 or not registry.members:
        raise RuntimeError("torch did not use the registered process group")
    _use_gloo()


def _use_gloo() -> None:
    from keepstep.worker.groups.gloo import GlooFabric
    from keepstep.worker.groups.gloo_check import check_gloo

    check_gloo()
    fabric = GlooFabric("127.0.0.1")
    if not fabric.endpoints:
        raise RuntimeError("the listener of a gloo device was not found")
    group = fabric.connect(dist.HashStore(), 0, 1, 5.0)
    total = torch.ones(1)
    group.allreduce([total]).wait()
    backend: Any = group._get_backend(torch.device("cpu"))
    backend.allreduce([total], dist.AllreduceOptions()).wait()
    fabric.abort()


def _use_ddp() -> None:
    from keepstep.model_aware.collectives import ddp
    from keepstep.model_aware.parallel import resets
    from keepstep.worker.tensors import wrappers

    wrappers.track_ddp_wrappers()
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
    _check_attributes("Module", model)
    _check_attributes("DistributedDataParallel", model)
    if model not in wrappers.with_wrappers():
        raise RuntimeError("a new DDP wrapper was not detected")
    ddp.install_bucket_groups([model])
    model(torch.ones(1, 2)).sum().backward()
    resets.reset([model])
    _check_attributes("Join", model.join())


def _use_mesh() -> None:
    from torch.distributed.device_mesh import init_device_mesh

    from keepstep.model_aware.parallel import rerank

    mesh = init_device_mesh("cpu", (1, 1), mesh_dim_names=("replicate", "shard"))
    _check_attributes("DeviceMesh", mesh)
    if rerank._layout_of_root(mesh["shard"]).ranks != (0,):
        raise RuntimeError("the ranks of a mesh were not found")


def _use_fsdp() -> None:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    from keepstep.model_aware.parallel import resets
    from keepstep.worker.tensors import legacy_fsdp, shard, wrappers

    model: Any = torch.nn.Linear(2, 2)
    fully_shard(model, mesh=init_device_mesh("cpu", (1,), mesh_dim_names=("shard",)))
    model(torch.ones(1, 2)).sum().backward()
    if model not in wrappers.with_wrappers():
        raise RuntimeError("a sharded module was not found")
    resets.reset([model])
    if model.weight.grad is None:
        raise RuntimeError("the reset has dropped the gradients")
    state = model._get_fsdp_state()
    _check_attributes("FSDPState", state)
    _check_attributes("FSDPParam", legacy_fsdp.parameter_groups(state)[0].fsdp_params[0])
    if "shard 0 of 1" not in shard.describe({"weight": model.weight}):
        raise RuntimeError("the shard of a sharded parameter was not identified")


def _use_zero() -> None:
    from torch.distributed.optim import ZeroRedundancyOptimizer

    optimizer = ZeroRedundancyOptimizer([torch.zeros(1, requires_grad=True)], torch.optim.SGD)
    _check_attributes("ZeroRedundancyOptimizer", optimizer)


def _use_scaler() -> None:
    scaler = torch.amp.GradScaler("cpu")
    _check_attributes("GradScaler", scaler)
    scaler._per_optimizer_states.clear()


def _use_scheduler() -> None:
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)])
    torch.optim.lr_scheduler.StepLR(optimizer, 1)
    _check_attributes("Optimizer", optimizer)
    _check_attributes("Optimizer.step", optimizer.step)


def _use_pipeline() -> None:
    from torch.distributed.pipelining.schedules import _PipelineSchedule

    from keepstep.model_aware.parallel.pipelines import LOSSES

    if LOSSES not in _PipelineSchedule.__init__.__code__.co_names:
        raise RuntimeError(f"pipeline schedules have no attribute {LOSSES}")


def self_test() -> str | None:
    """Return the line that reports a failure, or None. A feature that is known to be off does not count."""
    disabled = {piece.purpose for piece in missing()}
    failed = [piece for piece in run_smoke_tests() if piece.purpose not in disabled]
    return f"{SELF_TEST_FAILED}{failed[0].name} {failed[0].detail}" if failed else None


def main() -> int:
    """Print the results as JSON. The exit code is 0 even if internals are missing."""
    started_s = time.monotonic()
    found = missing()
    used = not found
    if used:
        found = run_smoke_tests()
    gpus = []
    if torch.cuda.is_available():
        gpus = [torch.cuda.get_device_name(index) for index in range(torch.cuda.device_count())]
    result = {
        "torch": torch.__version__,
        "tested": is_tested(),
        "supported": SUPPORTED,
        "supported_releases": SUPPORTED_RELEASES,
        "optional_features": OPTIONAL_FEATURES,
        "cuda": torch.version.cuda,
        "gpus": gpus,
        "gloo": dist.is_gloo_available(),
        "nccl": dist.is_nccl_available(),
        "pieces": INTERNALS | INSTANCE_ATTRIBUTES,
        "used": used,
        "missing": [asdict(piece) | {"only_slows": piece.purpose == RERANK} for piece in found],
        "line": explain(found) if found else "",
        "seconds": time.monotonic() - started_s,
    }
    print(json.dumps(result))
    sys.stdout.flush()
    return 0


if __name__ == "__main__":
    raise SystemExit(self_test() if "--self-test" in sys.argv else main())
