"""Answers a replacement's file operations from the lost rank's journal.

An operation that the journal holds has happened, so it only succeeds or fails as it did then. Until the replacement
repeats it, it sees the files as they were before. The methods raise OSError like the calls that they stand for.
"""

from __future__ import annotations

import base64
import collections
import contextlib
import errno
import itertools
import os
import shutil
import stat
import tempfile
from collections.abc import Callable, Sequence

from keepstep.inputs.cache_paths import is_cache
from keepstep.system.mounts import MAX_LINKS
from keepstep.transparent.journal import peers
from keepstep.transparent.journal.markers import MarkerFiles, may_be_signal
from keepstep.transparent.journal.operations import (
    APPENDS,
    CREATIONS,
    LIMITS_TEXT,
    MAX_TREE_ENTRIES,
    NEED_PATH,
    NOT_REPLAYED,
    Effect,
    FileOperation,
    FileState,
    SegmentJournal,
)
from keepstep.transparent.journal.past import Fate, PastFiles
from keepstep.transparent.sandbox import kernel, paths, places
from keepstep.transparent.sandbox.history import host_identity
from keepstep.transparent.sandbox.originals import files, posix
from keepstep.transparent.undo import callers, storage
from keepstep.transparent.undo.coverage import REPLAY_COPIES, is_temporary, lineage
from keepstep.transparent.undo.file_undo import contents_of, has_link
from keepstep.transparent.undo.past_changes import RankChanges
from keepstep.transparent.undo.recent_changes import RecentChanges

_PAGE_BYTES = 4096

FULL = f"the lost rank made more than {LIMITS_TEXT}, since its last step, and the later ones happen twice"


