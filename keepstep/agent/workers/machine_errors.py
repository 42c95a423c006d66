"""Find an error of a disk or a GPU in the output of a worker that has exited before it could report one."""

from __future__ import annotations

import errno
import os
import re
from pathlib import Path

from keepstep.agent.workers.log_files import tail

TAIL_BYTES = 8192
DISK_ERRNO = (
    *(errno.EIO, errno.EREMOTEIO, errno.ENXIO, errno.ESTALE, errno.ENOTCONN),
    *(errno.ENOSPC, errno.EDQUOT, errno.EROFS),
)
_MACHINE_ERROR = re.compile(
    "|".join(
        [
            *(re.escape(os.strerror(number)) for number in DISK_ERRNO),
            r"No such device\b",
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
