"""The pieces of PyTorch that protection leans on and PyTorch promises nobody: one list, each checked by name.

`missing()` is cheap and done by `keepstep.init`; `torch_compat.try_out()` uses them for real, in a world of one rank
(`keepstep doctor`, or `python -m keepstep.trainer.torch_compat`). A missing piece disables its feature if that is
in OPTIONAL_FEATURES, and all protection otherwise. Training always continues: nothing here imports what may be missing.
"""

from __future__ import annotations

import importlib
import inspect
import sys
from dataclasses import dataclass
from typing import Any

import torch

SUPPORTED = "2.13"  # the recommended release
SUPPORTED_RELEASES = ("2.11", "2.12", "2.13", "2.14")


def release() -> str:
    """The major and minor version of the installed PyTorch."""
    return ".".join(torch.__version__.split(".")[:2])


BEFORE_2_13 = release() in ("2.11", "2.12")

_FSDP = "torch.distributed.fsdp._fully_shard"
_MESH = "torch.distributed.device_mesh.DeviceMesh"
_DIST = "torch.distributed"
_LOADER = "torch.utils.data"

GROUPS = "elastic process groups"
FREE = "freeing a blocked rank"
RESET = "using the model again after a lost step"
SHARDS = "telling which ranks are twins"
RERANK = "turning a hot spare into another rank"
GATE = "the gate before optimizer.step()"
LOADERS = "loader workers that die"
REDO = "serving a step again"
FSDP_RESET = "resetting FSDP2 after a lost step"
NCCL = "replacing NCCL communicators"

# Features that a job can be protected without, and the effect of disabling each.
OPTIONAL_FEATURES = {
    FSDP_RESET: "jobs that use FSDP2 train unprotected",
    NCCL: "jobs on GPUs train unprotected",
    RERANK: "spares stay warm despite symmetric=True",
}

