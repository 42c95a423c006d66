"""Finds the output that a lost node had only in its cache. README.md gives the rules.

Call these functions before leaving the sandbox, which creates the rank's missing files.
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
from collections.abc import Iterator, Sequence

from keepstep.transparent.journal.operations import (
    NOT_REPLAYED,
    Effect,
    FileOperation,
    FileState,
    SegmentJournal,
)
from keepstep.transparent.journal.outputs import CommittedOutput, OutputFile, cache_identity
from keepstep.transparent.journal.past import PastFiles
from keepstep.transparent.sandbox import paths
from keepstep.transparent.sandbox.originals import posix
from keepstep.transparent.undo import storage

_MAX_LISTED = 3
_ONE_REQUEST_BYTES = 64 << 10  # a client writes a file up to this size back completely or not at all
_TIME_SLACK_NS = 2 * 10**9  # a server may round the times that a client shows


def why_output_is_lost(pages: Sequence[bytes], journal: SegmentJournal) -> str | None:
    """Name the files that lack output which a replacement does not write again. `pages` are from the rank's record."""
    output = CommittedOutput.decode(pages)
    if output.cache == cache_identity():
        return None
    files = dict(_after_segment(output.files, journal))
    return _describe(files, output.committed_ns)


def why_saved_output_is_lost(pages: Sequence[bytes]) -> str | None:
    """Do the same for a resume. The job or the user may since have removed or changed any file."""
    files = CommittedOutput.decode(pages).files
    storage.refresh(files)
    untouched = {
        path: file
        for path, file in files.items()
        if (now := FileState.of(path)) is not None and now.modified_ns <= file.modified_ns
    }
    return _describe(untouched, 0)


def _after_segment(files: dict[str, OutputFile], journal: SegmentJournal) -> Iterator[tuple[str, OutputFile]]:
    """Yield the files that the journal's operations have left, under their new names."""
    done = [entry for entry in journal.operations if _has_taken_place(entry)]
    past = PastFiles(done)
    for path, file in files.items():
        if (fate := past.fate(path)).destroyer is None:
            yield fate.path, file
    # A replay does not write a file again that the lost rank has renamed.
    mounts = storage.MountTable()
    for rename in done:
        if rename.effect is not Effect.RENAME or not mounts.is_shared(rename.path):
            continue
        for path, state in rename.before.items():
            if state is None or not stat.S_ISREG(state.mode) or not paths.within(path, rename.path):
                continue
            fate = past.fate(rename.target + path.removeprefix(rename.path), after=rename)
            if fate.destroyer is None:
                yield (
                    fate.path,
                    OutputFile(state.size_bytes, state.modified_ns, state.inode, state.changed_ns),
                )


def _has_taken_place(operation: FileOperation) -> bool:
    if operation.effect is Effect.RENAME and operation.error is None:  # the rank may have died just before it
        storage.refresh([operation.path])
        return paths.status(operation.path) is None
    return not operation.error and operation.effect not in NOT_REPLAYED


def _describe(files: dict[str, OutputFile], committed_ns: int) -> str | None:
    storage.refresh(files)
    losses = [
        f"{path} {loss}"
        for path, file in files.items()
        if (loss := _loss(path, file, committed_ns)) is not None and not _is_rotated(path, file)
    ]
    if not losses:
        return None
    more = f", and {len(losses) - _MAX_LISTED} more" if len(losses) > _MAX_LISTED else ""
    return f"output has not reached the storage from the rank's last node: {', '.join(losses[:_MAX_LISTED])}{more}"


def _loss(path: str, file: OutputFile, committed_ns: int) -> str | None:
    if (now := FileState.of(path)) is None:
        # Closing a file makes its name known, so another process has removed or renamed a closed one.
        return "is missing" if file.is_open and file.size_bytes else None
    if not stat.S_ISREG(now.mode):
        return None
    if now.size_bytes < file.size_bytes:
        is_explained = _is_shortened_by_another(file, now, committed_ns)
        return None if is_explained else f"has {now.size_bytes:,} of {file.size_bytes:,} bytes"
    if file.tail is not None:
        return "lacks the rank's last append" if file.tail.is_missing_from(path) else None
    if file.is_open and max(now.modified_ns, now.changed_ns) < file.modified_ns - _TIME_SLACK_NS:
        return "lacks the rank's last change"
    return None


def _is_shortened_by_another(file: OutputFile, now: FileState, committed_ns: int) -> bool:
    if now.modified_ns < file.modified_ns:
        return False
    # Several ranks may rewrite one small file, even within one tick of the storage's clock.
    if not file.is_open and file.tail is None and now.size_bytes and file.size_bytes <= _ONE_REQUEST_BYTES:
        return True
    return max(file.seen_ns, file.modified_ns) < now.modified_ns < committed_ns  # the node was still alive


def _is_rotated(path: str, file: OutputFile) -> bool:
    """Whether the output is under a name such as `train.log.1` now. The name alone does not show that."""
    folder, name = os.path.split(path)
    pattern = re.compile(re.escape(name) + r"[.-]\d")
    candidates = []
    with contextlib.suppress(OSError):
        candidates = [f"{folder}/{other}" for other in posix.listdir(folder) if pattern.match(other)]
    storage.refresh(candidates)
    for candidate in candidates:
        now = FileState.of(candidate)
        if now is None or now.size_bytes < file.size_bytes or now.changed_ns < file.modified_ns:
            continue
        if now.inode == file.inode if file.tail is None else not file.tail.is_missing_from(candidate):
            return True
    return False
