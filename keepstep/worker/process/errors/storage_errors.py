"""Recognize the exceptions of a storage outage. Must not import torch.

Loader workers and native libraries keep only an error's text, so that is matched as well as its number. Some writers
keep neither, such as that of `torch.save`. For them, the error of a test write in the same directory counts.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from types import SimpleNamespace

from keepstep.errors import KeepstepError
from keepstep.inputs.storage_errnos import DEVICE_ERRNOS, outage_pattern
from keepstep.patching.builtin_functions import unredirected
from keepstep.worker.process.errors.error_classifier import chain_of, unintended_cause
from keepstep.worker.process.errors.write_probes import errors_of_write_probes

MAX_SUMMARY_CHARS = 500
_FAILED_TEXT = outage_pattern()
_MISSING_TEXT = re.compile(r"No such file or directory|FileNotFoundError")
_QUOTED_PATH = re.compile(r"""['"<]([^'"<>\0]+)['">]""")
# The sandbox patches these functions.
_unpatched = SimpleNamespace(access=unredirected(os.access), scandir=unredirected(os.scandir))

#: Returns a directory that the rank has read data from, and that is now missing or empty. Transparent mode sets it.
find_lost_directory: Callable[[], str | None] = lambda: None  # noqa: E731


def storage_error(error: BaseException | None, *, in_step: bool = False) -> str | None:
    """Return a line that describes the failure of storage behind `error`, or None if there is none.

    Args:
        in_step: Whether the code may never have succeeded, unlike that of a warm-up. A missing file is then more
            likely the script's mistake.
    """
    raised = None if error is None else unintended_cause(error)
    if error is None or raised is None:
        return None
    try:
        summary = next(filter(None, (_describe(cause, in_step=in_step) for cause in chain_of(error))), None)
        if in_step and not summary:  # a warm-up writes to its sandbox
            probed = (_describe(failure, in_step=True) for failure in errors_of_write_probes(error))
            summary = next(filter(None, probed), None)
        # A script that lists an empty mount point fails in its own words.
        if not (summary or in_step or isinstance(raised, KeepstepError)) and (lost := find_lost_directory()):
            summary = f"{lost} is missing or empty, and the script raised {type(raised).__name__}"
    except Exception:  # in the script's own `__str__`, for example; its error must still be reported
        return None
    return summary and summary.encode(errors="backslashreplace").decode()[:MAX_SUMMARY_CHARS]


def _describe(error: BaseException, *, in_step: bool) -> str | None:
    lines = f"{type(error).__name__}: {error}".strip().splitlines()
    if isinstance(error, OSError) and error.errno in DEVICE_ERRNOS:
        return lines[0]
    # A loader worker's traceback ends with its error, and may quote any source line before that.
    is_from_loader = any("Traceback" in line for line in lines)
    for line in lines[-1:] if is_from_loader else lines:
        if _FAILED_TEXT.search(line):
            return line
        if not _MISSING_TEXT.search(line):
            continue
        quoted = _QUOTED_PATH.search(line)
        if not in_step:
            # The sandbox hides some files that exist, and would do so in every attempt.
            is_lost = quoted is None or not _unpatched.access(quoted[1], os.F_OK)
        elif quoted is None:
            is_lost = bool(find_lost_directory())
        else:
            # The files that loader workers read are in no record of inputs.
            is_lost = lacks_directory(quoted[1]) and (is_from_loader or bool(find_lost_directory()))
        if is_lost:
            return line
    return None


def lacks_directory(path: str) -> bool:
    """Return whether the directory of a file is missing or empty, as on a file system that is not mounted."""
    try:
        with _unpatched.scandir(os.path.dirname(path) or ".") as entries:
            return next(entries, None) is None
    except OSError:
        return True
