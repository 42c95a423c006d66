"""Where integrations report that the script uses something which Keepstep cannot protect or verify.

Commit points and restores read the reasons. For any other limit, see `notices`. Must not import torch.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from typing import NamedTuple


class LibrarySwitches(NamedTuple):
    """How to turn off a feature that ends protection, by a module that shows the use of each library."""

    by_module: Mapping[str, str]

    def fix(self) -> str | None:
        """Return the advice for the libraries that the script has loaded, if there is any."""
        return " ".join(fix for module, fix in self.by_module.items() if module in sys.modules) or None


GRAPHS = LibrarySwitches(
    {
        "torchtitan": "In torchtitan, set training.disable_accelerator_graphs (disable_cuda_graphs before 0.5).",
        "megatron.core": "In Megatron, pass --cuda-graph-impl none.",
        "torch._inductor.cudagraph_trees": (
            'In torch.compile, replace mode="reduce-overhead" by "default", '
            'and "max-autotune" by "max-autotune-no-cudagraphs".'
        ),
    }
)
OPTIMIZER_GRAPHS = LibrarySwitches(
    {
        "torchtitan": "In torchtitan, turn off optim.enable_accelerator_graph (enable_cuda_graph before 0.5).",
        "megatron.core": "In Megatron, omit --optimizer-cuda-graph.",
    }
)
SYMMETRIC_MEMORY = LibrarySwitches(
    {
        "torchtitan": (
            "In torchtitan, unset parallelism.fsdp_symm_mem_scope, and omit AsyncTensorParallelTransform and "
            "DistMoeTransform."
        )
    }
)
DEEP_EP = LibrarySwitches(
    {
        "torchtitan": "In torchtitan, keep the default AllToAllTokenDispatcher.",
        "megatron.core": "In Megatron, pass --moe-token-dispatcher-type alltoall, without --moe-enable-deepep.",
    }
)
TENSOR_PARALLEL_OVERLAP = LibrarySwitches({"megatron.core": "In Megatron, omit --tp-comm-overlap."})
NO_SWITCHES = LibrarySwitches({})

_unprotected: list[str] = []
_verification_checks: list[Callable[[], str | None]] = []


def mark_unprotected(reason: str) -> None:
    """Turn protection off at the next `optimizer.step()`, for the rest of the job. The first reason is shown."""
    if not _unprotected:
        _unprotected.append(reason)


def why_unprotected() -> str | None:
    return next(iter(_unprotected), None)


def add_verification_check(check: Callable[[], str | None]) -> None:
    """Have each commit point call `check`, which returns why a recovery would not be known to be exact."""
    _verification_checks.append(check)


def why_unverified() -> str | None:
    return next(filter(None, (check() for check in _verification_checks)), None)
