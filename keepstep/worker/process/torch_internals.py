"""The list of PyTorch internals that Keepstep depends on, and checks that they exist.

`missing()` is a cheap lookup by name that `keepstep.init` runs. `torch_compat.run_smoke_tests()` exercises
the internals in a world of one rank (`keepstep doctor`, or `python -m keepstep.model_aware.torch_compat`). A
missing internal disables its feature if that is in OPTIONAL_FEATURES, and all protection otherwise. Training
always continues, so this module imports nothing that may be missing.
"""

from __future__ import annotations

import importlib
import inspect
import re
from dataclasses import dataclass
from typing import Any

import torch

from keepstep.patching.pytorch import SUPPORTED_RELEASES
from keepstep.worker.process.output import print_own

SUPPORTED = "2.13"  # the recommended release


def release() -> str:
    """Return the major and minor version of the installed PyTorch."""
    return ".".join(torch.__version__.split(".")[:2])


# Comparing `torch.__version__` itself would put a pre-release, such as NVIDIA's 2.14.0a0, before its release.
RELEASE = tuple(int(number) for number in re.findall(r"\d+", torch.__version__)[:2])
BEFORE_2_13 = RELEASE < (2, 13)


def is_tested() -> bool:
    """Return whether this is a final build of a supported release. A pre-release may be months older than that."""
    is_final = re.match(r"\d+\.\d+\.\d+($|\+|\.post)", torch.__version__) is not None
    return is_final and release() in SUPPORTED_RELEASES


_FSDP = "torch.distributed.fsdp._fully_shard"
_MESH = "torch.distributed.device_mesh.DeviceMesh"
_DIST = "torch.distributed"
_LOADER = "torch.utils.data"

GROUPS = "elastic process groups"
UNBLOCK = "unblocking a rank stuck in a collective"
RESET = "reusing the model after an interrupted step"
SHARDS = "identifying replicas"
RERANK = "turning a hot spare into another rank"
COMMIT_BARRIER = "the commit barrier before optimizer.step()"
LOADERS = "restarting dead DataLoader workers"
RETRY = "retrying a step"
FSDP_RESET = "resetting FSDP2 after a lost step"
NCCL = "replacing NCCL communicators"
TRANSPARENT = "transparent mode"

# Features that a job can be protected without, and the effect of disabling each.
OPTIONAL_FEATURES = {
    FSDP_RESET: "jobs that use FSDP2 train unprotected",
    NCCL: "jobs on GPUs train unprotected",
    RERANK: "spares stay warm despite symmetric=True",
    TRANSPARENT: "unmodified scripts train unprotected",
}

