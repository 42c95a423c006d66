"""The directory that holds the runs of `keepstep prove`."""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from keepstep.errors import UsageError
from keepstep.system.paths import exists
from keepstep.tools.prove.runs import RUNS


@dataclass(slots=True)
class Folder:
    """The parent of the run directories. It is removed at the end unless `keep` is set."""

    path: Path
    keep: bool = False


@contextlib.contextmanager
def open_folder(keep: Path | None) -> Iterator[Folder]:
    """Yield the --keep folder, or a temporary one that is removed unless its `keep` is set."""
    if keep is None:
        folder = Folder(Path(tempfile.mkdtemp(prefix="keepstep-prove-")))
        try:
            yield folder
        finally:
            if not folder.keep:
                shutil.rmtree(folder.path, ignore_errors=True)
        return
    if any(exists(keep / name) for name in RUNS):
        raise UsageError(f"{keep} already contains the runs of a proof: choose another --keep")
    try:
        keep.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UsageError(f"cannot write {keep} ({error.strerror}): choose another --keep") from None
    if not os.access(keep, os.W_OK | os.X_OK):
        raise UsageError(f"cannot write {keep} (permission denied): choose another --keep")
    yield Folder(keep.resolve(), keep=True)
