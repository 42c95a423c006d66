"""Notices kernels that were chosen by timing. A replacement may choose others, which round differently."""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from keepstep.patching.patches import Patches

_REASON = "{who} chooses kernels by timing, so those of a replacement may round differently. {fix}"
_CUDNN = _REASON.format(who="cuDNN", fix="Set torch.backends.cudnn.benchmark = False")
_TRITON = _REASON.format(who="triton.autotune", fix="Give each kernel a single configuration")
_INDUCTOR = _REASON.format(who="torch.compile", fix="Set TORCHINDUCTOR_DETERMINISTIC=1, without max-autotune")

_found: set[str] = set()


def reason() -> str:
    """Return why this process's kernels may differ from those of its replacement, or ""."""
    torch = sys.modules["torch"]
    if not torch.cuda.is_initialized():
        return ""
    if torch.backends.cudnn.benchmark and torch.backends.cudnn.enabled:
        return _CUDNN
    return min(_found, default="")


def install() -> None:
    """Watch the autotuners, once the script imports them."""
    patches = Patches()

    def watch(class_name: str, method: str, why: str, matters: Callable[[Any], bool] = bool) -> Any:
        def noted(original: Callable[..., Any], tuner: Any, *args: Any, **kwargs: Any) -> Any:
            if matters(tuner):
                _found.add(why)
            return original(tuner, *args, **kwargs)

        def patch(module: ModuleType) -> None:
            if hasattr(cls := getattr(module, class_name, None), method):
                patches.method(cls, method, noted)  # type: ignore[arg-type]

        return patch

    patches.on_import(
        {
            "triton.runtime.autotuner": watch("Autotuner", "_bench", _TRITON),
            "torch._inductor.runtime.triton_heuristics": watch("CachingAutotuner", "bench", _INDUCTOR, _sums),
            "torch._inductor.select_algorithm": watch("AlgorithmSelectorCache", "lookup", _INDUCTOR),
        }
    )


def _sums(tuner: Any) -> bool:
    """Return whether a kernel's block sizes may change its results, unlike those of a pointwise one."""
    return getattr(getattr(tuner, "heuristic_type", None), "name", "") != "POINTWISE"
