"""What a script changes in PyTorch's process-local objects, and what then decides which of its code or collectives run.

Released checkpoints lack a field that is added here, so it also needs a new version in `images/image.py`.
"""

from __future__ import annotations

import sys
from typing import Any

from keepstep.transparent.problems import RestoreError
from keepstep.transparent.process.cpython import EMPTY
from keepstep.transparent.snapshot.images.nodes import HeapNode
from keepstep.transparent.snapshot.kinds.base import HeldField
from keepstep.transparent.snapshot.modules import namespace_of, type_name

# These decide which gradients FSDP reduces, and how it scales them.
_FSDP_SETTINGS = (
    "reduce_grads",
    "all_reduce_grads",
    "gradient_divide_factor",
    "force_sum_reduction_for_comms",
)
# These decide which collectives it runs. A version of PyTorch may lack some.
_FSDP_COLLECTIVES = ("reshard_after_backward", "unshard_in_backward", "reduce_scatter_unused_params")
_PROFILER_ACTIONS = ("current_action", "_prev_schedule_action")
# The stages of a trace, as snapshots store them.
_UNUSED, _PREPARED, _RECORDING, _FINISHED = "unused", "prepared", "recording", "finished"


def torch_fields(base: type) -> dict[str, HeldField]:
    """Return the fields that the class `base` gives its instances."""
    name = type_name(base)
    if name.startswith("torch.distributed.fsdp.") and base.__name__ == "FSDPState":
        settings = {setting: _fsdp_setting(setting) for setting in _FSDP_SETTINGS}
        return settings | {"<collectives>": HeldField(_read_fsdp_collectives, _write_fsdp_collectives)}
    if name == "torch.distributed._composable.replicate._ReplicateState":
        return {"<collectives>": _attribute("_no_sync")}
    if name == "torch.profiler.profiler.profile":
        return {
            "<schedule>": _attribute("schedule"),
            "<trace handler>": _attribute("on_trace_ready"),
            "<position>": HeldField(_read_profiler, _write_profiler),
        }
    if name == "torch.autograd.profiler.profile":
        return {"<position>": HeldField(_trace_stage, _write_autograd_profiler)}
    return {}


def _attribute(name: str) -> HeldField:
    return HeldField(lambda obj: namespace_of(obj).get(name), lambda obj, value: setattr(obj, name, value))


# ---- FSDP ---------------------------------------------------------------------------------------


def _fsdp_groups(state: Any) -> list[Any]:
    attributes = namespace_of(state)
    return attributes.get("_fsdp_param_groups") or list(filter(None, [attributes.get("_fsdp_param_group")]))


def _fsdp_setting(name: str) -> HeldField:
    """Return a field of FSDP's state that `FSDPModule` has a setter for. The groups of one state share the value."""

    def read(state: Any) -> Any:
        return next((getattr(group, name, EMPTY) for group in _fsdp_groups(state)), EMPTY)

    def write(state: Any, value: Any) -> None:
        for group in _fsdp_groups(state) if value is not EMPTY else ():
            setattr(group, name, value)

    return HeldField(read, write)


def _read_fsdp_collectives(state: Any) -> tuple[Any, ...]:
    group = next(iter(_fsdp_groups(state)), None)
    is_last_backward = getattr(namespace_of(state).get("_state_ctx"), "is_last_backward", None)
    reshards_after_forward = getattr(group, "post_forward_mesh_info", None) is not None
    return (
        is_last_backward,
        reshards_after_forward,
        *[getattr(group, name, None) for name in _FSDP_COLLECTIVES],
    )


def _write_fsdp_collectives(state: Any, value: tuple[Any, ...]) -> None:
    if value == _read_fsdp_collectives(state):
        return
    is_last_backward, reshards_after_forward, *settings = value
    state._state_ctx.is_last_backward = is_last_backward
    for group in _fsdp_groups(state):
        if reshards_after_forward != (group.post_forward_mesh_info is not None):
            group.post_forward_mesh_info = group.mesh_info if reshards_after_forward else None
        for name, setting in zip(_FSDP_COLLECTIVES, settings, strict=True):
            if setting is not None:
                setattr(group, name, setting)


# ---- profilers ----------------------------------------------------------------------------------


