"""Check that an agent's workers can use the node's RDMA devices. NCCL otherwise fails, or quietly uses TCP."""

from __future__ import annotations

import contextlib
import ctypes
import os
import re
import resource
from collections.abc import Callable
from pathlib import Path

from keepstep.inputs.limits import format_bytes

VERBS_LIBRARY = "libibverbs.so.1"
MIN_LOCKED_BYTES = 1 << 30
_CAP_IPC_LOCK = 14


def prepare_rdma(warn: Callable[[str], None], root: Path = Path("/")) -> None:
    """On a node with RDMA devices, raise the soft limit on locked memory, and warn of what is still missing."""
    if os.environ.get("NCCL_IB_DISABLE") == "1" or not any(root.glob("dev/infiniband/uverbs*")):
        return
    try:
        ctypes.CDLL(VERBS_LIBRARY)
    except OSError:
        warn(
            f"warning: this node has RDMA devices but no {VERBS_LIBRARY}, so NCCL will use TCP: install "
            "libibverbs1 and ibverbs-providers, or rdma-core, in the image"
        )
    limit_bytes = resource.getrlimit(resource.RLIMIT_MEMLOCK)[1]
    with contextlib.suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_MEMLOCK, (limit_bytes, limit_bytes))
    if 0 <= limit_bytes < MIN_LOCKED_BYTES and not _is_exempt(root):
        warn(
            f"warning: locked memory is limited to {format_bytes(limit_bytes)}, which may be too little for RDMA: "
            "set LimitMEMLOCK=infinity for containerd or slurmd, or run as root with the IPC_LOCK capability"
        )


def _is_exempt(root: Path) -> bool:
    found = re.search(rb"^CapEff:\s*(\w+)", (root / "proc/self/status").read_bytes(), re.MULTILINE)
    return bool(found and int(found[1], 16) >> _CAP_IPC_LOCK & 1)