class FileReplay:
    """The repetition of one segment. Paths are canonical. Use it with the interception suspended.

    Args:
        journal: Is reduced to the operations that have had an effect on the files that this process sees.
        report: Gets each reason why the result may differ from that of an undisturbed run.
        on_marker: Gets the path of each marker because of which the script may have skipped code.
        peer_operations: Those of other ranks, which stay hidden until `show_peer_operations`.
        lost: What the lost rank's undo log has about the segment.
    """

    def __init__(
        self,
        journal: SegmentJournal,
        report: Callable[[str], None],
        on_marker: Callable[[str], None],
        peer_operations: Sequence[FileOperation] = (),
        lost: RecentChanges | None = None,
    ) -> None:
        lost = lost or RecentChanges(RankChanges(""))
        self._versions = {
            (change.path, *change.identity[:3]): change for change in reversed(lost.found.changes)
        }
        self._hidden = collections.deque(peer_operations)
        self.timestamps = journal.timestamps
        self._report = report
        if journal.full:
            report(FULL)
        operations = journal.operations = self._settle(journal)
        self._unrepeated: dict[tuple[Effect, str, str], collections.deque[FileOperation]] = {}
        for operation in operations:
            key = (operation.effect, operation.path, operation.target)
            self._unrepeated.setdefault(key, collections.deque()).append(operation)
        done = [operation for operation in operations if not operation.error]
        self._markers = MarkerFiles(done, journal.markers, on_marker, was_struck=lost.was_struck)
        # The same step may have killed two workers, because the second did not see what the first had done.
        self._exposed = done[-1] if done and journal.stalled and may_be_signal(done[-1]) else None
        pending = [
            one for one in done if one.path not in self._markers.unrepeated and one is not self._exposed
        ]
        self._past = PastFiles(peers.merged(pending, self._hidden))
        journal.markers |= self._markers.unwritten
        # A later replacement must see the markers as well, so their operations leave the journal.
        seen = set(self._markers.unrepeated)
        if self._exposed is not None and self._exposed.effect is Effect.MKDIR:
            seen.add(self._exposed.path)
        journal.operations = [one for one in operations if one.path not in seen or one.effect in APPENDS]
        self._created = {operation.victim for operation in done if operation.creates_file}
        self._created |= journal.markers - self._markers.unrepeated  # those of earlier workers
        self._vacated = {
            operation.path
            for operation in done
            if operation.effect in NEED_PATH and paths.status(operation.path) is None
        }
        # What only this process has created, and whether it has used `tempfile` for that.
        self._own: dict[str, bool] = {}
        self._copies: dict[tuple[FileOperation | None, str], str] = {}  # by the destroyer and path of a fate
        self._scratch = ""
        self._numbers = itertools.count()

    def _settle(self, journal: SegmentJournal) -> list[FileOperation]:
        operations = journal.operations
        for operation in operations:
            if operation.effect is Effect.PROGRAM:
                self._report(
                    f"the lost rank has run `{operation.path}` since its last step, which runs again"
                )
        operations = [operation for operation in operations if operation.effect not in NOT_REPLAYED]
        storage.refresh(path for operation in operations for path in (operation.path, operation.victim))
        operations = list(filter(_has_returned, operations))
        done = [operation for operation in operations if not operation.error]
        # Only what a peer has certainly done later can have moved or removed these files.
        past = PastFiles(peers.merged(self._hidden, done))
        fates = {operation: past.fate(operation.victim, after=operation) for operation in done}
        left = [fate.path for one, fate in fates.items() if one.creates_file and fate.destroyer is None]
        lost: set[FileOperation] = set()
        if journal.host != host_identity() and _are_elsewhere(left, done):
            # What the rank has done to other files on shared storage still counts.
            mounts = storage.MountTable()
            lost = {operation for operation in operations if not mounts.is_shared(operation.victim)}
            missing = set(left)
            lost |= {operation for operation, fate in fates.items() if fate.path in missing}
            if moved := [
                operation for operation in done if operation in lost and operation.effect in NEED_PATH
            ]:
                self._report(f"the lost rank's files are not on this node, where `{moved[0]}` happens again")
        unrotated = set()  # paths, with the inode that the lost rank saw there
        for operation, fate in fates.items():
            if fate.destroyer is not None or operation in lost:
                continue
            before = operation.before[operation.victim]
            now = FileState.of(fate.path)
            if operation.effect in APPENDS:
                identity = (fate.path, before and before.inode)
                if before and now and _is_same_log(before, now):
                    unrotated.add(identity)
                if _lacks_append(operation, fate.path, now, is_same_file=identity in unrotated):
                    lost.add(operation)
                    if _is_torn(operation, now):
                        self._report(
                            f"{fate.path} has part of an append of the lost rank, which happens again"
                        )
            elif operation.effect is Effect.UPDATE and before and now and before[2:4] != now[2:4]:
                self._report(f"the lost rank has changed {operation.path} in place, which happens again")
        return [operation for operation in operations if operation not in lost]

    # ---- looking at files -----------------------------------------------------------------------

    def show_peer_operations(self, meetings: int) -> None:
        """Let the script see what other ranks have done before they came to the next meeting."""
        while self._hidden and self._hidden[0].meetings <= meetings:
            self._past.advance(self._hidden.popleft())

    @property
    def shows_past(self) -> bool:
        """Whether any file may look different from the real one, or must be reported if the script finds it."""
        return bool(self._past or self._copies or self._markers.unwritten)

    def has_worked_in(self, folder: str) -> bool:
        """Return whether the lost rank has changed a directory or one of its entries."""
        return self._past.has_named(folder)

    def resolve(self, path: str) -> str:
        """Follow `path` as long as it was a symbolic link."""
        for _ in range(MAX_LINKS):
            state = self._past.fate(path).state
            if state is None or not stat.S_ISLNK(state.mode) or state.contents is None:
                return path
            path = paths.canonical(os.path.join(os.path.dirname(path), state.contents))
        raise kernel.error(errno.ELOOP, path)

    def state(self, path: str) -> FileState | None:
        """Return the state of a file, or None if the real one is right. Call it when the script asks."""
        self._markers.note_lookup(path)
        return self.past_state(path)

    def past_state(self, path: str) -> FileState | None:
        """Like `state`, but report no marker. Call it when Keepstep itself needs the state."""
        fate = self._past.fate(path)
        if (copy := self._copy(path, fate)) is not None and (fate.state is None or not fate.affected):
            return FileState.of(copy)
        if fate.state is None and fate.affected:
            if fate.destroyer is not None and fate.destroyer.truncated:
                self._report_large_tree(fate.destroyer)
            raise kernel.error(errno.ENOENT, path)
        return None if fate.state == FileState.of(path) else fate.state

    def names(self, folder: str) -> list[str] | None:
        """List a directory, or return None if the real listing is right."""
        if (state := self.state(folder)) is not None and not stat.S_ISDIR(state.mode):
            raise kernel.error(errno.ENOTDIR, folder)
        if (destroyer := self._past.fate(folder).destroyer) is not None and destroyer.truncated:
            self._report_large_tree(destroyer)
        return self._past.names(folder)

    def _report_large_tree(self, removal: FileOperation) -> None:
        self._report(
            f"the script looks into {removal.path}, which had over {MAX_TREE_ENTRIES} entries when the lost "
            "rank removed it"
        )

    def for_reading(self, path: str) -> str:
        """Return where to read a file."""
        state, fate = self.state(path), self._past.fate(path)
        if (copy := self._copy(path, fate)) is not None:
            return copy
        if state is None:
            return fate.path
        if stat.S_ISDIR(state.mode):
            return fate.path if paths.is_directory(fate.path) else os.path.dirname(self._new_copy(path))
        if fate.destroyer is None and not fate.changed:
            return fate.path
        kept = None if fate.destroyer is None else fate.destroyer.before.get(fate.path)
        # The journal keeps only small files. The undo log may have a larger one.
        version = kept and self._versions.get((fate.path, kept.inode, kept.size_bytes, kept.modified_ns))
        contents = base64.b64decode(kept.contents) if kept and kept.contents is not None else None
        contents = contents_of(version) if version and contents is None else contents
        source = version.version if version and has_link(version) else fate.path
        if fate.destroyer is not None and contents is None and source == fate.path:
            self._report(f"the script reads {path}, which has been replaced or removed since the last step")
            return fate.path
        if contents is None and source != fate.path and posix.lstat(source).st_size == state.size_bytes:
            return source
        copy = self._new_copy(path)
        if contents is not None:
            with files.open(copy, "wb") as file:
                file.write(contents)
        else:
            paths.copy_file(source, copy)
        posix.truncate(copy, state.size_bytes)  # without the pending appends
        return copy

    def for_metadata(self, path: str) -> str | None:
        """Return where to change a file's mode, owner or times, or None to skip the change."""
        self._markers.note_metadata_change(path)
        state, fate = self.state(path), self._past.fate(path)
        return path if state is None and not fate.affected else None

    def _copy(self, path: str, fate: Fate) -> str | None:
        return self._copies.get((fate.destroyer, fate.path)) or self._copies.get((None, path))

    def _new_copy(self, path: str) -> str:
        if not posix.access(self._scratch, os.F_OK):  # there is none yet, or a cleanup has removed it
            self._scratch = tempfile.mkdtemp(prefix=REPLAY_COPIES)
        posix.mkdir(folder := f"{self._scratch}/{next(self._numbers)}")
        return f"{folder}/{os.path.basename(path)}"

    def missing_path(self) -> str:
        """Return a path that does not exist."""
        return self._new_copy("missing")

    # ---- changing files -------------------------------------------------------------------------

    def repeat(self, effect: Effect, path: str, target: str = "") -> bool:
        """Return whether an operation other than opening a file has happened already."""
        if effect in APPENDS:
            self._markers.note_write(path)
            if path in self._markers.unrepeated:
                self._take(Effect.WRITE, path, "")  # the lost rank's `open` created it, but this one found it
            return self._take(effect, path, target) is not None
        if (exposed := self._exposed) and (effect, path) == (exposed.effect, exposed.path):
            self._exposed = None
            if self._take(effect, path, target) is not None:
                if effect is not Effect.MKDIR or not callers.expects_existing_file():
                    return True
                self._report(
                    f"the replacement finds {path}, which the lost rank has made since its last step"
                )
        fate = self._past.fate(path)
        is_own = not self._own.keys().isdisjoint(lineage(path)) or (None, path) in self._copies
        exists = fate.state is not None or (None, path) in self._copies
        if effect is Effect.MKDIR and path in self._markers.unrepeated and self._take(effect, path, target):
            return True
        if effect in CREATIONS and exists:
            raise kernel.error(errno.EEXIST, path)
        if effect in NEED_PATH and not exists:
            raise kernel.error(errno.ENOENT, path)
        operation = self._take(effect, path, target)
        if operation is None and effect is Effect.RENAME and is_own:  # a temporary file with another name
            operation = self._take_rename(lambda other: other.target == target)
        if operation is not None:
            if effect in NEED_PATH and (is_own or path in self._vacated):
                self._discard(path)  # not the lost rank's file, which has left this name
            return True
        if self._copies.pop((None, path), None) is not None and effect is not Effect.RENAME:
            return True
        return self._repeat_other(FileOperation(effect, path, target), fate, is_own=is_own)

    def _repeat_other(self, operation: FileOperation, fate: Fate, *, is_own: bool) -> bool:
        """Handle an operation that the lost rank did not make. Returns False if it can really happen."""
        path, effect = operation.path, operation.effect
        if effect in CREATIONS and not fate.affected:
            self._own[path] = callers.is_called_by("tempfile")
            return False
        overtaken = fate.affected or (effect is Effect.RENAME and self._past.fate(operation.target).affected)
        if overtaken or (path in self._markers.unrepeated and not is_own):
            self._report(f"the replacement does `{operation}`, unlike the lost rank")
        is_moved = effect is Effect.RENAME and fate.affected and fate.destroyer is None
        # The lost rank chose another name, such as one with the time. The script will use the new one.
        if is_moved and self._take_rename(lambda other: other.path == path) is not None:
            posix.rename(fate.path, operation.target)
        return fate.affected

    def for_writing(self, path: str, flags: int) -> tuple[str, int] | None:
        """Return the location and flags with which to open a file, or None if the lost rank did not get here."""
        fate = self._past.fate(path)
        if fate.state is not None and flags & os.O_CREAT and flags & os.O_EXCL:
            self._markers.note_lookup(path)
            raise kernel.error(errno.EEXIST, path)
        if flags & os.O_TRUNC or fate.state is None or not fate.state.size_bytes:
            self._markers.note_write(path)  # the open file shows nothing of the lost rank's
        operation = None
        if (effect := opening_effect(flags, exists=fate.state is not None)) is not None:
            operation = self._take(effect, path, "")
        if operation is None and not fate.affected and not self._is_gone(os.path.dirname(path)):
            if fate.state is None:
                self._own[path] = callers.is_called_by("tempfile")
            return None
        fate, flags = self._past.fate(path), flags & ~os.O_EXCL
        is_there = fate.destroyer is None and paths.status(fate.path) is not None
        if is_there and (flags & os.O_APPEND or effect is Effect.UPDATE or not fate.affected):
            return fate.path, flags  # what is still under its name may be incomplete, so it is written again
        if operation is not None and not fate.affected and not self._is_gone(os.path.dirname(path)):
            return path, flags
        if flags & os.O_APPEND and fate.destroyer is not None:
            # Repeated appends are skipped, so readers need the contents that the destroyer has kept.
            self._copies.pop((fate.destroyer, fate.path), None)
            return self._new_copy(path), flags | os.O_CREAT
        key = (fate.destroyer, fate.path) if operation is not None and fate.destroyer else (None, path)
        if key not in self._copies or operation is not None:
            copy = self._new_copy(path)
            if is_there:  # readers find the lost rank's file
                return copy, flags | os.O_CREAT
            self._copies[key] = copy
        return self._copies[key], flags | os.O_CREAT

    def current_path(self, path: str) -> str | None:
        """Return the real name of a file, or None if a pending operation has destroyed it."""
        fate = self._past.fate(path)
        return fate.path if fate.destroyer is None else None

    def _is_gone(self, folder: str) -> bool:
        """Whether a directory in which the lost rank has worked is no longer under its name."""
        if paths.is_directory(folder):
            return self._past.fate(folder).affected
        return self._past.fate(folder).state is not None or self._past.has_named(folder)

    def _take(self, effect: Effect, path: str, target: str) -> FileOperation | None:
        """Return the lost rank's next such operation. Raises the OSError that it ended with."""
        if not (waiting := self._unrepeated.get((effect, path, target))):
            return None
        self._past.advance(operation := waiting.popleft())
        self._markers.note_repetition(operation)
        if operation.error:
            raise kernel.error(operation.error, path)
        return operation

    def _take_rename(self, is_wanted: Callable[[FileOperation], bool]) -> FileOperation | None:
        for key, waiting in self._unrepeated.items():
            if key[0] is Effect.RENAME and waiting and is_wanted(waiting[0]):
                return self._take(*key)
        return None

    def _discard(self, path: str) -> None:
        self._copies.pop((None, path), None)
        with contextlib.suppress(OSError):
            paths.remove_tree(path)

    # ---- the end --------------------------------------------------------------------------------

    def finish(self) -> None:
        """Report what the lost rank did and the replacement did not. Call it at the end of the segment."""
        unrepeated = itertools.chain.from_iterable(self._unrepeated.values())
        if missed := [operation for operation in unrepeated if self._matters(operation)]:
            more = f" and {len(missed) - 1} more file operations" if len(missed) > 1 else ""
            self._report(f"the lost rank did `{missed[0]}`{more} since its last step, unlike the replacement")
        self._markers.report_unwritten(self._was_temporary)
        if self._scratch:
            shutil.rmtree(self._scratch, ignore_errors=True)

    def _matters(self, operation: FileOperation) -> bool:
        """Whether the files would differ without an operation. Temporary files and log records do not count."""
        if operation.error or operation.effect is Effect.LOG or operation.path in self._markers.unrepeated:
            return False
        is_new = not self._created.isdisjoint(lineage(operation.path))
        if is_new and any(map(self._was_temporary, lineage(operation.victim))):
            return False
        if operation.effect is Effect.RENAME:
            return True
        # Users keep output under such names too, so the files in the directory still count.
        if operation.effect is Effect.MKDIR and is_cache(operation.path, of_tool=True):
            return False
        return operation.effect is not Effect.UPDATE and (not is_new or bool(paths.status(operation.path)))

    def _was_temporary(self, path: str) -> bool:
        """Whether the lost rank has created a file that was not meant to stay. Its name alone does not show that."""
        if path not in self._created or not is_temporary(path):
            return False
        folder = os.path.dirname(path)
        if paths.status(path) is None or folder == places.temporary_folder():
            return True
        # The kill has left it behind. This process has run the same code to its end, with another random name.
        counterparts = [
            own for own in self._own.copy() if os.path.dirname(own) == folder and is_temporary(own)
        ]
        return bool(counterparts) and all(self._own[own] or paths.status(own) is None for own in counterparts)