def _trace_stage(trace: Any) -> str:
    """Return the stage of a `torch.autograd.profiler.profile`, which may be None."""
    attributes = namespace_of(trace)
    if not attributes.get("entered"):
        return _UNUSED
    if not (started_ns := attributes.get("profiling_start_time_ns")):
        return _PREPARED
    return _RECORDING if started_ns > attributes.get("profiling_end_time_ns", 0) else _FINISHED


def _transitions(stage: str, wanted: str) -> list[str]:
    """Return the stages through which a trace gets from `stage` to `wanted`. Its events so far are lost."""
    if wanted == _UNUSED:
        return [] if stage == _UNUSED else _transitions(stage, _FINISHED)
    # A finished trace must exist, because the script may print it. But only one profiler can run at a time.
    if (stage, wanted) == (_UNUSED, _FINISHED) and sys.modules["torch"].autograd._profiler_enabled():
        return []
    following = {_UNUSED: _PREPARED, _PREPARED: _RECORDING, _RECORDING: _FINISHED, _FINISHED: _PREPARED}
    stages = []
    while stage != wanted:
        stage = following[stage]
        stages.append(stage)
    return stages


def _write_autograd_profiler(trace: Any, wanted: str) -> None:
    enter = {
        _PREPARED: trace._prepare_trace,
        _RECORDING: trace._start_trace,
        _FINISHED: lambda: trace.__exit__(None, None, None),
    }
    for stage in _transitions(_trace_stage(trace), wanted):
        enter[stage]()
    trace.entered = wanted != _UNUSED


def _profiler_stage(profiler: Any) -> str:
    stage = _trace_stage(profiler.profiler)
    # With `acc_events`, each cycle prepares the finished trace of the last one again.
    is_warming_up = profiler.current_action.name == "WARMUP" and profiler.step_rec_fn is not None
    return _PREPARED if stage == _FINISHED and profiler.acc_events and is_warming_up else stage


def _read_profiler(profiler: Any) -> tuple[Any, ...]:
    actions = tuple(getattr(profiler, name, profiler.current_action).name for name in _PROFILER_ACTIONS)
    return profiler.step_num, actions, _profiler_stage(profiler), profiler.step_rec_fn is not None


def _write_profiler(profiler: Any, position: tuple[Any, ...]) -> None:
    """Move a profiler within its schedule. The lost rank has already called the handler for the traces on the way."""
    step, actions, wanted, marks_step = position
    stages = _transitions(_profiler_stage(profiler), wanted)
    if profiler.step_rec_fn is not None:
        profiler.step_rec_fn.__exit__(None, None, None)
        profiler.step_rec_fn = None
    enter = {
        _PREPARED: profiler.prepare_trace,
        _RECORDING: profiler.start_trace,
        _FINISHED: profiler.stop_trace,
    }
    for stage in stages:
        enter[stage]()
    if wanted == _UNUSED:
        profiler.profiler = None
    profiler.step_num = step
    for name, action in zip(_PROFILER_ACTIONS, actions, strict=True):
        if hasattr(profiler, name):
            setattr(profiler, name, type(profiler.current_action)[action])
    if marks_step:
        profiler.step_rec_fn = sys.modules["torch"].profiler.record_function(f"ProfilerStep#{step}")
        profiler.step_rec_fn.__enter__()


def in_restore_order(objects: list[tuple[Any, HeapNode]]) -> list[tuple[Any, HeapNode]]:
    """Sort objects with their nodes so that one profiler stops before another starts.

    Raises:
        RestoreError: If the recording would pass from one profiler to another. The scopes that are open around
            `optimizer.step()` would then write into the freed memory of the first.
    """
    stages = {
        id(obj): (_trace_stage(obj), position)
        if type(position) is str
        else (_profiler_stage(obj), position[2])
        for obj, node in objects
        if (position := (node.held or {}).get("<position>")) is not None
    }
    recording = {(stage == _RECORDING, wanted == _RECORDING) for stage, wanted in stages.values()}
    if recording >= {(True, False), (False, True)}:
        raise RestoreError(
            "the rank was recording with another profiler than the one that records its first step"
        )

    def order(item: tuple[Any, HeapNode]) -> tuple[bool, bool]:
        stage, wanted = stages.get(id(item[0]), (_UNUSED, _UNUSED))
        return stage not in (_PREPARED, _RECORDING), wanted in (_PREPARED, _RECORDING)

    return sorted(objects, key=order)
