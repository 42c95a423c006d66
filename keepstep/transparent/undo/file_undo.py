"""`FileUndo`: returns the script's files to their state before some changes. Must not import torch.

It acts only on what it finds, so it can be repeated after a crash at any point. It may run in the sandbox, so it uses
only the unpatched file functions. README.md gives the rules.
"""

from __future__ import annotations

import base64
import contextlib
import enum
import hashlib
import os
import stat
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from keepstep.checkpoint import undo_log
from keepstep.checkpoint.undo_log import FileIdentity, LoggedEffect
from keepstep.transparent.sandbox import checkpoints, paths
from keepstep.transparent.sandbox.originals import files, posix
from keepstep.transparent.undo import rows, storage
from keepstep.transparent.undo.past_changes import PastChange, RankChanges
from keepstep.transparent.undo.postponed import MAX_POSTPONED, PostponedFile
from keepstep.transparent.undo.set_aside import ByteRange, SetAside
from keepstep.transparent.undo.spool import MAX_COPY_BYTES
from keepstep.transparent.undo.tracked_files import DestroyedFile, TrackedFile, TrackedFiles

_THREADS = 16  # each of 2,000 ranks may have a log, and a request to the storage takes milliseconds
_CHANGED = "another program has changed it"
NO_VERSION = "its earlier version could not be kept"


class UndoScope(enum.Enum):
    """Who is going to repeat the changes."""

    RESUME = enum.auto()  # new processes on all ranks
    STEP = enum.auto()  # all ranks, whose survivors may remember that they have made a directory
    ONE_RANK = enum.auto()  # a replacement, while the other ranks keep their changes and may be writing


@dataclass(slots=True)
class UndoResult:
    """What an undo has done. All paths are the script's.

    Attributes:
        kept: Where each newer file is now.
        tails: Where the bytes are that each file has lost.
        cuts: Where those have been.
        restored: The files that have got their old name or version back.
        left: Why each of these files is not as it was.
        gone: The files whose old version exists no more.
        postponed: The files that stay until the script is about to create them again.
    """

    kept: dict[str, str] = field(default_factory=dict)
    tails: dict[str, str] = field(default_factory=dict)
    cuts: dict[str, list[ByteRange]] = field(default_factory=dict)
    restored: list[str] = field(default_factory=list)
    left: dict[str, str] = field(default_factory=dict)
    gone: list[str] = field(default_factory=list)
    postponed: list[PostponedFile] = field(default_factory=list)


