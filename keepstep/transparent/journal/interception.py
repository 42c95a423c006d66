"""Routes the script's changes of files through the journal, and a replacement's reads through its replay.

A healthy rank pays only for the calls that change a file. The functions that only look at files are patched during
a replay alone.
"""

from __future__ import annotations

import builtins
import contextlib
import errno
import functools
import logging
import os
import re
import shutil
import stat
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from keepstep.patching.patches import Patches
from keepstep.system.linux import O_TMPFILE
from keepstep.transparent.journal.operations import (
    APPENDS,
    CREATIONS,
    NEED_PATH,
    REMOVALS,
    Effect,
    JournalWriter,
)
from keepstep.transparent.journal.outputs import live_file_handlers, output_tracker
from keepstep.transparent.journal.replay import FileReplay, opening_effect
from keepstep.transparent.journal.timestamps import Timestamps
from keepstep.transparent.process.executor_tasks import tasks
from keepstep.transparent.sandbox import file_api, kernel, native, paths
from keepstep.transparent.sandbox.originals import posix
from keepstep.transparent.undo import callers, coverage
from keepstep.transparent.undo.open_files import is_appending, raw_of
from keepstep.transparent.undo.tracker import Suspension, tracker
from keepstep.worker.process.inputs.setup_recorder import WRITE_FLAGS

_RISKY_COMMAND = re.compile(r"(^|[\s;&|(/])(mv|rm|rmdir|ln)\s|>>")
_MAX_COMMAND_CHARS = 200
_NAMING = CREATIONS | {Effect.WRITE, Effect.RENAME}


class _OpenFile(NamedTuple):
    file: weakref.ref[Any]
    path: str


