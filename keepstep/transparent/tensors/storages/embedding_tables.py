"""The storages of embedding tables that a library's kernels update during backward.

A commit point follows that update, so a snapshot treats them like other tensors outside the optimizers. But the kernels
may move no version counter, and a sample would miss the few rows that they write. So each capture reads them in full.
"""

from __future__ import annotations

import weakref

from torch import UntypedStorage

from keepstep.core.text import size

# As much as a snapshot holds. Larger tables would be sent to a mirror at every step, which takes longer than most steps.
MAX_DEFAULT_BYTES = 64 << 20

#: Integrations add to this before the backward pass.
table_storages: weakref.WeakSet[UntypedStorage] = weakref.WeakSet()


def why_too_large(redundancy: str) -> str | None:
    """Return why the tables cost too much to protect, unless the job has asked for mirrors."""
    if not table_storages or redundancy in ("local", "mirror"):
        return None
    size_bytes = sum(storage.nbytes() for storage in table_storages)
    if size_bytes <= MAX_DEFAULT_BYTES:
        return None
    return (
        f"FBGEMM, which TorchRec uses, updates {size(size_bytes)} of embedding tables and their optimizer state during "
        f"backward. They would be copied in full at every step, which by default is limited to {MAX_DEFAULT_BYTES >> 20} "
        "MiB per rank. Accept that cost with --redundancy mirror, or rely on the script's own checkpoints."
    )
