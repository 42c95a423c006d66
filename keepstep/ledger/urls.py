"""Recognize a URL that was given in place of a path, and say what to use instead."""

from __future__ import annotations

import os
import re
import shlex
from pathlib import Path

from keepstep.core.text import counted
from keepstep.errors import UsageError

# A launcher that passes `s3://bucket` through `Path` leaves one slash. fsspec chains schemes with `::`.
_URL = re.compile(r"\s*(?:\w+::)*(?P<scheme>[A-Za-z][A-Za-z0-9+._-]+):/")
_MAX_NAMED = 3


def why_not_a_path(text: str) -> str | None:
    """Return the error for a URL, to follow the name of its option, or None. `./s3:/x` is a path."""
    if (url := _URL.match(text)) is None:
        return None
    scheme = url["scheme"]  # the rest may hold a password
    if scheme.lower() == "file":
        advice = "leave out file://"
    else:
        advice = "use a mounted file system, such as NFS or Lustre, and copy to or from a bucket yourself"
    return f"must be a path, not a URL ({scheme}://...): {advice}{_local_files_advice(Path(text))}"


def require_path(text: str, source: str) -> str:
    """Return `text`. Raises UsageError, which names the option or variable `source`, if it is a URL."""
    if reason := why_not_a_path(text):
        raise UsageError(f"{source} {reason}")
    return text


def without_url_form(path: Path) -> Path:
    """Return a path that can be passed on as text. `Path` drops the start of `./s3:/x`, which leaves a URL."""
    return path.absolute() if _URL.match(str(path)) else path


def _local_files_advice(local: Path) -> str:
    """Describe what a release up to 0.5.0 has written, which took the URL for the relative path `local`."""
    from keepstep.ledger.checkpoints import list_checkpoints  # too slow to import for --help

    if not os.path.exists(local):
        return ""
    path = shlex.quote(str(local.absolute()))
    try:
        names = [checkpoint.name for checkpoint in list_checkpoints(local)]
    except OSError:
        names = []
    if not names:
        return f". To use the local files of that name, pass {path}"
    listed = ", ".join(names[:_MAX_NAMED]) + (", ..." if len(names) > _MAX_NAMED else "")
    return (
        f". An earlier release saved {counted(len(names), 'checkpoint')} in a local directory of that name, and "
        f"nothing at the URL: {listed}. To resume, pass {path}, or move that directory and pass its new path"
    )
