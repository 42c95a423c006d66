"""`ChangeTracker`: logs each change of a file before it happens, whichever thread of this process makes it.

Its patches lie below those of the journal, so it sees only what really happens. Must not import torch.
"""

from __future__ import annotations

import builtins
import contextlib
import enum
import functools
import os
import re
import stat
import sys
import threading
import weakref
from collections.abc import Callable, Collection, Iterator
from typing import Any

from keepstep.checkpoint import layout, undo_log
from keepstep.checkpoint.undo_log import LoggedChange, LoggedEffect, LogHeader
from keepstep.patching.patches import Patches
from keepstep.system.linux import O_TMPFILE
from keepstep.transparent.sandbox import native, paths
from keepstep.transparent.sandbox.originals import posix
from keepstep.transparent.undo import callers, coverage, open_files
from keepstep.transparent.undo.open_files import WriteHook, raw_of
from keepstep.transparent.undo.spool import HIDDEN_VERSIONS, ChangeSpool
from keepstep.transparent.undo.threads import WriterThreads
from keepstep.worker.process.forked_children import ThreadLocal
from keepstep.worker.process.inputs.setup_recorder import WRITE_FLAGS

_SCRATCH = rf"/keepstep-sandbox-|/{re.escape(HIDDEN_VERSIONS)}"


class TrackerRole(enum.Enum):
    """What a process logs."""

    SETUP = enum.auto()  # nothing yet
    RANK = enum.auto()
    FORKED = enum.auto()  # like the rank, for the step in which it was forked
    # Only writes to open files. A worker recomputes batches at will, so whole files are taken for its cache.
    LOADER_WORKER = enum.auto()


class Suspension(ThreadLocal):
    """Lets one thread's calls through while `depth` is not 0."""

    depth = 0

    def __enter__(self) -> None:
        self.depth += 1

    def __exit__(self, *error: object) -> None:
        self.depth -= 1

    @contextlib.contextmanager
    def lifted(self) -> Iterator[None]:
        """Return the context of a signal handler, which is the script's code wherever it runs."""
        depth, self.depth = self.depth, 0
        try:
            yield
        finally:
            self.depth = depth


