"""Recognizes the checkpoint that a script has started from, and finds a newer one once it is rotated away.

A warm-up only has to build the script's objects, so any checkpoint of the job will do. The restore overwrites what
was loaded, and compares the checksum of each tensor that it keeps.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Sequence
from typing import NamedTuple

from keepstep.transparent.sandbox import checkpoints, paths
from keepstep.transparent.sandbox.inputs.record import MAX_STORED_FILE_BYTES, stamp_of
from keepstep.transparent.sandbox.originals import files, posix
from keepstep.worker.process.inputs.setup_inputs import holds_settings

_CHECKPOINT_WORD = re.compile(
    r"ckpt|chkpt|checkpoint|snapshot|resume|save|step|epoch|iter|last|latest|best|model|weights|state|optim"
    r"|meta|progress|distcp",
    re.IGNORECASE,
)
_DATA_WORD = re.compile(r"data|shard|token|embed|feature|batch|corpus|sample|label|table", re.IGNORECASE)
_VOCABULARY = re.compile(r"token|vocab|merges|spiece|\.model$", re.IGNORECASE)
_TENSOR_SUFFIXES = (".pt", ".pth", ".ckpt", ".safetensors", ".distcp", ".metadata")
_ARCHIVE_SUFFIXES = (".pkl", ".pickle", ".npz")
# A step, a loss or a date. Lightning appends a version to a name that exists.
_NUMBER = re.compile(r"\d+(?:\.\d+)?")
_VERSION_SUFFIX = re.compile(r"-v\d+(?=\.ckpt$)")


def has_checkpoint_name(name: str) -> bool:
    """Return whether a file or its directory is named like a checkpoint."""
    return _CHECKPOINT_WORD.search("/".join(name.split("/")[-2:])) is not None


def holds_training_state(name: str, location: str, size_bytes: int) -> bool:
    """Guess whether a file holds saved training state, by its format and its name. Raises OSError."""
    if name.endswith(_ARCHIVE_SUFFIXES):
        return has_checkpoint_name(name) and not _VOCABULARY.search(os.path.basename(name))
    if not name.endswith(_TENSOR_SUFFIXES):
        with files.open(location, "rb") as file:
            start = file.read(512)
        if not (start.startswith(b"PK") and b"/data.pkl" in start):  # the first entry of `torch.save`
            return False
    if has_checkpoint_name(name):
        return True
    # A small file is stored, which suits both a checkpoint and data.
    return size_bytes > MAX_STORED_FILE_BYTES and not _DATA_WORD.search("/".join(name.split("/")[-2:]))


def describes_checkpoint(name: str) -> bool:
    """Return whether a file beside a checkpoint is probably saved with it, so that the two must match."""
    return has_checkpoint_name(name) and not (
        holds_settings(name) or name.endswith(".py") or _VOCABULARY.search(os.path.basename(name))
    )


def decides_position(name: str) -> bool:
    """Return whether a warm-up needs the rank's version of a file even beside newer weights.

    With a newer one, Trainer would skip all the batches up to that step, or have no step left.
    """
    return os.path.basename(name) == "trainer_state.json"


class Rotation(NamedTuple):
    """A checkpoint's file or directory that is gone, and the newer one that stands in for it."""

    old: str
    new: str

    def translate(self, path: str) -> str:
        """Return the counterpart of a path within `old`. Its own name may repeat the step."""
        rest = path.removeprefix(self.old)
        if paths.status(self.new + rest):
            return self.new + rest
        numbers = dict(zip(name_numbers(self.old), name_numbers(self.new), strict=True))
        return self.new + _NUMBER.sub(lambda match: numbers.get(match[0], match[0]), rest)


class Rotations:
    """Keeps to one successor for each checkpoint, because an index must match its shards.

    Attributes:
        read_files: The paths of the checkpoint files that the rank has read.
        since_ns: The job has saved its own checkpoints since then.
    """

    def __init__(self) -> None:
        self.read_files: list[str] = []
        self.since_ns = 0
        self._chosen: dict[str, Rotation] = {}

    def successor_of(self, path: str, *, is_checkpoint: bool = False) -> str | None:
        """Return the counterpart of a missing path in the job's newer checkpoint, if its own was rotated away.

        Args:
            is_checkpoint: Take `path` for a checkpoint, although the rank has read no such file within it.
        """
        if not (self.read_files or is_checkpoint):
            return None
        for root in _possible_roots(path):
            needed = [found for found in self.read_files if paths.within(found, root)]
            is_gone = any(stamp_of(found) is None for found in needed)
            if not (is_gone or (is_checkpoint and paths.status(root) is None)):
                continue
            rotation = self._chosen.get(root)
            # The job goes on rotating during a drill or a migration.
            if rotation is None or paths.status(rotation.translate(path)) is None:
                rotation = _find_rotation(root, needed, self.since_ns)
            if rotation is not None:
                self._chosen[root] = rotation
                return rotation.translate(path)
        return None


def _possible_roots(path: str) -> list[str]:
    """Return the numbered files or directories whose rotation would explain that `path` is missing."""
    while path != "/" and paths.status(os.path.dirname(path)) is None:
        path = os.path.dirname(path)
    # A directory outlasts its files if each rank removes its own, and while it is being removed.
    folder = os.path.dirname(path)
    roots = [path, folder] if has_checkpoint_name(os.path.basename(folder)) else [path]
    return list(filter(checkpoints.is_numbered, roots))


def _find_rotation(root: str, needed: Sequence[str], since_ns: int) -> Rotation | None:
    """Return a checkpoint that is named like `root` and was saved after `since_ns`, with all the `needed` files."""
    folder = os.path.dirname(root)
    try:
        siblings = [os.path.join(folder, name) for name in posix.listdir(folder)]
    except OSError:
        return None
    # Numbers that stay the same, such as a rank's, come first. Then the oldest, which leaves steps to train.
    order: dict[str, tuple[int, int]] = {}
    for sibling in siblings:
        if sibling == root or name_pattern(sibling) != name_pattern(root):
            continue
        found = paths.status(sibling)
        if found is not None and found.st_mtime_ns >= since_ns:
            pairs = zip(name_numbers(root), name_numbers(sibling), strict=True)
            order[sibling] = (sum(old != new for old, new in pairs), found.st_mtime_ns)
    for sibling in sorted(order, key=order.__getitem__):
        rotation = Rotation(old=root, new=sibling)
        if all(is_complete_file(rotation.translate(path)) for path in needed):
            return rotation
    return None


def is_complete_file(location: str) -> bool:
    """Return whether a file exists, and is no half-written checkpoint."""
    with contextlib.suppress(OSError):
        if stamp_of(location) is not None:
            return not checkpoints.is_checkpoint(location) or checkpoints.is_complete(location)
    return False


def name_pattern(path: str) -> list[str]:
    """Return the parts of a file's name that all checkpoints of its series share."""
    return _NUMBER.split(_VERSION_SUFFIX.sub("", os.path.basename(path)))


def name_numbers(path: str) -> list[str]:
    """Return the numbers between the parts of `name_pattern`."""
    return _NUMBER.findall(_VERSION_SUFFIX.sub("", os.path.basename(path)))
