"""Marks the files that a setup reads like configuration files, and that the job itself writes. Must not import torch.

A timestamp cannot tell the job's `state.json` from a file that the user has edited while the job ran. Any rank may
write it, also after the last save, so the mark is an empty file beside the checkpoints.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from keepstep.transparent.sandbox.history import path_key
from keepstep.transparent.sandbox.originals import posix
from keepstep.worker.process.inputs.setup_inputs import SetupInputs


def mark_of(checkpoints: Path, name: str) -> Path:
    """Return the mark of a file, given its name in `SetupInputs`."""
    return checkpoints / f".written-{path_key(name):08x}"


class WrittenInputs:
    """Watches the files in the encoded `inputs` of a job that has started in `directory`."""

    def __init__(self, inputs: bytes, directory: str, checkpoints: Path) -> None:
        names = SetupInputs.decode(inputs).files if inputs else {}
        self._unmarked = {
            os.path.realpath(os.path.join(directory, name)): mark_of(checkpoints, name) for name in names
        }

    def note_write(self, path: str) -> None:
        """Call with the canonical path of each file that the script writes or replaces."""
        if (mark := self._unmarked.get(path)) is not None:
            with contextlib.suppress(OSError):  # the saves report a directory that cannot be written
                os.close(posix.open(mark, os.O_WRONLY | os.O_CREAT, 0o666))
                self._unmarked.pop(path, None)