class ChangeTracker:
    """The patches of this process. They take no lock, and never make a call fail.

    Attributes:
        current_step: Returns the committed steps before the code that runs now.
        batch: What a loader is working on, for `LoggedChange.batch`.
        divert: If set, gets the descriptor and the bytes of each write instead of the file.
        is_journaled: Returns whether the journal has the calling thread's changes.
        on_append: Makes each append that `divert` does not take.
        names: By descriptor, the name of each open file in the journal.
        on_read: If set, gets the argument of each call that opens a file to read it.
    """

    def __init__(self) -> None:
        self.role = TrackerRole.SETUP
        self.spool = ChangeSpool()
        self.current_step: Callable[[], int] = lambda: 0
        self.generation = 0
        self.meetings = 0
        self.batch = ""
        self.divert: Callable[[int, bytes], None] | None = None
        self.is_journaled: Callable[[], bool] = lambda: False
        self.on_append: WriteHook = lambda descriptor, data, write: write()
        self.names: dict[int, str] = {}
        self.on_read: Callable[[Any], None] | None = None
        self.suspended = Suspension()
        self.patches: Patches | None = None
        self.threads = WriterThreads()
        self._own_files = re.compile(_SCRATCH)
        self._files: weakref.WeakKeyDictionary[Any, threading.Thread] = weakref.WeakKeyDictionary()
        self._ends: dict[int, int] = {}  # by descriptor, the least size that its file is known to have
        self._opened_as: dict[int, str] = {}  # by descriptor; these paths are known to be covered
        self._sees_descriptors = self._is_installed = False
        # The step and the path of each file whose contents that step has made, so that they need no further entries.
        self._new: set[tuple[int, str]] = set()
        os.register_at_fork(after_in_child=self._after_fork)

    # ---- the process's life ---------------------------------------------------------------------

    def install(self) -> None:
        """Patch the file functions, once. Call it before the journal does so, and outside the sandbox."""
        if self.patches is not None:
            return
        patches = self.patches = Patches()
        self._is_installed = True
        for names, handler in (
            (("remove", "unlink"), self._remove),
            (("rmdir",), self._remove_directory),
            (("mkdir",), self._make_directory),
            (("rename", "replace"), self._rename),
            (("link", "symlink"), self._link),
            (("truncate", "ftruncate"), self._truncate),
            (("open",), self._os_open),
            (("kill",), self._kill),
        ):
            for name in names:
                patches.function(os, name, handler)
        patches.function(builtins, "open", self._open)
        patches.spread()
        native.install(self._call_native, patches, writers=True)

    def watch_open_files(self, *, only_once: bool = False) -> None:
        """See the writes to the files that the setup or a restore has opened."""
        if only_once and self.patches is not None:
            return
        self.install()
        descriptors = set(open_files.written_descriptors())
        known = {raw.fileno(): file for file in list(self._files) if (raw := raw_of(file)) is not None}
        files = known | open_files.file_objects(descriptors - known.keys())
        for descriptor in descriptors:
            if descriptor in files:
                self._watch(files[descriptor])
            else:
                self._watch_descriptor(descriptor)

    def begin(self, header: LogHeader) -> None:
        """Log this rank's changes from now on."""
        self.watch_open_files()
        self.threads = WriterThreads()
        if header.checkpoints:
            own = rf"(step-\d+-\w+-g\w+|{layout.UNDO_LOG}|{layout.SET_ASIDE})(/|$)|\.(written|keepstep)-"
            self._own_files = re.compile(rf"{_SCRATCH}|^{re.escape(header.checkpoints)}/({own})")
        self.role = TrackerRole.RANK

    def become_loader_worker(self) -> None:
        self.install()
        self.role = TrackerRole.LOADER_WORKER

    def end_step(self) -> None:
        """Bring into the files all that the running step has written."""
        self.threads.settle(self.current_step())
        self.flush()
        self.forget_new_files()

    def forget_new_files(self) -> None:
        """Call when other files may take the names of those that this step has written."""
        self._new.clear()

    def flush(self) -> None:
        for file, opener in list(self._files.items()) if self._files else ():
            # Its buffer may be locked for long, and a text file is not thread-safe.
            if not self.threads.is_busy(opener):
                with contextlib.suppress(OSError, ValueError):  # the script's next write reports it
                    file.flush()

    def renew_names(self) -> None:
        """Give `names` those that the files have now."""
        for descriptor in list(self.names):
            try:
                self.names[descriptor] = coverage.path_of(descriptor)
            except OSError:
                self.names.pop(descriptor, None)

    def open_files(self) -> list[Any]:
        return [file for file in list(self._files) if raw_of(file) is not None]

    def follow_ends(self, changed: Collection[str]) -> None:
        """Let the open ones among these files continue at their new ends. Call `flush` before they change."""
        files = {file.fileno(): file for file in self.open_files()}
        for descriptor in list(self._ends):
            with contextlib.suppress(OSError, ValueError):
                if coverage.path_of(descriptor) not in changed:
                    continue
                was_at_end = os.lseek(descriptor, 0, os.SEEK_CUR) >= self._ends[descriptor]
                self._ends[descriptor] = os.fstat(descriptor).st_size
                if was_at_end and descriptor in files:
                    files[descriptor].seek(0, os.SEEK_END)
                elif was_at_end:
                    os.lseek(descriptor, 0, os.SEEK_END)
        self.forget_new_files()

    def uninstall(self) -> None:
        """Put the file functions back for good."""
        self.role = TrackerRole.SETUP
        self.on_read = None
        self._is_installed = False
        if self.patches is not None:
            self.patches.remove()
        for file in list(self._files):
            open_files.unhook_writes(file)
        self._files.clear()

    def _after_fork(self) -> None:
        if self.role is TrackerRole.RANK:
            self.current_step = functools.partial(int, self.current_step())
            self.role = TrackerRole.FORKED
        self.threads = WriterThreads()
        self.divert = self.on_read = None
        self._files = weakref.WeakKeyDictionary()  # what their buffers hold is the parent's to write

    # ---- entries --------------------------------------------------------------------------------

    def step_of_caller(self) -> int | None:
        """Return the step to which the calling thread's changes belong, or None if they are not logged."""
        if self.role is TrackerRole.SETUP or self.suspended.depth:
            return None
        if self.role is TrackerRole.FORKED and _is_loader_worker():  # nothing tells when its batches are used
            return None
        return (
            self.current_step() if self.is_journaled() else self.threads.step_of_caller(self.current_step())
        )

    def step_of_change(self) -> int | None:
        """Like `step_of_caller`, for any change but a write to an open file."""
        return None if self.role is TrackerRole.LOADER_WORKER else self.step_of_caller()

    def add(self, step: int, kind: LoggedEffect, path: str = "", **fields: Any) -> int:
        """Log an entry, and return its time."""
        fields.setdefault("time_ns", self.spool.next_time_ns())
        fields.setdefault("batch", self.batch)
        # The journal has no writes but appends.
        fields.setdefault("is_journaled", kind is not LoggedEffect.WRITE and self.is_journaled())
        fields.update(generation=self.generation, meetings=self.meetings)
        self.spool.add(LoggedChange(step, kind=kind, path=path, **fields))
        return int(fields["time_ns"])

    def note_delivery(self, batch: str) -> None:
        """Note that the script has got a batch of a loader worker. See `LoggedEffect.DELIVERED`."""
        if self._is_installed and self.spool.has_loader_changes():
            self.add(self.current_step(), LoggedEffect.DELIVERED, batch=batch)

    def note_database(self, path: str) -> None:
        """Call before SQLite opens a database, which it may create together with further files."""
        if paths.status(path) is None and (subject := self._subject(path)):
            for suffix in ("", "-journal", "-wal", "-shm"):
                self.add(subject[0], LoggedEffect.ENSURE, path + suffix)

    def _is_covered(self, path: str) -> bool:
        # The journal must see the appends to its replay's copies.
        return coverage.REPLAY_COPIES in path or (not self._own_files.search(path) and coverage.covers(path))

    def _subject(
        self, given: Any, dir_fd: int | None = None, *, follow: bool = False
    ) -> tuple[int, str] | None:
        """Return the step and the canonical path of a change of a name, or None if it is not logged."""
        if (step := self.step_of_change()) is None:
            return None
        if (path := coverage.locate(given, dir_fd)) is None:
            return None
        if follow and paths.link_target(path) is not None:
            path = os.path.realpath(path)
        return (step, path) if self._is_covered(path) else None

    @contextlib.contextmanager
    def _destroying(
        self, step: int, kind: LoggedEffect, path: str, *, empties: bool = False
    ) -> Iterator[None]:
        """Keep the present version of an existing file, around the call that removes it or changes its contents."""
        time_ns = self.spool.next_time_ns()  # first, so that of two ranks the earlier has the true version
        found = paths.status(path)
        is_new = (step, path) in self._new
        if found is None or (is_new and kind is not LoggedEffect.REMOVE):
            yield
            return
        copy = link = None
        if not is_new and (stat.S_ISREG(found.st_mode) or stat.S_ISLNK(found.st_mode)):
            copy = self.spool.copy(path, found, step)
            if copy is None and (
                kind is LoggedEffect.REMOVE or (empties and _may_get_new_inode(path, found))
            ):
                link = self.spool.link(path, found)
        is_journaled = self.is_journaled() and (kind is LoggedEffect.REMOVE or empties)
        fields = {"identity": _identity(found), "version": copy or link or "", "is_journaled": is_journaled}
        self.add(step, kind, path, time_ns=time_ns, **fields)
        if link is not None and empties:
            _replace_by_empty_file(path, found, link)
        try:
            yield
        except OSError:
            self.add(step, LoggedEffect.VOID, identity=[time_ns])
            raise
        (self._new.discard if kind is LoggedEffect.REMOVE else self._new.add)((step, path))

    @contextlib.contextmanager
    def replacing(self, step: int, path: str) -> Iterator[None]:
        """Log that Keepstep puts a file of the script at `path`, through calls that no patch sees."""
        with self._destroying(step, LoggedEffect.REMOVE, path):
            self.add(step, LoggedEffect.CREATE, path)
            yield

    # ---- names ----------------------------------------------------------------------------------

    def _remove(self, original: Any, /, *args: Any, **kwargs: Any) -> Any:
        subject = self._subject(args[0] if args else kwargs.get("path"), kwargs.get("dir_fd"))
        with self._destroying(subject[0], LoggedEffect.REMOVE, subject[1]) if subject else _NOTHING:
            return original(*args, **kwargs)

    def _remove_directory(self, original: Any, /, *args: Any, **kwargs: Any) -> None:
        subject = self._subject(args[0] if args else kwargs.get("path"), kwargs.get("dir_fd"))
        found = subject and paths.status(subject[1])
        original(*args, **kwargs)
        # This is logged afterwards, because it often fails, and a missing entry loses only an empty directory.
        if subject and found:
            self.add(subject[0], LoggedEffect.REMOVE, subject[1], identity=_identity(found))

    def _make_directory(self, original: Any, /, *args: Any, **kwargs: Any) -> Any:
        subject = self._subject(args[0] if args else kwargs.get("path"), kwargs.get("dir_fd"))
        if subject and paths.status(subject[1]) is None:
            kind = LoggedEffect.ENSURE if callers.tolerates_existing_file() else LoggedEffect.CREATE
            self.add(subject[0], kind, subject[1])
        return original(*args, **kwargs)

    def _link(self, original: Any, /, src: Any, dst: Any, *args: Any, **options: Any) -> Any:
        subject = self._subject(dst, options.get("dir_fd", options.get("dst_dir_fd")))
        if subject and paths.status(subject[1]) is None:
            self.add(subject[0], LoggedEffect.CREATE, subject[1])
        return original(src, dst, *args, **options)

    def _rename(self, original: Any, /, src: Any, dst: Any, **options: Any) -> None:
        source = self._subject(src, options.get("src_dir_fd"))
        target = self._subject(dst, options.get("dst_dir_fd"))
        found = source and paths.status(source[1])
        if source == target or (source and not found):
            original(src, dst, **options)
            return
        with contextlib.ExitStack() as undone_on_error:
            # A library's cache may be at either end.
            step, victim = target or source or (0, "")
            undone_on_error.enter_context(self._destroying(step, LoggedEffect.REMOVE, victim))
            time_ns = None
            if source and target and found:
                time_ns = self.add(
                    step, LoggedEffect.RENAME, source[1], target=victim, identity=_identity(found)
                )
            elif target:
                time_ns = self.add(step, LoggedEffect.CREATE, victim)
            try:
                original(src, dst, **options)
            except OSError:
                self.add(step, LoggedEffect.VOID, identity=[time_ns or 0])
                raise
        if found and stat.S_ISDIR(found.st_mode):
            self.forget_new_files()
        elif source in self._new and target:
            self._new.remove(source)
            self._new.add(target)

    def _kill(self, original: Any, pid: Any, number: Any, /) -> Any:
        if self.role is not TrackerRole.SETUP and number and pid in (0, os.getpid(), os.getppid()):
            self.add(self.current_step(), LoggedEffect.SUICIDE)
        return original(pid, number)

    # ---- opening --------------------------------------------------------------------------------

    def open_with(
        self, given: Any, flags: int, open_file: Callable[[], Any], dir_fd: int | None = None
    ) -> Any:
        """Return the result of `open_file`, which opens `given` with these flags."""
        if self.on_read is not None and not flags & (os.O_WRONLY | os.O_TRUNC):
            self.on_read(given)
        if not flags & (os.O_CREAT | os.O_TRUNC) or flags & O_TMPFILE == O_TMPFILE:
            return open_file()
        if (subject := self._subject(given, dir_fd, follow=not flags & (os.O_NOFOLLOW | os.O_EXCL))) is None:
            return open_file()
        step, path = subject
        found = paths.status(path)
        if found is None and flags & os.O_CREAT:
            # Other ranks may append to it too, and NFS may only have cached that it is missing.
            is_own = flags & (os.O_TRUNC | os.O_EXCL)
            self.add(step, LoggedEffect.CREATE if is_own else LoggedEffect.ENSURE, path)
            if is_own:
                self._new.add(subject)
        elif found and stat.S_ISREG(found.st_mode) and flags & os.O_TRUNC and not flags & os.O_EXCL:
            with self._destroying(step, LoggedEffect.REWRITE, path, empties=True):
                return open_file()
        return open_file()

    def _open(self, original: Any, /, file: Any, mode: Any = "r", *args: Any, **kwargs: Any) -> Any:
        if mode in ("r", "rb", "rt") or not isinstance(mode, str):
            if self.on_read is not None:
                self.on_read(file)
            return original(file, mode, *args, **kwargs)
        open_file = functools.partial(original, file, mode, *args, **kwargs)
        has_opener = len(args) > 5 or kwargs.get("opener") is not None  # which calls os.open itself
        opened = (
            open_file()
            if has_opener or isinstance(file, int)
            else self.open_with(file, _flags(mode), open_file)
        )
        if (raw := raw_of(opened)) is not None and self._written_path(raw.fileno(), is_new=True):
            self._watch(opened)
        return opened

    def _os_open(self, original: Any, /, path: Any, flags: int, mode: int = 0o777, **options: Any) -> Any:
        open_file = functools.partial(original, path, flags, mode, **options)
        descriptor = self.open_with(path, flags, open_file, options.get("dir_fd"))
        if flags & WRITE_FLAGS and self._written_path(descriptor, is_new=True):
            self._watch_descriptor(descriptor)
        return descriptor

    def _call_native(self, given: str, flags: int, original: Callable[[str | None], Any]) -> Any:
        return self.open_with(given, flags, functools.partial(original, None))

    def _watch(self, file: Any) -> None:
        self._note_opened(file.fileno())
        if file not in self._files:
            self._files[file] = threading.current_thread()
            open_files.hook_writes(file, self._write, self._before_truncation)

    def _note_opened(self, descriptor: int) -> None:
        self._ends[descriptor] = os.fstat(descriptor).st_size
        self.names[descriptor] = self._opened_as[descriptor] = coverage.path_of(descriptor)

    def _watch_descriptor(self, descriptor: int) -> None:
        self._note_opened(descriptor)
        # Pipes and sockets pass through these too, so they are patched only for a script that needs it.
        if not self._sees_descriptors and self.patches is not None:
            self._sees_descriptors = True
            self.patches.function(os, "write", self._os_write)
            self.patches.function(os, "pwrite", self._os_pwrite)

    # ---- writing --------------------------------------------------------------------------------

    def _written_path(self, descriptor: int, *, is_new: bool = False) -> str | None:
        """Return the name of an open file of the script. A descriptor's number may have been reused."""
        with contextlib.suppress(OSError):
            path = coverage.path_of(descriptor)
            if not is_new and path == self._opened_as.get(descriptor):
                return path
            if path.startswith("/") and not path.endswith(" (deleted)") and self._is_covered(path):
                return path if not is_new or stat.S_ISREG(os.fstat(descriptor).st_mode) else None
        return None

    def _os_write(self, original: Any, descriptor: Any, data: Any, /) -> Any:
        if descriptor not in self._ends:
            return original(descriptor, data)
        return self._write(descriptor, data, functools.partial(original, descriptor, data))

    def _os_pwrite(self, original: Any, descriptor: Any, *args: Any) -> Any:
        if descriptor in self._ends:
            self._before_truncation(descriptor)
        return original(descriptor, *args)

    def _truncate(self, original: Any, /, *args: Any, **kwargs: Any) -> Any:
        given = args[0] if args else kwargs.get("path")
        if isinstance(given, int):
            self._before_truncation(given)
        elif (subject := self._subject(given, follow=True)) is not None:
            with self._destroying(subject[0], LoggedEffect.REWRITE, subject[1]):
                return original(*args, **kwargs)
        return original(*args, **kwargs)

    def _before_truncation(self, descriptor: int) -> None:
        if (path := self._written_path(descriptor)) and (subject := self._subject(path)):
            with self._destroying(subject[0], LoggedEffect.REWRITE, path):
                self._ends[descriptor] = 0

    def _write(self, descriptor: int, data: Any, write: Callable[[], int]) -> int:
        step = self.step_of_caller()
        if step is None or (path := self._written_path(descriptor)) is None or not (view := bytes_of(data)):
            return write()
        if self.divert is not None and self._has_earlier_rows(step, path, descriptor):
            self.divert(descriptor, bytes(view))
            return len(view)
        if not open_files.is_appending(descriptor):
            return self._continue(step, path, descriptor, view, write)
        return self.on_append(
            descriptor, view, functools.partial(self._append, step, path, descriptor, view, write)
        )

    def _has_earlier_rows(self, step: int, path: str, descriptor: int) -> bool:
        """Whether the file already holds what this repetition writes.

        It does not if the repetition has created or emptied it, as with a download on a new node.
        """
        if self.role is TrackerRole.LOADER_WORKER:  # which does not see its files being opened
            if not open_files.is_appending(descriptor):
                return False
            if not os.fstat(descriptor).st_size:
                self._new.add((step, path))
        return (step, path) not in self._new

    def _append(
        self, step: int, path: str, descriptor: int, view: memoryview, write: Callable[[], int]
    ) -> int:
        try:
            start = os.lseek(descriptor, 0, os.SEEK_END)
        except OSError:  # the number is now that of a named pipe
            return write()
        time_ns = self._add_write(step, LoggedEffect.APPEND, path, start, view)
        count = write()
        end = self._ends[descriptor] = os.lseek(descriptor, 0, os.SEEK_CUR)
        if (end - count, count) != (start, len(view)):  # another process has appended in between
            self._add_write(step, LoggedEffect.APPEND, path, end - count, view[:count])
            self.add(step, LoggedEffect.VOID, identity=[time_ns])
        return count

    def _continue(
        self, step: int, path: str, descriptor: int, view: memoryview, write: Callable[[], int]
    ) -> int:
        try:
            start = os.lseek(descriptor, 0, os.SEEK_CUR)
        except OSError:
            return write()
        known_end = self._ends.get(descriptor, 0)
        if (step, path) not in self._new:
            # NFS sends a file's data before it tells its size, so that is only asked in doubt.
            if start < known_end and start < os.fstat(descriptor).st_size:
                self._before_truncation(descriptor)
            else:
                self._add_write(step, LoggedEffect.WRITE, path, start, view)
        self._ends[descriptor] = max(known_end, start + len(view))
        return write()

    def _add_write(self, step: int, kind: LoggedEffect, path: str, start: int, view: memoryview) -> int:
        if self.role is TrackerRole.LOADER_WORKER:
            self.spool.note_loader_changes()
        return self.add(step, kind, path, start=start, size_bytes=len(view), head=undo_log.head_of(view))


