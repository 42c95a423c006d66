"""Tell a call that a backend has rejected from a failure of its connections.

Both raise RuntimeError, and each backend has its own words for invalid arguments. So an error goes to the script, as
under torchrun, unless there is evidence of a failure.
"""

from __future__ import annotations

from typing import Any

from keepstep.worker.groups.cuda_group import NcclGroup
from keepstep.worker.groups.gloo import are_connected
from keepstep.worker.groups.late_gloo import LateGlooGroup


def is_rejection(error: Exception, inner: Any, *, on_gpu: bool) -> bool:
    """Return whether the script's arguments have caused the error of an operation. Any thread may call this.

    Args:
        inner: The operation's inner group.
        on_gpu: The operation has CUDA tensors.
    """
    if isinstance(inner, NcclGroup):
        if on_gpu:
            return inner.has_rejected(error)
        inner = inner.gloo
    if isinstance(inner, LateGlooGroup):
        return inner.is_connected()
    return inner is not None and are_connected(inner, range(inner.size()))