# Dotted name -> the feature that needs it. A name that cannot be resolved is missing.
INTERNALS: dict[str, str] = {
    "torch._C._current_graph_task_id": GROUPS,
    "torch._C._dispatch_keys": GROUPS,
    "torch.ScriptObject._has_method": GROUPS,
    "torch.ops.c10d.allreduce_.default._schema": GROUPS,
    "torch._C._dispatch_keyset_full_after": GROUPS,
    "torch._C._dispatch_tls_local_include_set": GROUPS,
    "torch._C._DisableFuncTorch": GROUPS,
    "torch._C._DisableTorchDispatch": GROUPS,
    "torch._C.DispatchKeySet.raw_repr": GROUPS,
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
    f"{_DIST}.distributed_c10d._new_process_group_helper": GROUPS,
    f"{_DIST}.distributed_c10d._check_p2p_op_list": GROUPS,
    "torch.cuda._lazy_init": NCCL,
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
    f"{_DIST}.ProcessGroupGloo": UNBLOCK,
    f"{_DIST}.ProcessGroupGloo.create_device": UNBLOCK,
    f"{_DIST}.ProcessGroupGloo._Options": UNBLOCK,
    f"{_DIST}.ProcessGroupGloo._Options._devices": UNBLOCK,
    f"{_DIST}.ProcessGroupGloo._Options._timeout": UNBLOCK,
    f"{_DIST}.ProcessGroupGloo._set_default_timeout": UNBLOCK,
    f"{_DIST}.AllreduceOptions": COMMIT_BARRIER,
    "torch.optim.optimizer.register_optimizer_step_pre_hook": COMMIT_BARRIER,
    "torch._utils._flatten_dense_tensors": SHARDS,
    "torch.amp.GradScaler": COMMIT_BARRIER,
    "torch.utils._python_dispatch.TorchDispatchMode": COMMIT_BARRIER,
    "torch.utils._pytree.tree_leaves": COMMIT_BARRIER,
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
    f"{_MESH}._get_root_mesh": RERANK,
    f"{_MESH}.get_coordinate": SHARDS,
    f"{_DIST}.tensor.DTensor": SHARDS,
    f"{_DIST}.tensor.DTensor._local_tensor": SHARDS,
    f"{_DIST}.tensor.DTensor._spec": SHARDS,
    f"{_DIST}.tensor._dtensor_spec.DTensorSpec": SHARDS,
    "torch.Tensor._post_accumulate_grad_hooks": COMMIT_BARRIER,
    "torch.Tensor._indices": RETRY,
    "torch.Tensor._values": RETRY,
    "torch.Tensor._version": RETRY,
    "torch.Tensor.is_inference": RETRY,
    "torch.nn.modules.batchnorm._NormBase": RETRY,
    "torch.nn.modules.module.register_module_forward_hook": RETRY,
    f"{_LOADER}.DataLoader._index_sampler": RETRY,
    f"{_LOADER}.DataLoader._get_iterator": LOADERS,
    f"{_LOADER}._utils.signal_handling._SIGCHLD_handler_set": LOADERS,
    f"{_LOADER}._utils.signal_handling._remove_worker_pids": LOADERS,
    f"{_LOADER}._utils.signal_handling._set_worker_signal_handlers": LOADERS,
    f"{_LOADER}._utils.MP_STATUS_CHECK_INTERVAL": LOADERS,
    f"{_LOADER}.dataloader._MultiProcessingDataLoaderIter": LOADERS,
    f"{_LOADER}.dataloader._MultiProcessingDataLoaderIter._try_get_data": LOADERS,
    f"{_LOADER}.dataloader._MultiProcessingDataLoaderIter._try_put_index": LOADERS,
    f"{_LOADER}.dataloader._MultiProcessingDataLoaderIter._reset": LOADERS,
    f"{_LOADER}.dataloader._MultiProcessingDataLoaderIter._shutdown_workers": LOADERS,
    "torch._C._storage_id": TRANSPARENT,
    "torch._C._has_storage": TRANSPARENT,
    "torch._is_functional_tensor": TRANSPARENT,
    "torch._C._set_conj": TRANSPARENT,
    "torch._C._set_neg": TRANSPARENT,
    "torch._C._autograd._get_sequence_nr": TRANSPARENT,
    "torch._C._distributed_c10d._allow_inflight_collective_as_graph_input": TRANSPARENT,
    "torch._C._distributed_c10d._get_work_registry_size": TRANSPARENT,
    "torch._C._distributed_c10d._register_work": TRANSPARENT,
    "torch._C._distributed_c10d._create_work_from_future": TRANSPARENT,
    "torch._C._dynamo.eval_frame.set_code_exec_strategy": TRANSPARENT,
    "torch._C._dynamo.eval_frame._FrameAction": TRANSPARENT,
    "torch._C._dynamo.eval_frame._FrameExecStrategy": TRANSPARENT,
    "torch._disable_dynamo": TRANSPARENT,
    "torch._foreach_copy_": TRANSPARENT,
    "torch.Tensor._backward_hooks": TRANSPARENT,
    "torch.Tensor._base": TRANSPARENT,
    "torch.Tensor._make_subclass": TRANSPARENT,
    "torch.Tensor._make_wrapper_subclass": TRANSPARENT,
    "torch.UntypedStorage._cdata": TRANSPARENT,
    "torch.accelerator.empty_cache": TRANSPARENT,
    "torch._C._accelerator_synchronizeDevice": TRANSPARENT,
    "torch.cuda._exchange_device": TRANSPARENT,
    "torch.cuda._maybe_exchange_device": TRANSPARENT,
    "torch.cuda.CUDAGraph.capture_begin": TRANSPARENT,
    "torch.cuda.CUDAGraph.capture_end": TRANSPARENT,
    "torch.cuda.CUDAGraph.replay": TRANSPARENT,
    "torch.nn.parallel.DistributedDataParallel._ddp_init_helper": TRANSPARENT,
    "torch.nn.parallel.DistributedDataParallel._register_builtin_comm_hook": TRANSPARENT,
    "torch.optim.Optimizer.profile_hook_step": TRANSPARENT,
    "torch.optim.optimizer._global_optimizer_post_hooks": TRANSPARENT,
    "torch.utils._foreach_utils._foreach_supported_types": TRANSPARENT,
    f"{_DIST}.Reducer._reset_state": TRANSPARENT,
    f"{_DIST}.Reducer._set_forward_pass_work_handle": TRANSPARENT,
    f"{_DIST}.distributed_c10d._canonicalize_group_rank": TRANSPARENT,
    f"{_DIST}.distributed_c10d._get_process_group_store": TRANSPARENT,
    f"{_DIST}.distributed_c10d._object_to_tensor": TRANSPARENT,
    f"{_DIST}.distributed_c10d.split_group": TRANSPARENT,
    f"{_LOADER}._utils.pin_memory._pin_memory_loop": TRANSPARENT,
    f"{_LOADER}._utils.signal_handling._error_if_any_worker_fails": TRANSPARENT,
    f"{_LOADER}._utils.signal_handling._set_SIGCHLD_handler": TRANSPARENT,
    f"{_LOADER}._utils.signal_handling._set_worker_pids": TRANSPARENT,
    f"{_LOADER}._utils.worker._IterableDatasetStopIteration": TRANSPARENT,
    f"{_LOADER}._utils.worker._ResumeIteration": TRANSPARENT,
    f"{_LOADER}._utils.worker._worker_loop": TRANSPARENT,
    f"{_LOADER}.dataloader._BaseDataLoaderIter": TRANSPARENT,
}

