"""Find an error of a disk or a GPU in the output of a worker that has exited before it could report one."""

from __future__ import annotations

import errno
import re
from pathlib import Path

from keepstep.agent.workers.log_files import tail
from keepstep.inputs.storage_errnos import FULL_ERRNOS, outage_pattern

TAIL_BYTES = 8192
_MACHINE_ERROR = re.compile(
    "|".join(
        [
            outage_pattern(*FULL_ERRNOS, errno.EROFS, errno.ENOTCONN).pattern,
            r"file write failed",  # torch.save hides the error's number
            # These three are mistakes of the script.
            r"(CUDA|HIP) error(?!: (out of memory|device-side assert|invalid device ordinal))",
        ]
    )
)


def machine_error_in(stderr: Path) -> str:
    """Return the words that name such an error near the log's end, or "". The rest of the line may hold secrets."""
    found = _MACHINE_ERROR.search(tail(stderr, TAIL_BYTES).decode(errors="replace"))
    return "" if found is None else found[0]
