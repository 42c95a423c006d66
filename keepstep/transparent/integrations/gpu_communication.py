"""Notices communication that bypasses the process groups, which Keepstep can neither log nor reconnect."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable
from types import ModuleType
from typing import Any

from keepstep.patching.declarations import Adapter, Integration, locate
from keepstep.patching.patches import Patches
from keepstep.transparent import library_limits
from keepstep.transparent.integrations import fused_adam
from keepstep.transparent.library_limits import NO_SWITCHES, LibrarySwitches

_REASON = "the script communicates through {name}, which a recovery cannot reconnect."
_FIX = "Use NCCL's collectives instead."


def connection_watch(
    name: str, module: str, *entry_points: str, switches: LibrarySwitches = NO_SWITCHES
) -> Adapter:
    """Return an adapter that turns protection off once the script calls a function that sets up connections.

    Releases differ in which of the `entry_points` they have, and one is enough.
    """

    def install(imported: ModuleType, patches: Patches) -> None:
        found = []
        for entry_point in entry_points:
            with contextlib.suppress(LookupError):
                found.append(locate(f"{module}:{entry_point}"))
        if not found:
            raise LookupError(f"it has no {module}.{entry_points[0]}")
        for owner, attribute in found:
            patches.assign(
                owner, attribute, _noting(_REASON.format(name=name), switches, getattr(owner, attribute))
            )

    return Adapter(
        module=module,
        targets=(),
        install=install,
        consequence=f"a job that communicates through {name} is shown as protected, although it cannot recover",
    )


def _noting(reason: str, switches: LibrarySwitches, original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def noted(*args: Any, **kwargs: Any) -> Any:
        if library_limits.why_unprotected() is None:  # some entry points are called for each collective
            library_limits.mark_unprotected(f"{reason} {switches.fix() or _FIX}")
        return original(*args, **kwargs)

    return noted


INTEGRATIONS = (
    Integration(
        name="DeepEP",
        distributions=("deep_ep",),
        tested=(),
        purpose="Reports a job that creates its buffers as unprotected.",
        adapters=(
            connection_watch(
                "DeepEP",
                "deep_ep",
                "Buffer.__init__",
                "ElasticBuffer.__init__",
                "HybridEPBuffer.__init__",
                switches=library_limits.DEEP_EP,
            ),
        ),
    ),
    Integration(
        name="Dist-MoE",
        distributions=("dist_moe",),
        tested=(),
        purpose="Reports a torchtitan job that uses it as unprotected.",
        adapters=(
            connection_watch(
                "Dist-MoE",
                "torchtitan.models.common.dist_moe.runtime",
                "DistMoeRuntime.__init__",
                switches=LibrarySwitches({"torchtitan": "In torchtitan, omit DistMoeTransform."}),
            ),
        ),
    ),
    Integration(
        name="NVSHMEM",
        distributions=("nvshmem4py-cu13", "nvshmem4py-cu12"),
        tested=(),
        purpose="Reports a job that initializes it as unprotected.",
        adapters=(connection_watch("NVSHMEM", "nvshmem.core", "init"),),
    ),
    Integration(
        name="Transformer Engine",
        distributions=("transformer_engine",),
        tested=(),
        purpose="Mirrors its `FusedAdam` by gradients, and reports a job that uses its tensor-parallel overlap as unprotected.",
        adapters=(
            connection_watch(
                "Transformer Engine's tensor-parallel overlap",
                "transformer_engine.pytorch.module.base",
                "initialize_ub",
                switches=library_limits.TENSOR_PARALLEL_OVERLAP,
            ),
            fused_adam.TRANSFORMER_ENGINE_ADAPTER,
        ),
    ),
)