def opening_effect(flags: int, *, exists: bool) -> Effect | None:
    """Return the effect of opening a file for writing. None if only the writes that follow have one."""
    if flags & os.O_TRUNC or not exists:
        return Effect.WRITE
    return None if flags & os.O_APPEND else Effect.UPDATE


def _are_elsewhere(left: list[str], operations: list[FileOperation]) -> bool:
    """Whether the files that `operations` have left are on a disk of another node."""
    if not left or any(map(paths.status, left)):
        return False
    # If another rank has only renamed their directory, the directory above it is not new to this node.
    seen = {path: state for operation in operations for path, state in operation.before.items() if state}
    folder = os.path.dirname(left[0])
    if (now := FileState.of(folder)) is not None:
        return folder not in seen or now.inode != seen[folder].inode
    parent = paths.status(os.path.dirname(folder))
    return parent is None or folder not in seen or parent.st_mtime_ns < seen[folder].modified_ns


def _has_returned(operation: FileOperation) -> bool:
    """Decide from the files whether an operation without a result took place. An interrupted one is completed."""
    if operation.error is not None or operation.effect in APPENDS:
        return True
    now = FileState.of(operation.path)
    if operation.effect is Effect.RMTREE:
        shutil.rmtree(operation.path, ignore_errors=True)
    elif operation.effect in NEED_PATH:
        if now is not None and not _is_successor(operation, now):
            return False
    elif now is None:
        return False
    operation.error = 0
    return True