# PyTorch 2.14 has a preview of the rewritten NCCL backend, which is not supported.
HAS_NCCL2 = RELEASE >= (2, 15) and hasattr(torch.distributed, "ProcessGroupNCCL2")

if hasattr(torch.distributed, "ProcessGroupNCCL"):
    for _member in ("abort", "get_error", "Options._timeout", "Options.config", "NCCLConfig.blocking"):
        INTERNALS[f"{_DIST}.ProcessGroupNCCL.{_member}"] = NCCL
    INTERNALS["torch._C._cuda_synchronize"] = NCCL
    INTERNALS["torch._C._cuda_hasPrimaryContext"] = NCCL
    if RELEASE >= (2, 15):
        INTERNALS[f"{_DIST}.Backend._ensure_backend_registered"] = NCCL
        INTERNALS[f"{_DIST}.Backend._plugins"] = NCCL
        INTERNALS[f"{_DIST}.ProcessGroupNCCL2._comm_ptr"] = NCCL

# The equivalents before PyTorch 2.13.
_PREDECESSORS = {
    f"{_DIST}.ProcessGroup.all_gather_single": f"{_DIST}.ProcessGroup._allgather_base",
    f"{_DIST}.ProcessGroup.reduce_scatter_single": f"{_DIST}.ProcessGroup._reduce_scatter_base",
    f"{_DIST}.ProcessGroup.all_to_all_single": f"{_DIST}.ProcessGroup.alltoall_base",
    f"{_DIST}.fsdp.FSDPModule.reset_iter_state": f"{_FSDP}._fsdp_param_group.FSDPParamGroup.finalize_backward",
}
if BEFORE_2_13:
    INTERNALS = {_PREDECESSORS.get(name, name): purpose for name, purpose in INTERNALS.items()}

