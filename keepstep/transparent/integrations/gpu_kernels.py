"""Notices kernels that were chosen by timing. A replacement may choose others, which round differently."""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from keepstep.patching.declarations import Adapter, Integration, locate
from keepstep.patching.patches import Patches
from keepstep.transparent.census.exemptions import exempt
from keepstep.transparent.snapshot.declared_types import Treatment, declare_types

_REASON = "{who} chooses kernels by timing, so those of a replacement may round differently. {fix}"

_found: set[str] = set()


def why_kernels_may_differ() -> str | None:
    """Return why this process's kernels may differ from those of its replacement."""
    torch = sys.modules["torch"]
    if not torch.cuda.is_initialized():
        return None
    if torch.backends.cudnn.benchmark and torch.backends.cudnn.enabled:
        return _REASON.format(who="cuDNN", fix="Set torch.backends.cudnn.benchmark = False")
    return min(_found, default=None)


def autotuner_watch(
    module: str, method: str, *, who: str, fix: str, matters: Callable[[Any], bool] = lambda tuner: True
) -> Adapter:
    """Return an adapter that notes the calls of an autotuner's `method`, given as `Class.name`."""

    def noted(original: Callable[..., Any], tuner: Any, /, *args: Any, **kwargs: Any) -> Any:
        if matters(tuner):
            _found.add(_REASON.format(who=who, fix=fix))
        return original(tuner, *args, **kwargs)

    def install(imported: ModuleType, patches: Patches) -> None:
        patches.method(*locate(f"{module}:{method}"), noted)

    return Adapter(
        module=module,
        targets=(method,),
        install=install,
        consequence=f"only a drill can notice that {who} gives a replacement other kernels",
    )


def _declare_triton() -> None:
    exempt("triton", "compiler state and caches: a replacement compiles again")
    declare_types(Treatment.PROCESS_LOCAL, "triton")


INTEGRATIONS = (
    Integration(
        name="Triton",
        distributions=("triton", "pytorch-triton"),
        tested=("3.9",),
        purpose="Labels recoveries as unverified once a kernel was chosen by timing.",
        declare=_declare_triton,
        adapters=(
            autotuner_watch(
                "triton.runtime.autotuner",
                "Autotuner._bench",
                who="triton.autotune",
                fix="Give each kernel a single configuration",
            ),
        ),
    ),
)