class Interceptor:
    """The patches of this process. They journal the calls of the main thread, and of its segment's thread pool tasks.

    Attributes:
        writer: Returns the journal of the running segment. None outside segments, where all calls pass.
        replay: Set while a replacement repeats the lost rank's segment.
        on_other_thread: If set, gets the renames and removals of other threads, which have no journal.
        forgive: Asked whether the removal of a missing file may succeed.
        on_change: These get the path of each file that a journaled call writes, replaces or removes.
        on_read: Gets the argument of each `open` for reading in a segment.
        make_room: Gets the path of an existing file before the script fails to create it.
    """

    def __init__(self) -> None:
        self.writer: Callable[[], JournalWriter] | None = None
        self.replay: FileReplay | None = None
        self.on_other_thread: Callable[[str], None] | None = None
        self.forgive: Callable[[str], bool] = lambda path: False
        self.on_change: list[Callable[[str], None]] = []
        self.on_read: Callable[[object], None] = lambda given: None
        self.make_room: Callable[[str], None] | None = None
        self.suspended = Suspension()
        self._thread = threading.main_thread().ident
        # Guards the journal and the replay. It is not held during a call that may take long.
        self._lock = threading.RLock()
        self._diverted: list[_OpenFile] = []  # opened by a replay under another name
        self._reads: Patches | None = None
        self._timestamps = Timestamps()  # of the main thread
        tracker.install()  # below these patches
        tracker.is_journaled = self._has_journal
        tracker.on_append = self._append
        patches = self._patches = Patches()
        for name, effect in (("remove", Effect.REMOVE), ("unlink", Effect.REMOVE), ("rmdir", Effect.RMDIR)):
            patches.function(os, name, functools.partial(self._with_path, effect))
        patches.function(os, "mkdir", functools.partial(self._with_path, Effect.MKDIR))
        patches.function(shutil, "rmtree", functools.partial(self._with_path, Effect.RMTREE))
        for name in ("rename", "replace"):
            patches.function(os, name, self._rename)
        for name in ("link", "symlink"):
            patches.function(os, name, self._link)
        patches.function(os, "open", self._os_open)
        patches.function(builtins, "open", self._open)
        patches.function(os, "system", self._system)
        patches.function(time, "strftime", self._format_time)
        patches.spread()
        patches.method(subprocess.Popen, "_execute_child", self._execute_child)
        patches.method(logging.FileHandler, "handle", self._log)
        native.install(self._call_native, patches, writers=True)
        os.register_at_fork(after_in_child=self._stop)

    def uninstall(self) -> None:
        """Put the file functions back for good. Call outside a segment."""
        self._patches.remove()

    def keep_forgiving(self) -> None:
        """After `uninstall`, still ask `forgive` about the removal of a missing file."""

        def remove(original: Any, /, *args: Any, **kwargs: Any) -> None:
            try:
                original(*args, **kwargs)
            except FileNotFoundError:
                path = self._locate(args[0] if args else kwargs.get("path"), kwargs.get("dir_fd"))
                if path is None or not self.forgive(path):
                    raise

        self._patches = Patches()
        for module, name in ((os, "remove"), (os, "unlink"), (os, "rmdir"), (shutil, "rmtree")):
            self._patches.function(module, name, remove)
        self._patches.spread()

    def _stop(self) -> None:
        self.writer = self.replay = self.on_other_thread = None
        self._lock = threading.RLock()  # its holder may not exist in this child

    def is_journaled(self) -> bool:
        """Return whether the calling thread's changes go into the journal now."""
        return not self.suspended.depth and self._has_journal()

    def _has_journal(self) -> bool:
        return self.writer is not None and self._is_repeated_thread()

    def _is_repeated_thread(self) -> bool:
        """Whether a replacement would repeat what the calling thread does."""
        task = tasks.current()
        return threading.get_ident() == self._thread if task is None else task.is_in_segment

    def _replay_in_force(self) -> FileReplay | None:
        """Other threads have no journal, but must find the files where the main thread does."""
        replay = self.replay
        return replay if replay is not None and replay.shows_past and not self.suspended.depth else None

    def _locate(self, path: Any, dir_fd: int | None = None, *, follow: bool = False) -> str | None:
        """Return the canonical form of a path argument, or None if the journal does not cover it."""
        with self.suspended:
            if (text := coverage.locate(path, dir_fd)) is None:
                return None
            try:
                if follow and self.replay is not None:
                    text = self.replay.resolve(text)
                elif follow and paths.link_target(text) is not None:
                    text = os.path.realpath(text)
            except OSError:  # the call itself reports it
                return None
            return text if coverage.covers(text) else None

    # ---- segments -------------------------------------------------------------------------------

    def begin_segment(self, writer: Callable[[], JournalWriter]) -> None:
        """Journal from now on."""
        tracker.renew_names()
        self.writer = writer

    def end_segment(self) -> None:
        """Stop journaling, once the segment's rows are in their files."""
        tracker.end_step()
        with self._lock:
            self.writer = None
            self._timestamps = Timestamps()

    def count_meeting(self) -> None:
        """Call when the script starts a collective on the host, in which all ranks take part."""
        tracker.meetings += 1
        if (replay := self.replay) is not None:
            with self._lock:
                replay.show_peer_operations(tracker.meetings)

    def note_open_logs(self) -> None:
        """At a commit point, tell the output tracker about the open files that a snapshot may not hold."""
        for file in tracker.open_files():
            with contextlib.suppress(OSError, ValueError):  # closed by another thread
                if is_appending(descriptor := file.fileno()) or file in map(_stream_of, live_file_handlers()):
                    output_tracker.note_descriptor(descriptor, raw_of(file).tell())

    # ---- changes --------------------------------------------------------------------------------

    def _with_path(self, effect: Effect, original: Any, /, *args: Any, **kwargs: Any) -> Any:
        given = args[0] if args else kwargs.get("path")
        if self.on_other_thread is not None and effect in REMOVALS:
            self._note_thread(given, kwargs.get("dir_fd"))
        if not self.is_journaled() or (path := self._locate(given, kwargs.get("dir_fd"))) is None:
            return original(*args, **kwargs)
        try:
            with file_api.named(given):
                return self._change(effect, path, "", functools.partial(original, *args, **kwargs))
        except FileNotFoundError:
            if effect is Effect.RMTREE and self.replay is not None:  # its options decide about the error
                with self.suspended, file_api.named(given):
                    options = {name: value for name, value in kwargs.items() if name != "path"}
                    if len(args) > 1 or options:
                        return original(self.replay.missing_path(), *args[1:], **options)
            if effect not in REMOVALS or not self.forgive(path):
                raise
            return None

    def _rename(self, original: Any, /, src: Any, dst: Any, **options: Any) -> None:
        if self.on_other_thread is not None:
            self._note_thread(src, options.get("src_dir_fd"))
        if not self.is_journaled() or (target := self._locate(dst, options.get("dst_dir_fd"))) is None:
            return original(src, dst, **options)
        if not isinstance(src, file_api.PATH_TYPES):  # the call itself reports it
            return original(src, dst, **options)
        with self.suspended:
            folder = options.get("src_dir_fd")
            source = self._locate(src, folder) or (
                paths.canonical(os.fsdecode(file_api.without_buffer(src))) if not folder else target
            )
        with file_api.named(src, dst):
            self._change(Effect.RENAME, source, target, functools.partial(original, src, dst, **options))
        return None

    def _note_thread(self, given: Any, dir_fd: int | None) -> None:
        report = self.on_other_thread
        if report is not None and not self._is_repeated_thread() and (path := self._locate(given, dir_fd)):
            report(path)

    def _link(self, original: Any, /, src: Any, dst: Any, *args: Any, **options: Any) -> None:
        folder = options.get("dir_fd", options.get("dst_dir_fd"))
        if not self.is_journaled() or (path := self._locate(dst, folder)) is None:
            original(src, dst, *args, **options)
            return
        with file_api.named(src, dst):
            self._change(Effect.LINK, path, "", functools.partial(original, src, dst, *args, **options))

    def _append(self, descriptor: int, data: memoryview, write: Callable[[], int]) -> int:
        if not self._has_journal():
            return write()

        def original() -> int:
            count = write()
            with self._lock:
                if self.writer is not None:
                    output_tracker.note_append(descriptor, data[:count])
            return count

        if self.suspended.depth:  # as within a log record
            return original()
        # Tasks may append to one file in another order in a replacement, so their writes are matched by task.
        task = tasks.current()
        origin = "" if task is None else task.name
        # The file's size tells whether an append took place, so no other may come between its entry and its write.
        with self._lock:
            path = tracker.names.get(descriptor) or coverage.path_of(descriptor)
            return int(self._change(Effect.APPEND, path, origin, original, len(data), data))

    def _log(self, original: Any, handler: logging.FileHandler, record: logging.LogRecord) -> Any:
        if not self.is_journaled() or (path := self._locate(handler.baseFilename, follow=True)) is None:
            return original(handler, record)
        # Only one of the two processes may log a line such as a warning, so records are matched by their origin.
        origin = f"{record.filename}:{record.lineno}"
        return self._change(Effect.LOG, path, origin, functools.partial(original, handler, record), True)

    def _change(
        self,
        effect: Effect,
        path: str,
        target: str,
        original: Callable[[], Any],
        repeated: Any = None,
        data: memoryview | None = None,
    ) -> Any:
        """Make a change once. Returns `repeated` if the lost rank has made it. `data` is what an append writes."""
        with self.suspended:
            with self._lock:
                self._note_output(effect, path, target)
                if (replay := self.replay) is not None and replay.repeat(effect, path, target):
                    return repeated
            if effect in CREATIONS:
                self._before_creation(path)
            elif effect is Effect.RENAME and self.make_room is not None and paths.is_directory(target):
                self._before_creation(target)
            if (effect in NEED_PATH or effect in CREATIONS) and (effect in CREATIONS) == bool(
                paths.status(path)
            ):
                return original()  # it fails, as in `makedirs(exist_ok=True)`
            return self._journal(effect, path, target, original, data)

    def _before_creation(self, path: str) -> None:
        """If the script tolerates an existing directory, other ranks may be writing into it already."""
        if self.make_room is not None and paths.status(path) and not callers.tolerates_existing_file():
            with self._lock:
                self.make_room(path)

    def _note_output(self, effect: Effect, path: str, target: str = "") -> None:
        """Call with the lock. A task's segment may have ended, and the commit point reads the tracker."""
        if self.writer is not None:
            output_tracker.note_change(effect, path, target)

    def _journal(
        self,
        effect: Effect,
        path: str,
        target: str,
        original: Callable[[], Any],
        data: memoryview | None = None,
    ) -> Any:
        for callback in self.on_change:
            callback(target if effect is Effect.RENAME else path)
        if (position := self.announce(effect, path, target, data)) is None or effect in APPENDS:
            return original()
        try:
            result = original()
        except OSError as error:
            self._conclude(position, error.errno or errno.EIO)
            raise
        self._conclude(position, 0)
        return result

    def announce(
        self, effect: Effect, path: str, target: str = "", data: memoryview | None = None
    ) -> int | None:
        """Store an operation that is about to happen. Returns its position, or None if it has no journal."""
        if effect is not Effect.LOG and (task := tasks.current()) is not None:
            task.site.writes_files = True
        with self._lock, self.suspended:
            if self.writer is None or not self._is_repeated_thread():  # a task's segment may end at any time
                return None
            if effect in _NAMING:
                self.writer().add_timestamps(self._timestamps.within(f"{path}\0{target}"))
            # A task runs beside the main thread, so other ranks may wait for its files before they come to a meeting.
            meetings = tracker.meetings if tasks.current() is None else 0
            return self.writer().announce(effect, path, target, data, meetings)

    def _conclude(self, position: int, error: int) -> None:
        with self._lock:
            if self.writer is not None and self._is_repeated_thread():
                self.writer().conclude(position, error)

    def _format_time(self, original: Callable[..., str], /, *args: Any) -> str:
        text = original(*args)
        if threading.get_ident() != self._thread or not self.is_journaled():
            return text
        with self._lock:
            return self._timestamps.result(sys._getframe(2), text)  # above this method and its stand-in

    def _system(self, original: Any, /, command: Any) -> Any:
        self._note_program(command)
        return original(command)

    def _execute_child(self, original: Any, process: Any, command: Any, *args: Any, **kwargs: Any) -> Any:
        self._note_program(command)
        return original(process, command, *args, **kwargs)

    def _note_program(self, command: Any) -> None:
        if self.is_journaled():
            text = " ".join(map(str, command)) if isinstance(command, list | tuple) else str(command)
            if _RISKY_COMMAND.search(text):
                self.announce(Effect.PROGRAM, text[:_MAX_COMMAND_CHARS])

    # ---- opening --------------------------------------------------------------------------------

    def _open(self, original: Any, /, file: Any, mode: Any = "r", *args: Any, **kwargs: Any) -> Any:
        reads = mode in ("r", "rb", "rt")
        if reads and self.writer is not None:
            self.on_read(file)
        idle = self.replay is None and (reads or not self.is_journaled())
        if idle or self.suspended.depth or isinstance(file, int):
            return original(file, mode, *args, **kwargs)
        has_opener = len(args) > 5 or kwargs.get("opener") is not None  # which calls os.open itself
        if has_opener or (path := self._locate(file, follow=True)) is None:
            return original(file, mode, *args, **kwargs)
        if _is_special(path):
            return original(file, mode, *args, **kwargs)

        def opener(name: Any, flags: int) -> int:
            return int(self._open_at(path, flags, functools.partial(_open_descriptor, name)))

        with file_api.named(file):
            opened = original(file, mode, *args, **kwargs | {"opener": opener})
        if not reads and self.is_journaled():
            self._follow(opened, path, appends="a" in mode)
        return opened

    def _follow(self, opened: Any, path: str, *, appends: bool) -> None:
        tracker.names[opened.fileno()] = path  # a replay may have opened it elsewhere
        if (replay := self._replay_in_force()) is None:
            return
        with self.suspended, contextlib.suppress(OSError):
            if (real := replay.current_path(path)) and posix.stat(real).st_ino != os.fstat(
                opened.fileno()
            ).st_ino:
                self._diverted.append(_OpenFile(weakref.ref(opened), real))
            if appends and (state := replay.past_state(path)) is not None:
                opened.seek(state.size_bytes)  # for `tell`: writes go to the end in any case

    def _os_open(self, original: Any, /, path: Any, flags: int, mode: int = 0o777, **options: Any) -> Any:
        idle = self.replay is None and not (flags & WRITE_FLAGS and self.is_journaled())
        if idle or self.suspended.depth or flags & O_TMPFILE == O_TMPFILE:
            return original(path, flags, mode, **options)
        follow = not flags & (os.O_NOFOLLOW | os.O_EXCL)
        if (found := self._locate(path, options.get("dir_fd"), follow=follow)) is None or _is_special(found):
            return original(path, flags, mode, **options)
        with file_api.named(path):
            opened = self._open_at(
                found, flags, lambda at, flags: original(at or path, flags, mode, **options)
            )
        if opened in tracker.names:
            tracker.names[opened] = found
        return opened

    def _call_native(self, given: str, flags: int, original: Callable[[str | None], Any]) -> Any:
        idle = self.replay is None and not self.is_journaled()
        if idle or self.suspended.depth or (path := self._locate(given, follow=True)) is None:
            return original(None)
        return self._open_at(path, flags, lambda at, flags: original(at))

    def _open_at(self, path: str, flags: int, original: Callable[[str | None, int], Any]) -> Any:
        """Call `original` with the location of a file, or None for the script's own name, and the flags."""
        journaled, replay = self.is_journaled(), self.replay
        with self.suspended:
            if not flags & WRITE_FLAGS:
                shows_past = replay is not None and replay.shows_past
                return original(replay.for_reading(path) if replay and shows_past else None, flags)
            with self._lock:
                if journaled and not flags & os.O_APPEND:
                    self._note_output(Effect.WRITE, path)
                repeated = None if replay is None else replay.for_writing(path, flags)
            if repeated is not None:
                return original(None if repeated[0] == path else repeated[0], repeated[1])
            if journaled and flags & os.O_EXCL:
                self._before_creation(path)
            exists = paths.status(path) is not None
            fails = flags & os.O_EXCL if exists else not flags & os.O_CREAT
            if not journaled or fails or (effect := opening_effect(flags, exists=exists)) is None:
                return original(None, flags)
            return self._journal(effect, path, "", functools.partial(original, None, flags))

    # ---- a replay -------------------------------------------------------------------------------

    def begin_replay(self, replay: FileReplay) -> None:
        """Answer from `replay`, until `end_replay`."""
        self.replay = replay
        self._timestamps.inherited = replay.timestamps
        patches = self._reads = Patches()
        patches.function(os, "stat", self._status)
        patches.function(os, "lstat", functools.partial(self._status, follow_symlinks=False))
        patches.function(os, "access", self._access)
        patches.function(os, "readlink", self._readlink)
        patches.function(os, "listdir", self._listdir)
        patches.function(os, "scandir", self._scandir)
        for name in ("chmod", "chown", "utime", "setxattr", "listxattr"):
            patches.function(os, name, self._metadata)
        patches.spread()
        native.install(self._call_native, patches, writers=False)

    def end_replay(self) -> None:
        """Return to the real files."""
        replay, self.replay = self.replay, None
        if replay is None or self._reads is None:
            return
        self._reads.remove()
        diverted, self._diverted = self._diverted, []
        for opened in diverted:
            if (raw := raw_of(file := opened.file())) is not None:
                with contextlib.suppress(OSError):
                    file.flush()  # type: ignore[union-attr]
                    _move_descriptor(raw.fileno(), opened.path)
        replay.finish()

    @contextlib.contextmanager
    def _looking_at(self, given: Any, options: dict[str, Any]) -> Iterator[tuple[FileReplay, str] | None]:
        replay, follow = self._replay_in_force(), options.get("follow_symlinks", True)
        if replay is None or (path := self._locate(given, options.get("dir_fd"), follow=follow)) is None:
            yield None
        else:
            with self.suspended, file_api.named(given):
                yield replay, path

    def _status(self, original: Any, /, path: Any, **options: Any) -> Any:
        with self._looking_at(path, options) as found:
            if found is not None and (state := found[0].state(found[1])) is not None:
                return state.as_status()
        if original.__name__ == "lstat":
            options.pop("follow_symlinks")
        elif found is not None:  # a link may have led elsewhere
            return original(found[1], **options)
        return original(path, **options)

    def _access(self, original: Any, /, path: Any, mode: int, **options: Any) -> Any:
        try:
            with self._looking_at(path, options) as found:
                if found is not None and found[0].state(found[1]) is not None:
                    return True
        except OSError:
            return False
        return original(path, mode, **options)

    def _readlink(self, original: Any, /, path: Any, **options: Any) -> Any:
        with self._looking_at(path, options | {"follow_symlinks": False}) as found:
            if found is not None and (state := found[0].state(found[1])) is not None:
                if not stat.S_ISLNK(state.mode):
                    raise kernel.error(errno.EINVAL)
                return file_api.like(path, state.contents or "")
        return original(path, **options)

    def _names(self, path: Any) -> list[str] | None:
        with self._looking_at("." if path is None else path, {}) as found:
            return None if found is None else found[0].names(found[1])

    def _listdir(self, original: Any, /, path: Any = None) -> Any:
        if (names := self._names(path)) is None:
            return original(path)
        return [file_api.like(path or ".", name) for name in names]

    def _scandir(self, original: Any, /, path: Any = None) -> Any:
        if (names := self._names(path)) is None:
            return original(path)
        folder = os.fspath(file_api.without_buffer(path) or ".")
        entries = [os.path.join(folder, file_api.like(folder, name)) for name in names]
        return file_api.Listing(
            [file_api.ListedFile(os.path.basename(entry), entry, os.path.abspath(entry)) for entry in entries]
        )

    def _metadata(self, original: Any, /, path: Any = None, *args: Any, **options: Any) -> Any:
        with self._looking_at(path, options) as found:
            if found is not None and found[0].for_metadata(found[1]) is None:
                return [] if original.__name__ == "listxattr" else None
        return original(path, *args, **options)