# Instance attributes, which cannot be resolved by name. `torch_compat` creates an object of each kind to
# check them.
INSTANCE_ATTRIBUTES: dict[str, str] = {
    "DeviceMesh._rank": RERANK,
    "DeviceMesh._layout": RERANK,
    "DeviceMesh._rank_map": RERANK,
    "DeviceMesh._coordinate_on_dim": RERANK,
    "DistributedDataParallel._comm_hooks": RETRY,
    "FSDPState._is_root": FSDP_RESET,
    "FSDPParam.unsharded_accumulated_grad": FSDP_RESET,
    "FSDPParam._unsharded_param": FSDP_RESET,
    "GradScaler._per_optimizer_states": COMMIT_BARRIER,
    "Module._buffers": RETRY,
    "Module._forward_hooks": RESET,
    "Module._forward_hooks_always_called": RESET,
    "Module._forward_hooks_with_kwargs": RESET,
    "Module._forward_pre_hooks": RETRY,
    "Module._modules": RETRY,
    "Module._non_persistent_buffers_set": RETRY,
    "Join._enable": COMMIT_BARRIER,
    "Optimizer._optimizer_step_post_hooks": COMMIT_BARRIER,
    "Optimizer._optimizer_step_pre_hooks": COMMIT_BARRIER,
    "Optimizer.step._wrapped_by_lr_sched": COMMIT_BARRIER,
    "ZeroRedundancyOptimizer._overlap_with_ddp": SHARDS,
    "ZeroRedundancyOptimizer._partition_parameters": SHARDS,
    "ZeroRedundancyOptimizer._sync_param_groups": SHARDS,
    "DataLoader._iterator": LOADERS,
    "DataLoaderIter._index_sampler": RETRY,
    "DataLoaderIter._base_seed": RETRY,
    "DataLoaderIter._send_idx": LOADERS,
    "DataLoaderIter._rcvd_idx": LOADERS,
    "DataLoaderIter._num_workers": LOADERS,
    "DataLoaderIter._prefetch_factor": LOADERS,
    "DataLoaderIter._workers": LOADERS,
    "DataLoaderIter._workers_done_event": LOADERS,
    "DataLoaderIter._worker_pids_set": LOADERS,
    "DataLoaderIter._index_queues": LOADERS,
    "DataLoaderIter._worker_result_queue": LOADERS,
    "DataLoaderIter._pin_memory": LOADERS,
    "DataLoaderIter._shutdown": LOADERS,
}

# Module -> further private names in it, such as those of the frames and attributes that Keepstep recognizes. Most
# serve one feature or have a fallback, and some of the modules take seconds to import. So no job looks them up. A
# renaming could be silent, so `tests/unit/model_aware/test_torch_compat.py` checks them for each supported release.
NAMES_CHECKED_BY_TESTS: dict[str, str] = {
    "torch": "_GLOBAL_DEVICE_CONTEXT",
    "torch._C": (
        "_CudaEventBase _VariableFunctions _cuda_getCurrentStream _cuda_getDeviceCount "
        "_get_deterministic_algorithms _get_deterministic_algorithms_warn_only _get_fp32_precision_getter "
        "_set_fp32_precision_setter _len_torch_dispatch_stack _set_default_dtype _set_grad_enabled "
        "_storage_address _construct_storage_from_data_pointer"
    ),
    "torch._C._VariableFunctions": "_foreach_zero_ _cudnn_init_dropout_state",
    "torch._C._functions.AccumulateGrad": "_sequence_nr",
    "torch._dynamo.eval_frame": "_debug_get_cache_entry_list _orig_mod _stance",
    "torch._dynamo.pgo": "_CODE_STATE",
    "torch._inductor.codecache": "_HEADER_DIR _precompile_header",
    "torch.amp.grad_scaler": "_enabled _step_supports_amp_scaling",
    "torch.autograd": "_make_grads _profiler_enabled",
    "torch.autograd.graph": "_register_hook_dict",
    "torch.autograd.profiler": "_prepare_trace _start_trace",
    "torch.cuda": "_lazy_seed_tracker _queued_calls _raw_device_uuid_nvml",
    "torch.jit._recursive": "_get_method _method_names _type",
    "torch.nn.modules.module": "_parameters",
    "torch.nn.parallel.distributed": "_set_comm_hook_name",
    "torch.ops.c10d": "_allgather_base_ _reduce_scatter_base_",
    "torch.optim.lr_scheduler": (
        "_get_lr_called_within_step _is_initial _last_lr _opt_called _scale_fn_custom _schedulers _step_count"
    ),
    "torch.optim.optimizer": (
        "_global_optimizer_pre_hooks _warned_capturable_if_run_uncaptured _zero_grad_profile_name"
    ),
    "torch.profiler.profiler": "" if BEFORE_2_13 else "_prev_schedule_action",
    "torch.utils.weak": "_dirty_len _iterating _pending_removals _remove",
    f"{_DIST}._composable.replicate": "_no_sync",
    f"{_DIST}.algorithms._checkpoint.checkpoint_wrapper": "_checkpoint_wrapped_module",
    f"{_DIST}.checkpoint._async_process_executor": "_executor",
    f"{_DIST}.checkpoint.default_planner": "_enable_plan_caching",
    f"{_DIST}.checkpoint.filesystem": "_StorageInfo",
    f"{_DIST}.checkpoint.state_dict": "_init_optim_state",
    f"{_DIST}.distributed_c10d": "_set_pg_timeout",
    f"{_DIST}.fsdp._common_utils": "_fsdp_flattened _fsdp_wrapped_module _handle",
    f"{_DIST}.fsdp._flat_param": (
        "_contiguities _get_flat_param_offsets _is_padding_mask _local_shard _param_infos _params _shapes "
        "_shared_param_infos"
    ),
    f"{_DIST}.fsdp._init_utils": "_inter_node_pg",
    f"{_DIST}.optim.apply_optimizer_in_backward": "_in_backward_optimizers",
    f"{_DIST}.pipelining.schedules": "_internal_losses _stage _stages",
    f"{_DIST}.tensor.parallel.ddp": "_st_info",
    f"{_DIST}.utils": "_sync_params_and_buffers",
    f"{_FSDP}._fsdp_param": "_sharded_post_forward_param",
    f"{_FSDP}._fsdp_state": "_state_ctx _fsdp_param_group" + ("" if BEFORE_2_13 else " _fsdp_param_groups"),
    f"{_LOADER}.dataloader": (
        "_dataset _dataset_kind _in_order _num_yielded _persistent_workers _pin_memory_thread "
        "_pin_memory_thread_done_event _sampler_iter"
    ),
    f"{_LOADER}.sampler": "_num_samples",
}