def _is_successor(operation: FileOperation, now: FileState) -> bool:
    """Whether another process has put a new file under the name that `operation` was to vacate."""
    if (before := operation.before[operation.path]) is None:
        return True
    if now.inode == before.inode or (now.size_bytes, now.modified_ns) == (
        before.size_bytes,
        before.modified_ns,
    ):
        return False
    # Each client of a bucket makes up its own inode numbers, which the directory's number gives away.
    folder = os.path.dirname(operation.path)
    folder_before = operation.before[folder]
    folder_now = FileState.of(folder)
    return folder_before is None or folder_now is None or folder_now.inode == folder_before.inode


def _is_same_log(before: FileState, now: FileState) -> bool:
    """Whether no rotation lies between two states. Another node may show the same file with another inode."""
    return (
        now.inode == before.inode
        or now.size_bytes == before.size_bytes
        or now.modified_ns < before.modified_ns
    )


def _lacks_append(append: FileOperation, path: str, now: FileState | None, *, is_same_file: bool) -> bool:
    """Whether an append never happened, was lost with its node, or has been cut off by the restore."""
    before = append.before[append.path]
    if now is None or not now.size_bytes:
        return True
    if before is not None and now.size_bytes <= before.size_bytes:
        return is_same_file
    return append.tail is not None and append.tail.is_missing_from(path)


def _is_torn(append: FileOperation, now: FileState | None) -> bool:
    """Whether a file ends within an append. The kernel interrupts a write, or writes it back, by whole pages."""
    before = append.before[append.path]
    if before is None or now is None or append.tail is None:
        return False
    return before.size_bytes < now.size_bytes < append.tail.end and not now.size_bytes % _PAGE_BYTES