_NOTHING = contextlib.nullcontext()


def bytes_of(data: Any) -> memoryview:
    """Return the bytes that a write gets, or none if the call is going to reject them."""
    with contextlib.suppress(TypeError):
        view = memoryview(data)
        if view.nbytes and view.c_contiguous:
            return view.cast("B")
    return memoryview(b"")


def _is_loader_worker() -> bool:
    data = sys.modules.get("torch.utils.data")
    return data is not None and data.get_worker_info() is not None


def _flags(mode: str) -> int:
    flags = os.O_RDWR if "+" in mode else os.O_WRONLY
    for letter, added in (("w", os.O_TRUNC), ("x", os.O_EXCL), ("a", os.O_APPEND)):
        if letter in mode:
            return flags | os.O_CREAT | added
    return flags


def _identity(found: os.stat_result) -> undo_log.FileIdentity:
    return undo_log.FileIdentity(found.st_ino, found.st_size, found.st_mtime_ns, found.st_mode, found.st_uid)


def _may_get_new_inode(path: str, found: os.stat_result) -> bool:
    """Whether a new file under this name would serve the script as well as the old one, emptied."""
    return found.st_nlink == 1 and found.st_uid == os.geteuid() and posix.access(path, os.W_OK)


def _replace_by_empty_file(path: str, found: os.stat_result, link: str) -> None:
    """Leave the contents to the link. If that fails, the link must go, because it is about to be emptied too."""
    try:
        posix.unlink(path)
    except OSError:
        with contextlib.suppress(OSError):
            posix.unlink(link)
        return
    with contextlib.suppress(OSError):
        descriptor = posix.open(path, os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            posix.fchmod(descriptor, stat.S_IMODE(found.st_mode))
            posix.fchown(descriptor, -1, found.st_gid)
        finally:
            os.close(descriptor)


#: That of this process.
tracker = ChangeTracker()