@dataclass(frozen=True, slots=True)
class Missing:
    """An internal that is missing or does not behave as expected."""

    name: str
    purpose: str
    detail: str


def missing() -> list[Missing]:
    """Return the listed internals that are missing or have a different signature. Takes well under 10 ms."""
    found = [
        Missing(name, purpose, why) for name, purpose in INTERNALS.items() if (why := _why_lookup_fails(name))
    ]
    named = {piece.name for piece in found}
    for name, wanted in (
        (f"{_DIST}.Backend.register_backend", ("extended_api", "devices")),
        (f"{_DIST}.tensor._utils._compute_local_shape_and_global_offset", ("skip_offset",)),
    ):
        if name not in named:
            known = inspect.signature(_resolve(name)).parameters
            absent = [parameter for parameter in wanted if parameter not in known]
            if absent:
                found.append(Missing(name, INTERNALS[name], f"takes no {', '.join(absent)}"))
    return found


def missing_required(*, also: str | None = None) -> list[Missing]:
    """Return the missing internals without which no job can be protected, and those of the optional feature `also`."""
    return [piece for piece in missing() if piece.purpose not in OPTIONAL_FEATURES or piece.purpose == also]


def why_unavailable(feature: str) -> str | None:
    """Return why one of OPTIONAL_FEATURES is disabled, or None if it works."""
    pieces = [piece for piece in missing() if piece.purpose == feature]
    return f"{OPTIONAL_FEATURES[feature]}: {explain(pieces)}" if pieces else None


def supports_hot_spares() -> bool:
    """Return whether a spare can change its rank. Print a notice if it cannot."""
    if reason := why_unavailable(RERANK):
        print_own(f"keepstep: {reason}")
    return reason is None


def explain(pieces: list[Missing]) -> str:
    """Return one line that names the missing internal, its purpose and the PyTorch version to install."""
    first = pieces[0]
    more = f", and {len(pieces) - 1} more" if len(pieces) > 1 else ""
    fix = (
        f"this version of Keepstep is tested with PyTorch {SUPPORTED_RELEASES[0]} to {SUPPORTED_RELEASES[-1]}"
    )
    if first.purpose == RERANK and RELEASE < (2, 11):
        fix = "that needs PyTorch 2.11 or later"
    elif is_tested():
        fix = f"this PyTorch installation appears to be modified: reinstall torch=={release()}.*"
    return (
        f"PyTorch {torch.__version__}: {first.name} {first.detail} (needed for {first.purpose}){more}; {fix}"
    )


def _resolve(name: str) -> Any:
    """Resolve a dotted name. Raises AttributeError or ImportError."""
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


def _why_lookup_fails(name: str) -> str | None:
    try:
        _resolve(name)
    except (AttributeError, ImportError):
        return "is missing"
    return None