class FileUndo:
    """One undo of the `found` changes, as far as this node sees their files. It fills `result`."""

    def __init__(self, found: RankChanges, aside: SetAside, scope: UndoScope) -> None:
        self._found = found
        self._aside = aside
        self._scope = scope
        self._is_partial = scope is UndoScope.ONE_RANK
        self.result = UndoResult()
        self._tracked = TrackedFiles(found.changes)
        self._files = self._tracked.by_path
        self._destroyed = self._tracked.destroyed
        #: The files from before the changes, by their origin.
        self._old = {file.origin: file for file in self._files.values() if file.origin}
        self._old |= {origin: destroyed.file for origin, destroyed in self._destroyed.items()}

    def run(self) -> None:
        """Change the files. An error leaves that one file as it is."""
        result = self.result
        names = [
            path
            for path, file in self._files.items()
            if file.origin or not self._tracked.is_in_new_directory(path)
        ]
        storage.refresh([*names, *self._destroyed])
        present = {path: self._files[path] for path in names if paths.status(path) is not None}
        result.gone = [
            origin for origin, destroyed in self._destroyed.items() if not _is_kept(origin, destroyed)
        ]
        # A new file under an old name gives way only to the old file.
        created = {path: file for path, file in present.items() if not file.origin and path not in self._old}
        self._spare_shared_directories(created)
        if self._scope is UndoScope.RESUME:
            self._postpone(created)
        self._for_each(self._remove_new, list(created))
        self._rename_back(self._returning(present))
        for origin in sorted(self._destroyed.keys() - result.gone):  # a directory precedes its contents
            with self._leaving_on_error(origin):
                self._restore(origin, self._destroyed[origin])
        wrong = {*result.gone, *result.left}
        in_place = {origin: file for origin, file in self._old.items() if origin not in wrong}
        self._for_each(
            lambda path: self._cut(path, in_place[path]), [path for path in in_place if in_place[path].writes]
        )
        for origin, file in in_place.items():
            self._undo_in_place(origin, file)

    def _for_each(self, action: Callable[[str], None], names: list[str]) -> None:
        def attempt(path: str) -> None:
            with self._leaving_on_error(path):
                action(path)

        with ThreadPoolExecutor(_THREADS, thread_name_prefix="keepstep-undo") as pool:
            list(pool.map(attempt, names))

    @contextlib.contextmanager
    def _leaving_on_error(self, path: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self.result.left[path] = error.strerror or str(error)

    # ---- rows -----------------------------------------------------------------------------------

    def _own_ranges(self, path: str, file: TrackedFile) -> list[ByteRange]:
        """Return where a file has the bytes of its writes. Raises OSError."""
        found = paths.status(path)
        if found is None or not stat.S_ISREG(found.st_mode) or not file.writes:
            return []
        writes = file.writes
        is_appended = all(write.kind is LoggedEffect.APPEND for write in writes)
        if not is_appended and len({write.rank for write in writes}) > 1:
            raise OSError("several ranks write it without appending")
        if self._is_partial and is_appended and any(write.is_open_ended for write in writes):
            raise OSError("its rows cannot be told from those of other ranks")
        ranges, is_complete = _find_writes(path, found.st_size, writes)
        # Its writer goes on at a fixed position, so no later bytes can move up.
        if not is_appended and ranges and ranges != [ByteRange(ranges[0].start, found.st_size)]:
            raise OSError(_CHANGED)
        if not is_complete:
            self.result.left[path] = _CHANGED
        return ranges

    def _cut(self, path: str, file: TrackedFile) -> None:
        if ranges := self._own_ranges(path, file):
            self.result.tails[path] = self._aside.cut(path, ranges)
            self.result.cuts[path] = ranges

    def _undo_in_place(self, path: str, file: TrackedFile) -> None:
        if file.rows and (reason := rows.undo_changes(path, [change.target for change in file.rows])):
            self.result.left[path] = reason
        if file.updates and (found := paths.status(path)) is not None:
            opened = FileIdentity(*file.updates[0].identity)
            if (found.st_size, found.st_mtime_ns) != (opened.size_bytes, opened.modified_ns):
                self.result.left[path] = "a program may have changed it in place"

    # ---- new files ------------------------------------------------------------------------------

    def _remove_new(self, path: str) -> None:
        file = self._files[path]
        if any(paths.within(folder, path) for folder in self._aside.place if folder):
            return
        if file.may_exist and stat.S_ISREG((found := posix.lstat(path)).st_mode) and found.st_size:
            has_only_own_rows = self._own_ranges(path, file) == [(0, found.st_size)]
            if not has_only_own_rows and (file.writes or self._scope is not UndoScope.RESUME):
                self._cut(path, file)
                self._undo_in_place(path, file)
                return
        self._set_aside(path)

    def _set_aside(self, path: str) -> None:
        self.result.kept[path] = self._aside.move(path)

    def _spare_shared_directories(self, created: dict[str, TrackedFile]) -> None:
        """Replace a directory in `created` by the script's files in it, if other programs or ranks may use it too.

        A numbered one is taken for a save, which native code also writes to.
        """
        pending = list(created)
        for path in pending:
            is_own = not created[path].may_exist or checkpoints.is_numbered(path)
            if (is_own and self._scope is UndoScope.RESUME) or not paths.is_directory(path):
                continue
            with self._leaving_on_error(path):
                entries = [f"{path}/{name}" for name in posix.listdir(path)]
                others = [entry for entry in entries if entry not in self._files]
                if others or self._scope is UndoScope.STEP:
                    if self._scope is UndoScope.RESUME:
                        self.result.left[path] = f"the script is not known to have created {min(others)}"
                    del created[path]
                    own = [
                        entry for entry in entries if entry in self._files and not self._files[entry].origin
                    ]
                    created.update({entry: self._files[entry] for entry in own})
                    pending += own

    def _postpone(self, created: dict[str, TrackedFile]) -> None:
        """Take out of `created` the files that the user should not be without meanwhile."""
        finished_step = self._found.finished_step
        # The script's older saves are gone, or a file such as `latest` still names a newer one.
        rotated = set(map(os.path.dirname, self.result.gone))
        for path, file in sorted(created.items(), key=lambda item: -item[1].step):
            was_postponed = path in self._tracked.postponed
            is_in_series = checkpoints.is_numbered(path) and (
                was_postponed or os.path.dirname(path) in rotated
            )
            is_result = was_postponed or (finished_step is not None and file.step >= finished_step)
            is_log = file.may_exist and bool(file.writes)
            if (is_in_series or is_result) and not is_log and len(self.result.postponed) < MAX_POSTPONED:
                self.result.postponed.append(PostponedFile(path, file.step, is_in_series))
                del created[path]

    # ---- old names ------------------------------------------------------------------------------

    def _returning(self, present: dict[str, TrackedFile]) -> dict[str, str]:
        """Return the origin of each file that is to get its old name back."""
        renamed = {
            path: (file.origin, FileIdentity(*file.rename.identity))
            for path, file in present.items()
            if file.origin and file.rename and file.origin != path and file.origin not in self._destroyed
        }
        # Nodes may disagree about inode numbers, and a copy of the project has other ones.
        knows_inodes = any(
            (found := paths.status(name)) is not None and found.st_ino == identity.inode
            for path, (origin, identity) in renamed.items()
            for name in (path, origin)
        )
        returning = {}
        for path, (origin, identity) in renamed.items():
            found = posix.lstat(path)
            # An interrupted undo may have returned this file already, and put another under its name.
            is_same = found.st_ino == identity.inode if knows_inodes else found.st_size >= identity.size_bytes
            if path in self.result.gone and not present[path].writes:
                self.result.gone.append(
                    origin
                )  # the script may expect a file here, as when it removes a save
            elif is_same or path not in self._old:
                returning[path] = origin
        return returning

    def _rename_back(self, pending: dict[str, str]) -> None:
        """In a series such as `log`, `log.1` and `log.2`, each file makes room for the next."""
        while pending:
            ready = [path for path, origin in pending.items() if origin not in pending]
            if not ready:  # they have swapped their names
                path, origin = pending.popitem()
                with self._leaving_on_error(origin):
                    pending[self._aside.move(path)] = origin
            for path in sorted(ready, reverse=True):  # the contents of a directory come first
                origin = pending.pop(path)
                with self._leaving_on_error(origin):
                    self._make_room(origin)
                    posix.rename(path, origin)
                    self.result.restored.append(origin)

    def _make_room(self, origin: str) -> None:
        if paths.status(origin) is not None:
            self._set_aside(origin)
        paths.make_directories(os.path.dirname(origin))

    # ---- old versions ---------------------------------------------------------------------------

    def _restore(self, origin: str, destroyed: DestroyedFile) -> None:
        identity = destroyed.identity
        found = paths.status(origin)
        if stat.S_ISDIR(identity.mode):
            if not paths.is_directory(origin):
                self._make_room(origin)
                posix.mkdir(origin, stat.S_IMODE(identity.mode))
            return
        if (contents := contents_of(destroyed.change)) is None:
            if not _has_inode(origin, destroyed):
                self._make_room(origin)
                _move_version(destroyed.change.version, origin, identity)
                self.result.restored.append(origin)
            return
        is_alike = found is not None and stat.S_IFMT(found.st_mode) == stat.S_IFMT(identity.mode)
        is_small = found is not None and is_alike and found.st_size <= MAX_COPY_BYTES
        if is_small and _read(origin) == contents:
            return
        if self._is_partial and destroyed.change.kind is LoggedEffect.UPDATE:
            raise OSError("a program has changed it in place, perhaps together with other ranks")
        if stat.S_ISLNK(identity.mode):
            self._make_room(origin)
            posix.symlink(contents, origin)
        else:
            if (
                is_small and found is not None and found.st_ino == identity.inode
            ):  # the script may hold it open
                self.result.kept[origin] = self._aside.copy(origin)
            else:
                self._make_room(origin)
            _write(origin, contents, identity)
        self.result.restored.append(origin)


def contents_of(change: PastChange) -> bytes | None:
    """Return the contents of a version that was copied, if they are still intact."""
    if change.contents is not None:
        return base64.b64decode(change.contents)
    with contextlib.suppress(OSError):
        if change.digest and hashlib.sha256(data := _read(change.version)).hexdigest() == change.digest:
            return data
    return None


def has_link(change: PastChange) -> bool:
    """Whether a version that was linked still exists. Only the file's owner or the job's user can have put it there."""
    found = paths.status(change.version) if change.version and not change.digest else None
    identity = FileIdentity(*change.identity)
    return (
        found is not None
        and found.st_uid in (os.geteuid(), identity.owner)
        and found.st_size >= identity.size_bytes
    )


def _has_inode(origin: str, destroyed: DestroyedFile) -> bool:
    """Whether a linked version has its name, because it has never lost it or an interrupted undo has returned it."""
    found = paths.status(origin)
    identity = destroyed.identity
    is_same = found is not None and (found.st_ino, found.st_mtime_ns) == (
        identity.inode,
        identity.modified_ns,
    )
    return is_same and bool(destroyed.change.version)


def _is_kept(origin: str, destroyed: DestroyedFile) -> bool:
    change = destroyed.change
    is_directory = stat.S_ISDIR(destroyed.identity.mode)
    return (
        is_directory or has_link(change) or contents_of(change) is not None or _has_inode(origin, destroyed)
    )


def _read(path: str) -> bytes:
    if (target := paths.link_target(path)) is not None:
        return os.fsencode(target)
    with files.open(path, "rb") as file:
        return bytes(file.read(MAX_COPY_BYTES + 1))


def _write(path: str, contents: bytes, identity: FileIdentity) -> None:
    with files.open(path, "wb", buffering=len(contents) + 2) as file:
        posix.fchmod(file.fileno(), stat.S_IMODE(identity.mode))
        file.write(contents)
    with contextlib.suppress(OSError):  # scripts sort their saves by it
        posix.utime(path, ns=(identity.modified_ns,) * 2)


def _move_version(version: str, origin: str, identity: FileIdentity) -> None:
    try:
        posix.rename(version, origin)
    except OSError:  # the project has moved to another file system
        paths.copy_file(version, origin)
    # The script has gone on writing to the file after its removal.
    if posix.lstat(origin).st_size > identity.size_bytes:
        posix.truncate(origin, identity.size_bytes)


def _find_writes(path: str, size_bytes: int, writes: list[PastChange]) -> tuple[list[ByteRange], bool]:
    """Return the ranges of a file that hold these writes, and whether none is left among its other bytes."""
    exact, loose, missed = [], [], []
    with files.open(path, "rb", buffering=0) as file:
        for write in writes:
            place = ByteRange(write.start, size_bytes if write.is_open_ended else min(write.end, size_bytes))
            # An edit of the earlier rows would have moved these, and another node may have another file of this name.
            head = os.pread(file.fileno(), write.head[0], write.start) if write.head else b""
            if head and undo_log.head_of(head) != tuple(write.head):
                missed.append(place)
            elif write.end - write.start > write.size_bytes and not write.is_open_ended:
                loose.append(write)
            else:
                exact.append(place)
    ranges = _united(exact)
    if loose:
        span = ByteRange(min(write.start for write in loose), max(write.end for write in loose))
        inside = sum(max(0, min(end, span.end) - max(start, span.start)) for start, end in ranges)
        is_filled = inside + sum(write.size_bytes for write in loose) >= span.end - span.start
        (exact if is_filled else missed).append(ByteRange(span.start, min(span.end, size_bytes)))
        ranges = _united(exact)
    is_shortened = size_bytes < min(write.start for write in writes)
    return ranges, not is_shortened and _united([*ranges, *missed]) == ranges


def _united(ranges: Iterable[ByteRange]) -> list[ByteRange]:
    united: list[ByteRange] = []
    for start, end in sorted(ranges):
        if united and start <= united[-1].end:
            united[-1] = ByteRange(united[-1].start, max(end, united[-1].end))
        elif start < end:
            united.append(ByteRange(start, end))
    return united
