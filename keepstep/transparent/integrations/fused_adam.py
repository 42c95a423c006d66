"""Lets mirrors replay the `FusedAdam` of Apex, and those that DeepSpeed and Transformer Engine derived from it.

A rebuild replays any subset of the parameters, and trials check only a few subsets. So the rules exclude each
set-up in which a parameter's update depends on the others, or on state outside of `state` and the groups.
"""

from __future__ import annotations

import inspect
from collections import defaultdict
from collections.abc import Callable
from types import ModuleType
from typing import Any

from keepstep.patching.declarations import Adapter, Integration
from keepstep.patching.patches import Patches
from keepstep.worker.mirror.replay_rules import RULES, ReplayRule

_KERNEL_PREFIX = "multi_tensor_adam"
# With the options that the rules allow, no update writes these attributes.
_CONSTANTS = frozenset(
    {"_dummy_overflow_buf", "param_groups_master", "name_to_dtype_map", "dtype_to_range_map"}
    | {"master_weight_dtype", "exp_avg_dtype", "exp_avg_sq_dtype"}
)
_UNSCALED_DTYPES = ("torch.float32", "torch.bfloat16")
_CAPTURABLE = "is capturable, and so keeps state in its attributes"


def _stand_in_attributes(optimizer: Any) -> dict[str, Any]:
    attributes = {
        name: value
        for name, value in vars(optimizer).items()
        if name in _CONSTANTS or name.startswith(_KERNEL_PREFIX)
    }
    if hasattr(optimizer, "_scales"):
        # Transformer Engine looks up a scale for bfloat16 state, by parameter and key, but does not use it.
        attributes["_scales"] = defaultdict(lambda: defaultdict(lambda: None))
    return attributes


def _why_deepspeed_unreplayable(optimizer: Any) -> str | None:
    is_native = inspect.isbuiltin(getattr(optimizer, _KERNEL_PREFIX, None))
    for group in optimizer.param_groups:
        # ZeRO and the 16-bit modes flatten each group into one tensor.
        if len(group["params"]) > 1:
            return "counts the steps of a whole group in its last parameter"
        if is_native and any(parameter.is_cpu for parameter in group["params"]):
            return "has a CPU kernel with native state"
    return None


def _why_apex_unreplayable(optimizer: Any) -> str | None:
    if getattr(optimizer, "capturable", False):  # master weights require this option too
        return _CAPTURABLE
    master_groups = getattr(optimizer, "param_groups_master", ())
    for group, master_group in zip(optimizer.param_groups, master_groups, strict=False):
        if len(group["params"]) > len(master_group["params"]):
            return "skips the parameters that were appended to a group"
    return None


def _why_transformer_engine_unreplayable(optimizer: Any) -> str | None:
    if getattr(optimizer, "capturable", False):
        return _CAPTURABLE
    if getattr(optimizer, "use_decoupled_grad", False):
        return "reads its gradients from decoupled_grad"
    for key, dtype in getattr(optimizer, "name_to_dtype_map", {}).items():
        if str(dtype) not in _UNSCALED_DTYPES:
            return f"keeps the scales of {key} in its attributes"
    return None


def _adapter(module: str, why_unreplayable: Callable[[Any], str | None]) -> Adapter:
    def install(imported: ModuleType, patches: Patches) -> None:
        RULES[imported.FusedAdam] = ReplayRule(
            stand_in_attributes=_stand_in_attributes, why_unreplayable=why_unreplayable
        )

    return Adapter(
        module=module,
        targets=("FusedAdam",),
        install=install,
        consequence="mirrors copy all state of its FusedAdam at every step",
    )


DEEPSPEED_ADAPTER = _adapter("deepspeed.ops.adam.fused_adam", _why_deepspeed_unreplayable)
TRANSFORMER_ENGINE_ADAPTER = _adapter(
    "transformer_engine.pytorch.optimizers.fused_adam", _why_transformer_engine_unreplayable
)

INTEGRATIONS = (
    Integration(
        name="Apex",
        distributions=("apex",),
        tested=(),
        purpose="Mirrors its `FusedAdam` by gradients.",
        adapters=(_adapter("apex.optimizers.fused_adam", _why_apex_unreplayable),),
    ),
)