def _open_descriptor(name: Any, location: str | None, flags: int) -> int:
    return int(tracker.open_with(location or name, flags, lambda: posix.open(location or name, flags, 0o666)))


def _stream_of(handler: logging.FileHandler) -> Any:
    return getattr(handler, "stream", None)


def _is_special(path: str) -> bool:
    """Whether `path` is a pipe or a device, on which a call may block."""
    found = paths.status(path)
    return found is not None and not (stat.S_ISREG(found.st_mode) or stat.S_ISDIR(found.st_mode))


def _move_descriptor(descriptor: int, path: str) -> None:
    real = posix.open(path, os.O_RDWR)
    try:
        os.lseek(real, 0, os.SEEK_END)
        os.dup2(real, descriptor, inheritable=False)
    finally:
        os.close(real)


_interceptor: Interceptor | None = None


def install() -> Interceptor:
    """Patch the file functions, once. Call it outside the sandbox and before a restore."""
    global _interceptor
    if _interceptor is None:
        _interceptor = Interceptor()
    return _interceptor


def installed() -> Interceptor | None:
    """Return the patches of this process, once it trains as a rank."""
    return _interceptor


@contextlib.contextmanager
def bypassed() -> Iterator[None]:
    """Let the calling thread see the real files, also during a replay, and keep its changes out of both logs."""
    with tracker.suspended, contextlib.nullcontext() if _interceptor is None else _interceptor.suspended:
        yield
