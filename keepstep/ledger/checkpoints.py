"""List, commit and delete the checkpoints in a checkpoint directory, without importing torch.

Functions raise OSError, or CheckpointError (a ValueError) with a one-line reason. Nothing is deleted unless
Keepstep wrote it, and nothing that belongs to another running job.
"""

from __future__ import annotations

import contextlib
import dataclasses
import fcntl
import os
import re
from collections.abc import Collection
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from keepstep.checkpoint import layout
from keepstep.checkpoint.manifest import (
    CheckpointError,
    CheckpointManifest,
    DamagedError,
    IncompatibleError,
    check_size,
    read_manifest,
)
from keepstep.system import private_files
from keepstep.system.paths import matching

_LOCK_PREFIX = ".keepstep-lock-"
_CHECKPOINT_NAME = re.compile(r"step-\d+-.+-g\d+r?")


@dataclass(frozen=True, slots=True)
class ListedCheckpoint:
    """A checkpoint, as its manifest describes it.

    Attributes:
        problem: Why the manifest cannot be used. If it is set, only `name` and `newer` are meaningful.
        newer: The checkpoint may be intact: its format is newer, or permission is denied. Do not skip it.
        abandoned: Training went on without it, with another world size.
        has_nan: A trained weight holds NaN.
    """

    name: str
    step: int = 0
    lineage: str = ""
    world_size: int = 0
    mode: str = ""
    job: str = ""
    size_bytes: int = 0
    sequence: int = 0
    problem: str = ""
    newer: bool = False
    abandoned: bool = False
    has_nan: bool = False


def list_checkpoints(directory: Path, *, run: str | None = None) -> list[ListedCheckpoint]:
    """Return the checkpoints, most recently committed first. With `run`, omit those of other running jobs."""
    found = []
    for path in _directories(directory, run):
        try:
            written_ns = os.lstat(path / layout.MANIFEST).st_mtime_ns
        except FileNotFoundError:
            continue
        except PermissionError:
            if not path.name.startswith("step-"):
                continue  # such as lost+found
            written_ns = 0
        entry = describe_checkpoint(path)
        if not entry.problem or path.name.startswith("step-"):  # other programs write manifests too
            found.append((entry, written_ns))

    def age(item: tuple[ListedCheckpoint, int]) -> tuple[bool, int, int, str]:
        entry, written_ns = item
        sequence = entry.sequence
        if entry.problem:  # place it after the last readable checkpoint that was written before it
            sequence = max((one.sequence for one, at_ns in found if at_ns <= written_ns), default=0)
        return entry.newer and not written_ns, sequence, written_ns, entry.name

    return [entry for entry, _ in sorted(found, key=age, reverse=True)]


def unlisted_checkpoints(directory: Path, listed: Collection[str]) -> list[ListedCheckpoint]:
    """Return what a resume ignores: checkpoints without a manifest, and renamed ones with an unusable manifest."""
    found = []
    for path in sorted(_directories(directory, None), reverse=True):
        if path.name in listed or path.name == "lost+found":
            continue
        try:
            # An interrupted copy may have created only the directory.
            is_empty = _CHECKPOINT_NAME.fullmatch(path.name) and not os.listdir(path)
            if is_empty or layout.has_checkpoint_files(path):
                found.append(describe_checkpoint(path))
        except FileNotFoundError:
            continue  # a running job has deleted it
        except PermissionError:
            found.append(describe_checkpoint(path))
    return found


def is_in_progress(path: Path) -> bool:
    """Return whether a running job is writing or deleting the checkpoint at `path`. Changes no file."""
    if os.path.lexists(path / layout.MANIFEST):
        return False
    for file in matching(path.absolute().parent, f"{_LOCK_PREFIX}*"):
        is_of_run = f"-{file.name.removeprefix(_LOCK_PREFIX)}-" in path.name
        if is_of_run and _CHECKPOINT_NAME.fullmatch(path.name) and _is_held(file, deletes_stale=False):
            return True
    return False


def describe_checkpoint(path: Path) -> ListedCheckpoint:
    """Return what the manifest at `path` says, or why it cannot be used."""
    abandoned = os.path.lexists(path / layout.ABANDONED)
    try:
        manifest = read_manifest(path)
    except (DamagedError, IncompatibleError) as error:
        return ListedCheckpoint(
            path.name, problem=str(error), newer=isinstance(error, IncompatibleError), abandoned=abandoned
        )
    return ListedCheckpoint(
        path.name,
        step=manifest.step,
        lineage=manifest.lineage,
        world_size=manifest.world_size,
        mode=manifest.mode,
        job=manifest.job,
        size_bytes=manifest.size_bytes,
        sequence=manifest.sequence,
        abandoned=abandoned,
        has_nan=manifest.has_nan,
    )


def _directories(directory: Path, run: str | None) -> list[Path]:
    """Return the subdirectories, except links to one of them and, with `run`, those of other running jobs."""
    try:
        names = [name for name in os.listdir(directory) if not layout.is_trial(name)]
    except FileNotFoundError:
        return []
    others = [] if run is None else other_runs(directory, run)
    paths = [directory / name for name in names if not any(f"-{other}-" in name for other in others)]
    return [
        path
        for path in paths
        if os.path.isdir(path) and not (path.is_symlink() and path.resolve().parent == directory.resolve())
    ]


