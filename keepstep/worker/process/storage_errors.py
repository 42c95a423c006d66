"""Recognize the exceptions of a storage outage. Must not import torch.

Loader workers and native libraries keep only an error's text, so that is matched as well as its number.
"""

from __future__ import annotations

import errno
import os
import re
from types import SimpleNamespace

from keepstep.worker.process.error_classifier import HARDWARE_ERRNO, chain_of, unintended_cause

MAX_SUMMARY_CHARS = 500
# How FUSE, Lustre, SMB and NFS report a lost server. Sockets have these errors too, but name no file.
_SERVER_ERRNO = (errno.ENOTCONN, errno.ECONNABORTED, errno.ESHUTDOWN, errno.EHOSTDOWN, errno.ETIMEDOUT)
_FAILED_TEXT = re.compile(
    "|".join(
        [
            *(os.strerror(number) for number in (*HARDWARE_ERRNO, errno.ESHUTDOWN)),
            *(f"{os.strerror(number)}: '" for number in _SERVER_ERRNO),
        ]
    )
)
_MISSING_TEXT = re.compile(r"No such file or directory|FileNotFoundError")
_QUOTED_PATH = re.compile(r"""['"<]([^'"<>\0]+)['">]""")
# The sandbox replaces these functions in the globals of every module.
_unpatched = SimpleNamespace(access=os.access, scandir=os.scandir)


def storage_error(error: BaseException | None, *, in_step: bool = False) -> str | None:
    """Return a line that describes the failure of storage behind `error`, or None if there is none.

    Args:
        in_step: Whether the code may never have succeeded, unlike that of a warm-up. A missing file is then more
            likely the script's mistake.
    """
    if error is None or unintended_cause(error) is None:
        return None
    for cause in chain_of(error):
        lines = f"{type(cause).__name__}: {cause}".strip().splitlines()
        # A loader worker's traceback ends with its error, and may quote any source line before that.
        for line in lines[-1:] if any("Traceback" in line for line in lines) else lines:
            has_failed = isinstance(cause, OSError) and cause.errno in HARDWARE_ERRNO
            if has_failed or _FAILED_TEXT.search(line) or _is_lost_file(line, in_step=in_step):
                return line.encode(errors="backslashreplace").decode()[:MAX_SUMMARY_CHARS]
    return None


def _is_lost_file(line: str, *, in_step: bool) -> bool:
    if not _MISSING_TEXT.search(line):
        return False
    if (quoted := _QUOTED_PATH.search(line)) is None:
        return not in_step
    if in_step:
        return _is_unmounted(os.path.dirname(quoted[1]) or ".")
    # The sandbox hides some files that exist, and would do so in every attempt.
    return not _unpatched.access(quoted[1], os.F_OK)


def _is_unmounted(directory: str) -> bool:
    """Return whether a directory is missing or empty, like those of a file system that is not mounted."""
    try:
        with _unpatched.scandir(directory) as entries:
            return next(entries, None) is None
    except OSError:
        return True