# Dotted name -> what for. A name that cannot be reached is missing.
PIECES: dict[str, str] = {
    f"{_DIST}.ProcessGroup": GROUPS,
    f"{_DIST}.ProcessGroup._register_backend": GROUPS,
    f"{_DIST}.ProcessGroup._set_default_backend": GROUPS,
    f"{_DIST}.ProcessGroup._get_backend": GROUPS,
    f"{_DIST}.ProcessGroup.BackendType.GLOO": GROUPS,
    f"{_DIST}.ProcessGroup.allreduce": GROUPS,
    f"{_DIST}.ProcessGroup.broadcast": GROUPS,
    f"{_DIST}.ProcessGroup.all_gather_single": GROUPS,
    f"{_DIST}.ProcessGroup.reduce_scatter_single": GROUPS,
    f"{_DIST}.ProcessGroup.all_to_all_single": GROUPS,
    f"{_DIST}.Backend.register_backend": GROUPS,
    f"{_DIST}.distributed_c10d.Work": GROUPS,
    f"{_DIST}.distributed_c10d._new_group_with_tag": GROUPS,
    f"{_DIST}.distributed_c10d._check_p2p_op_list": GROUPS,
    f"{_DIST}.ProcessGroup._start_coalescing": NCCL,
    f"{_DIST}.ProcessGroup._end_coalescing": NCCL,
    "torch.nn.parallel.DistributedDataParallel._distributed_broadcast_coalesced": NCCL,
    f"{_DIST}.distributed_c10d._tensor_to_object": GROUPS,
    f"{_DIST}.Reducer._update_process_group": GROUPS,
    f"{_DIST}.Reducer._push_all_rebuilt_params": RESET,
    f"{_DIST}.Reducer._rebuild_buckets": RESET,
    "torch._dynamo.trace_rules.add": GROUPS,
    f"{_DIST}.Store": GROUPS,
    f"{_DIST}.PrefixStore": GROUPS,
    f"{_DIST}.ProcessGroupGloo": FREE,
    f"{_DIST}.ProcessGroupGloo.create_device": FREE,
    f"{_DIST}.ProcessGroupGloo._Options": FREE,
    f"{_DIST}.ProcessGroupGloo._Options._devices": FREE,
    f"{_DIST}.ProcessGroupGloo._Options._timeout": FREE,
    f"{_DIST}.ProcessGroupGloo._set_default_timeout": FREE,
    f"{_DIST}.AllreduceOptions": GATE,
    "torch.optim.optimizer.register_optimizer_step_pre_hook": GATE,
    "torch.amp.GradScaler": GATE,
    "torch.nn.parallel.DistributedDataParallel._update_process_group": RESET,
    f"{_DIST}.fsdp.FSDPModule": RESET,
    f"{_DIST}.fsdp.FSDPModule._get_fsdp_state": FSDP_RESET,
    f"{_DIST}.fsdp.FSDPModule.reset_iter_state": FSDP_RESET,
    f"{_FSDP}._fsdp_param.FSDPParam": FSDP_RESET,
    f"{_DIST}._composable_state._module_state_mapping": RESET,
    "torch.nn.modules.module.register_module_module_registration_hook": RESET,
    "torch.nn.Module._call_impl": RESET,
    f"{_FSDP}._fsdp_common.DataParallelMeshInfo": RERANK,
    f"{_FSDP}._fsdp_common.DDPMeshInfo": RERANK,
    f"{_FSDP}._fsdp_common.FSDPMeshInfo": RERANK,
    f"{_DIST}.distributed_c10d._world": RERANK,
    f"{_DIST}.distributed_c10d._world.pg_group_ranks": RERANK,
    f"{_DIST}.tensor._utils._compute_local_shape_and_global_offset": RERANK,
    f"{_MESH}._compute_coordinate_on_dim": RERANK,
    f"{_MESH}._get_root_mesh": SHARDS,
    f"{_MESH}.get_coordinate": SHARDS,
    f"{_DIST}.tensor.DTensor": SHARDS,
    f"{_DIST}.tensor.DTensor._local_tensor": SHARDS,
    f"{_DIST}.tensor.DTensor._spec": SHARDS,
    f"{_DIST}.tensor._dtensor_spec.DTensorSpec": SHARDS,
    "torch.Tensor._post_accumulate_grad_hooks": GATE,
    "torch.Tensor._indices": REDO,
    "torch.Tensor._values": REDO,
    "torch.Tensor._version": REDO,
    "torch.Tensor.is_inference": REDO,
    "torch.nn.modules.batchnorm._NormBase": REDO,
    "torch.nn.modules.module.register_module_forward_hook": REDO,
    f"{_LOADER}.DataLoader._index_sampler": REDO,
    f"{_LOADER}.DataLoader._get_iterator": LOADERS,
    f"{_LOADER}._utils.signal_handling._SIGCHLD_handler_set": LOADERS,
    f"{_LOADER}._utils.signal_handling._remove_worker_pids": LOADERS,
    f"{_LOADER}._utils.MP_STATUS_CHECK_INTERVAL": LOADERS,
    f"{_LOADER}.dataloader._MultiProcessingDataLoaderIter": LOADERS,
    f"{_LOADER}.dataloader._MultiProcessingDataLoaderIter._try_get_data": LOADERS,
    f"{_LOADER}.dataloader._MultiProcessingDataLoaderIter._try_put_index": LOADERS,
    f"{_LOADER}.dataloader._MultiProcessingDataLoaderIter._reset": LOADERS,
    f"{_LOADER}.dataloader._MultiProcessingDataLoaderIter._shutdown_workers": LOADERS,
}

if hasattr(torch.distributed, "ProcessGroupNCCL"):
    for _member in ("abort", "get_error", "Options._timeout", "Options.config", "NCCLConfig.blocking"):
        PIECES[f"{_DIST}.ProcessGroupNCCL.{_member}"] = NCCL

# What PyTorch 2.11 and 2.12 offer instead.
_PREDECESSORS = {
    f"{_DIST}.ProcessGroup.all_gather_single": f"{_DIST}.ProcessGroup._allgather_base",
    f"{_DIST}.ProcessGroup.reduce_scatter_single": f"{_DIST}.ProcessGroup._reduce_scatter_base",
    f"{_DIST}.ProcessGroup.all_to_all_single": f"{_DIST}.ProcessGroup.alltoall_base",
    f"{_DIST}.fsdp.FSDPModule.reset_iter_state": f"{_FSDP}._fsdp_param_group.FSDPParamGroup.finalize_backward",
}
if BEFORE_2_13:
    PIECES = {_PREDECESSORS.get(name, name): purpose for name, purpose in PIECES.items()}

