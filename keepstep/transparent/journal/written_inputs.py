"""Marks the files that a setup reads, and that the job itself writes. Must not import torch.

A timestamp cannot tell the job's `state.json` from a file that the user has edited while the job ran. Any rank may
write it, also after the last save, so the mark is an empty file beside the checkpoints.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path, PurePath

from keepstep.transparent.sandbox.history import path_key
from keepstep.transparent.sandbox.originals import posix
from keepstep.worker.process.inputs.setup_inputs import SetupInputs


def mark_of(checkpoints: Path, name: str) -> Path:
    """Return the mark of a file, given its name in `SetupInputs` or in an `InputRecord`."""
    return checkpoints / f".written-{path_key(name):08x}"


class WrittenInputs:
    """Watches the files in the encoded `inputs` of a job that has started in `directory`, and its `data_files`."""

    def __init__(self, inputs: bytes, data_files: Iterable[str], directory: str, checkpoints: Path) -> None:
        self._checkpoints = checkpoints
        # By their last part, the paths that lead to the files. A save may also replace a directory or a link.
        self._unresolved: dict[str, dict[PurePath, set[str]]] = {}
        self._unmarked: dict[str, set[str]] = {}  # by canonical path
        for name in SetupInputs.decode(inputs).files if inputs else ():
            path = os.path.join(directory, name)
            self._watch(name, path)
            self._watch(name, os.path.realpath(path))
        for name in data_files:  # there may be thousands on shared storage, so none is looked up yet
            self._watch(name, os.path.join(directory, name))

    def _watch(self, name: str, path: str) -> None:
        for part in (PurePath(path), *PurePath(path).parents):
            self._unresolved.setdefault(part.name, {}).setdefault(part, set()).add(name)

    def note_write(self, path: str) -> None:
        """Call with the canonical path of each file that the script writes or replaces."""
        for part, names in self._unresolved.pop(os.path.basename(path), {}).items():
            canonical = os.path.join(os.path.realpath(part.parent), part.name)
            self._unmarked.setdefault(canonical, set()).update(names)
        if path in self._unmarked:
            with contextlib.suppress(OSError):  # the saves report a directory that cannot be written
                for name in list(self._unmarked.get(path, ())):
                    os.close(posix.open(mark_of(self._checkpoints, name), os.O_WRONLY | os.O_CREAT, 0o600))
                self._unmarked.pop(path, None)
