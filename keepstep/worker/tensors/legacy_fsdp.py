"""Discard an interrupted FSDP2 iteration before PyTorch 2.13, which added `FSDPModule.reset_iter_state`."""

from __future__ import annotations

from typing import Any


def parameter_groups(state: Any) -> list[Any]:
    """Return the parameter groups of an FSDP state on any PyTorch version. Up to 2.11 there is at most one."""
    if hasattr(state, "_fsdp_param_groups"):
        return state._fsdp_param_groups
    return [] if state._fsdp_param_group is None else [state._fsdp_param_group]


def reset_iteration(root: Any) -> None:
    """Make the root state and all states below it idle and sharded, without communicating."""
    idle = type(root._training_state).IDLE
    # Buffers that are dropped below may still be in use on FSDP's side streams.
    root._device_handle.synchronize(root._device)
    iteration, communication = root._state_ctx, root._comm_ctx
    iteration.iter_forward_root, iteration.post_backward_final_callback_queued = None, False
    communication.all_gather_state, communication.post_forward_order = None, []
    if hasattr(communication, "reduce_scatter_states"):
        communication.reduce_scatter_states = []
    else:
        communication.reduce_scatter_state = None
    for state in iteration.all_states:
        groups = parameter_groups(state)
        for owner in (state, *groups):
            owner._training_state = idle
        state._modules_to_run_forward.clear()
        for group in groups:
            group._all_gather_result = group._partial_reduce_output = None
            group.finalize_backward()
            group.reshard()