def commit(
    directory: Path, name: str, *, step: int, lineage: str, world_size: int, mode: str, job: str
) -> CheckpointManifest:
    """Make a checkpoint visible, after every rank has written its part. Repeating a commit has no effect."""
    path = directory / name
    names = os.listdir(path)
    committed = layout.MANIFEST in names
    if not committed and layout.DRAFT not in names:
        missing = [rank for rank in range(world_size) if layout.index_file(rank) not in names]
        problem = f"rank {missing[0]}'s part is missing" if missing else "no rank saw all parts"
        raise CheckpointError(f"{path} is incomplete: {problem}. All nodes must share the directory.")
    manifest = read_manifest(path, layout.MANIFEST if committed else layout.DRAFT)
    for key, value in {"step": step, "lineage": lineage, "world_size": world_size, "mode": mode}.items():
        if getattr(manifest, key) != value:
            raise CheckpointError(f"{path} has {key} {getattr(manifest, key)} instead of {value}")
    if not committed:
        for file, expected in manifest.files.items():
            check_size(path / file, expected.bytes)
        sequence = 1 + max((entry.sequence for entry in list_checkpoints(directory)), default=0)
        created = datetime.now(UTC).isoformat(timespec="seconds")
        manifest = dataclasses.replace(manifest, job=job, sequence=sequence, created=created)
        layout.write_atomically(path / layout.MANIFEST, manifest.encode())
    layout.sync(path)
    layout.sync(directory)
    for leftover in (layout.DRAFT, layout.DCP_METADATA_CLAIM):
        with contextlib.suppress(OSError):
            (path / leftover).unlink()
    return manifest


def prune(directory: Path, keep: int, *, run: str = "") -> None:
    """Delete what is older than the newest `keep` usable checkpoints, and always keep one.

    Checkpoints that the user copied or renamed, and those of a newer format, neither count nor are deleted.
    Those with NaN weights displace no others: they get the places that are left, and at least one.
    """
    entries = [
        entry
        for entry in list_checkpoints(directory, run=run)
        if not entry.newer and layout.is_own_directory(directory / entry.name)
    ]
    places = max(1, keep)
    nan_places = max(1, places - sum(not (entry.problem or entry.has_nan) for entry in entries))
    for entry in entries:
        if not places or (entry.has_nan and not nan_places):
            layout.remove(directory / entry.name)
        elif entry.has_nan:
            nan_places -= 1
        elif not entry.problem:
            places -= 1


def abandon(directory: Path) -> None:
    """Mark all checkpoints as abandoned. The newest may be the only copy of much training, so it is never pruned."""
    entries = [entry for entry in list_checkpoints(directory) if not entry.abandoned]
    usable = [entry for entry in entries if not entry.problem]
    # This is the one that a resume would load.
    if newest := min(usable, key=lambda entry: entry.has_nan, default=None):
        layout.disown(directory / newest.name)
    for entry in reversed(entries):  # after a crash, an older one must not be taken for the newest
        private_files.touch(directory / entry.name / layout.ABANDONED)
        layout.sync(directory / entry.name)


def discard(directory: Path, name: str) -> None:
    """Delete one checkpoint, complete or not."""
    layout.remove(directory / name)


def discard_incomplete(directory: Path, *, run: str = "") -> None:
    """Delete what interrupted saves and deletions left behind. `run` must not be saving."""
    for path in _directories(directory, run):
        if layout.is_own_directory(path) and layout.MANIFEST not in os.listdir(path):
            layout.remove(path)


# ---- several jobs in one directory ------------------------------------------------------------------


class Hold:
    """Marks a run as running, until it is closed or its process exits. Several agents may hold one run.

    Attributes:
        is_locked: False on a file system without locks, where the run is not protected from others.
    """

    def __init__(self, file: Path) -> None:
        self._file = file
        self.is_locked = False
        while True:
            self._descriptor = private_files.opener(file, os.O_RDWR | os.O_CREAT)
            with contextlib.suppress(OSError):
                fcntl.flock(self._descriptor, fcntl.LOCK_SH)
                self.is_locked = True
            if os.fstat(self._descriptor).st_nlink:
                return
            os.close(self._descriptor)  # it was removed as stale before it was locked

    def close(self) -> None:
        if self._descriptor >= 0:
            with contextlib.suppress(OSError):
                os.close(self._descriptor)
                if not self.is_locked:
                    self._file.unlink()
            self._descriptor = -1
            _is_held(self._file)


def hold(directory: Path, run: str) -> Hold:
    """Protect the checkpoints with `-{run}-` in their name from other jobs. Creates the directory."""
    private_files.make_users_directory(directory)
    return Hold(directory / f"{_LOCK_PREFIX}{run}")


def other_runs(directory: Path, run: str) -> list[str]:
    """Return the other runs that hold the directory."""
    files = matching(directory, f"{_LOCK_PREFIX}*")
    runs = {file.name.removeprefix(_LOCK_PREFIX): file for file in files}
    return [other for other, file in runs.items() if other != run and _is_held(file)]


def _is_held(file: Path, *, deletes_stale: bool = True) -> bool:
    """Return whether a process holds this lock file, and by default delete it if none does."""
    try:
        with open(file, "r+b" if os.access(file, os.W_OK) else "rb") as stream:
            fcntl.flock(stream, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if deletes_stale:
                file.unlink()
    except BlockingIOError:
        return True
    except OSError:
        pass  # already deleted, or the file system has no locks
    return False