# What only a living object has: no name leads there, `torch_compat.try_out` makes one of each kind and looks.
OF_OBJECTS: dict[str, str] = {
    "DeviceMesh._rank": RERANK,
    "DeviceMesh._layout": RERANK,
    "DeviceMesh._rank_map": RERANK,
    "DeviceMesh._coordinate_on_dim": RERANK,
    "DistributedDataParallel._comm_hooks": REDO,
    "FSDPState._is_root": FSDP_RESET,
    "FSDPParam.unsharded_accumulated_grad": FSDP_RESET,
    "FSDPParam._unsharded_param": FSDP_RESET,
    "GradScaler._per_optimizer_states": GATE,
    "Module._buffers": REDO,
    "Module._forward_hooks": RESET,
    "Module._forward_hooks_always_called": RESET,
    "Module._forward_hooks_with_kwargs": RESET,
    "Module._forward_pre_hooks": REDO,
    "Module._modules": REDO,
    "Module._non_persistent_buffers_set": REDO,
    "Join._enable": GATE,
    "Optimizer._optimizer_step_pre_hooks": GATE,
    "Optimizer.step._wrapped_by_lr_sched": GATE,
    "DataLoader._iterator": LOADERS,
    "DataLoaderIter._index_sampler": REDO,
    "DataLoaderIter._base_seed": REDO,
    "DataLoaderIter._send_idx": LOADERS,
    "DataLoaderIter._rcvd_idx": LOADERS,
    "DataLoaderIter._num_workers": LOADERS,
    "DataLoaderIter._prefetch_factor": LOADERS,
    "DataLoaderIter._workers": LOADERS,
    "DataLoaderIter._worker_pids_set": LOADERS,
    "DataLoaderIter._index_queues": LOADERS,
    "DataLoaderIter._worker_result_queue": LOADERS,
    "DataLoaderIter._pin_memory": LOADERS,
    "DataLoaderIter._shutdown": LOADERS,
}


@dataclass(frozen=True, slots=True)
class Missing:
    """A piece that is not there, or does not do what it should."""

    name: str
    purpose: str
    detail: str


def missing() -> list[Missing]:
    """The pieces of the list that cannot be reached, and those with another signature. Well under 10 ms."""
    found = [Missing(name, purpose, why) for name, purpose in PIECES.items() if (why := _unreachable(name))]
    named = {piece.name for piece in found}
    for name, wanted in (
        (f"{_DIST}.Backend.register_backend", ("extended_api", "devices")),
        (f"{_DIST}.tensor._utils._compute_local_shape_and_global_offset", ("skip_offset",)),
    ):
        if name not in named:
            known = inspect.signature(_reach(name)).parameters
            lacks = [word for word in wanted if word not in known]
            if lacks:
                found.append(Missing(name, PIECES[name], f"takes no {', '.join(lacks)}"))
    return found


def unavailable(feature: str) -> str | None:
    """Why one of OPTIONAL_FEATURES is disabled, or None if it works."""
    pieces = [piece for piece in missing() if piece.purpose == feature]
    return f"{OPTIONAL_FEATURES[feature]}: {explain(pieces)}" if pieces else None


def supports_hot_spares() -> bool:
    """Whether a spare can change its rank. Prints a notice if not."""
    if reason := unavailable(RERANK):
        sys.stderr.write(f"keepstep: {reason}\n")
    return reason is None


def explain(pieces: list[Missing]) -> str:
    """One line: what is missing, what it is for, and which PyTorch to take."""
    first = pieces[0]
    more = f", and {len(pieces) - 1} more" if len(pieces) > 1 else ""
    cure = f"this Keepstep needs PyTorch {SUPPORTED_RELEASES[0]} to {SUPPORTED_RELEASES[-1]}"
    if release() in SUPPORTED_RELEASES:
        cure = f"something changed this PyTorch: install torch=={release()}.* anew"
    return f"PyTorch {torch.__version__}: {first.name} {first.detail} (for {first.purpose}){more}; {cure}"


def _reach(name: str) -> Any:
    """What a dotted name stands for. Raises AttributeError or ImportError."""
    parts = name.split(".")
    found: Any = importlib.import_module(parts[0])
    for count, part in enumerate(parts[1:], 2):
        try:
            found = getattr(found, part)
        except AttributeError:
            if not inspect.ismodule(found):
                raise
            found = importlib.import_module(".".join(parts[:count]))
    return found


def _unreachable(name: str) -> str:
    try:
        _reach(name)
    except (AttributeError, ImportError):
        return "is missing"
    return ""
