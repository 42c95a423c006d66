"""Routes the script's changes of files through the journal, and a replacement's reads through its replay.

A healthy rank pays only for the calls that change a file. The functions that only look at files are patched during
a replay alone.
"""

from __future__ import annotations

import builtins
import contextlib
import errno
import functools
import io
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
from keepstep.transparent.journal import callers
from keepstep.transparent.journal.operations import (
    APPENDS,
    CREATIONS,
    NEED_PATH,
    REMOVALS,
    Effect,
    FileState,
    JournalWriter,
)
from keepstep.transparent.journal.outputs import live_file_handlers, output_tracker
from keepstep.transparent.journal.replay import FileReplay, opening_effect
from keepstep.transparent.journal.timestamps import Timestamps
from keepstep.transparent.journal.undo_log import LoggedEffect, UndoLog, head_of
from keepstep.transparent.process.executor_tasks import tasks
from keepstep.transparent.sandbox import file_api, kernel, native, paths, places
from keepstep.transparent.sandbox.originals import posix
from keepstep.worker.process.forked_children import ThreadLocal
from keepstep.worker.process.inputs.setup_recorder import WRITE_FLAGS

# Bytecode does not depend on how often it is written, and trackers continue their own files.
# Users keep output in folders such as `.cache` and `wandb` too, so a folder's name is not enough.
_IGNORED = re.compile(
    r"/__pycache__(/[^/]*\.(pyc|nb[ci])[^/]*)?$|\.tfevents\.[^/]*$|/joblib_memmapping_folder_"
    r"|/wandb/(.*/)?(debug[^/]*\.log|[^/]*\.wandb)$"
)
_RISKY_COMMAND = re.compile(r"(^|[\s;&|(/])(mv|rm|rmdir|ln)\s|>>")
_MAX_COMMAND_CHARS = 200
_MAX_LOCK_BYTES = 256
_NAMING = CREATIONS | {Effect.WRITE, Effect.RENAME}


class _Suspension(ThreadLocal):
    """Lets one thread's calls through: those inside an intercepted call, and Keepstep's own."""

    depth = 0

    def __enter__(self) -> None:
        self.depth += 1

    def __exit__(self, *error: object) -> None:
        self.depth -= 1


class _OpenFile(NamedTuple):
    file: weakref.ref[Any]
    path: str


class _RawWriter:
    """Stands for the `write` of the raw file under `file`.

    Unlike that method, `write` is Python code, in which a signal handler can raise after the bytes are in the file.
    The file's buffer takes that for a failed write, and offers the same bytes again.
    """

    def __init__(self, file: Any, write: Callable[[Any], int]) -> None:
        raw = _raw(file)
        self._raw = weakref.ref(raw)
        self._write = write
        self._is_buffered = file is not raw and raw.seekable()
        self._unacknowledged = b""

    def __call__(self, data: Any) -> int:
        written, self._unacknowledged = self._unacknowledged, b""
        if written and bytes(data).startswith(written):
            return len(written)
        raw: Any = self._raw()
        position = raw.tell() if self._is_buffered else None
        try:
            return self._write(data)
        except BaseException:
            if self._is_buffered and raw.tell() != position:
                self._unacknowledged = bytes(data)
            raise


#: A handler that raises in here can also keep a write from the undo log.
WRITING_CODE = frozenset({_RawWriter.__call__.__code__})


class Interceptor:
    """The patches of this process. They journal the calls of the main thread, and of its segment's thread pool tasks.

    Attributes:
        writer: Returns the journal of the running segment. None outside segments, where all calls pass.
        replay: Set while a replacement repeats the lost rank's segment.
        on_other_thread: If set, gets the renames and removals of other threads, which have no journal.
        forgive: Asked whether the removal of a missing file may succeed.
        on_change: These get the path of each file that a journaled call writes, replaces or removes.
        on_read: Gets the argument of each `open` for reading in a segment.
        undo_log: In a job with checkpoints, also gets each change that really happens.
        make_room: Gets the path of an existing file before the script fails to create it.
        meetings: The number of meetings of all ranks in the running segment. See peers.py.
    """

    def __init__(self) -> None:
        self.writer: Callable[[], JournalWriter] | None = None
        self.replay: FileReplay | None = None
        self.on_other_thread: Callable[[str], None] | None = None
        self.forgive: Callable[[str], bool] = lambda path: False
        self.on_change: list[Callable[[str], None]] = []
        self.on_read: Callable[[object], None] = lambda given: None
        self.undo_log: UndoLog | None = None
        self.make_room: Callable[[str], None] | None = None
        self.segment_count = 0
        self.meetings = 0
        self.suspended = _Suspension()
        self._thread = threading.main_thread().ident
        # Guards the journal, the replay and `_appending`. It is not held during a call that may take long.
        self._lock = threading.RLock()
        self._appending: list[_OpenFile] = []
        self._writing: list[_OpenFile] = []  # open only for writing, and only with an undo log
        self._diverted: list[_OpenFile] = []  # opened by a replay under another name
        self._reads: Patches | None = None
        self._timestamps = Timestamps()  # of the main thread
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
        self.writer = self.replay = self.on_other_thread = self.undo_log = None
        self._lock = threading.RLock()  # its holder may not exist in this child

    def is_journaled(self) -> bool:
        """Return whether the calling thread's changes go into the journal now."""
        return self.writer is not None and not self.suspended.depth and self._is_repeated_thread()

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
            try:
                text = os.fsdecode(file_api.without_buffer(path))
                if not text or text.startswith(("/dev/std", "/dev/fd/", "/proc/")):
                    return None
                if dir_fd is not None:
                    text = os.path.join(posix.readlink(f"/proc/self/fd/{dir_fd}"), text)
                text = paths.canonical(text)
                if follow and self.replay is not None:
                    text = self.replay.resolve(text)
                elif follow and paths.link_target(text) is not None:
                    text = os.path.realpath(text)
            except (OSError, TypeError, ValueError):  # the call itself reports it
                return None
            return text if covers(text) else None

    # ---- segments -------------------------------------------------------------------------------

    def begin_segment(self, writer: Callable[[], JournalWriter]) -> None:
        """Journal from now on."""
        self.segment_count += 1
        self.writer = writer
        for opened in self._appending:
            self._count_writes(opened)
        # A file that the segment itself opens is new or empty, so only its later writes matter to a resume.
        self._writing = [opened for opened in self._writing if self._follow_position(opened)]

    def end_segment(self) -> None:
        """Stop journaling, and leave nothing in the script's objects that a snapshot would find."""
        for opened in (*self._appending, *self._writing):
            self._release(opened)
        with self._lock:
            self.writer = None
            self._timestamps = Timestamps()

    def count_meeting(self) -> None:
        """Call when the script starts a collective on the host, in which all ranks take part."""
        self.meetings += 1
        if (replay := self.replay) is not None:
            with self._lock:
                replay.show_peer_operations(self.meetings)

    @contextlib.contextmanager
    def interrupted(self, writer: Callable[[], JournalWriter]) -> Iterator[None]:
        """Journal a signal handler into `writer`, if it interrupts a commit point or an intercepted call.

        After an exception at a commit point, journaling goes on for the code that handles it.
        """
        if self.is_journaled():
            yield
            return
        depth = self.suspended.depth
        earlier = self.writer
        self.suspended.depth = 0
        self.begin_segment(writer)
        try:
            yield
        finally:
            self.suspended.depth = depth
            self.writer = earlier or writer
        if earlier is None:
            self.end_segment()

    def note_open_logs(self) -> None:
        """At a commit point, tell the output tracker about the open files that a snapshot may not hold."""
        streams = [getattr(handler, "stream", None) for handler in live_file_handlers()]
        for file in (*streams, *(opened.file() for opened in self._appending)):
            with contextlib.suppress(OSError, ValueError):  # a pipe, or closed by another thread
                if (raw := _raw(file)) is not None and _is_output(raw.fileno()):
                    output_tracker.note_descriptor(raw.fileno(), raw.tell())

    def watch(self, file: Any, path: str) -> None:
        """Journal the writes to a file that is open for appending, for as long as it is."""
        opened = _OpenFile(weakref.ref(file), path)
        with self._lock:
            still_open = [other for other in self._appending if _raw(other.file()) is not None]
            self._appending = [*still_open, opened]
            if self.writer is not None:
                self._count_writes(opened)

    def watch_position(self, file: Any, path: str) -> None:
        """From the next segment on, tell the undo log about the writes to a file that is not open for appending."""
        if self.undo_log is not None and not file.readable() and file.seekable():
            with self._lock:
                still_open = [other for other in self._writing if _raw(other.file()) is not None]
                self._writing = [*still_open, _OpenFile(weakref.ref(file), path)]

    def _follow_position(self, opened: _OpenFile) -> bool:
        if (raw := _raw(file := opened.file())) is None:
            return False
        with contextlib.suppress(OSError):  # the script has closed its descriptor
            raw.write = _RawWriter(file, functools.partial(self._continue, weakref.ref(raw), [raw.tell()]))
        return True

    def _count_writes(self, opened: _OpenFile) -> None:
        if (raw := _raw(file := opened.file())) is not None:
            raw.write = _RawWriter(file, functools.partial(self._append, weakref.ref(raw), opened.path))

    def _release(self, opened: _OpenFile) -> None:
        if (raw := _raw(file := opened.file())) is None:
            return
        with contextlib.suppress(OSError, ValueError):  # the script's next write reports it
            file.flush()  # type: ignore[union-attr]
        vars(raw).pop("write", None)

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

    def _append(self, raw: weakref.ref[io.FileIO], path: str, data: Any) -> Any:
        original = functools.partial(self._write, raw, data)
        if not self.is_journaled():
            return original()
        # Tasks may append to one file in another order in a replacement, so their writes are matched by task.
        task = tasks.current()
        origin = "" if task is None else task.name
        # The file's size tells whether an append took place, so no other may come between its entry and its write.
        with self._lock:
            view = _bytes_of(data)
            return self._change(Effect.APPEND, path, origin, original, len(view), view)

    def _write(self, reference: weakref.ref[Any], data: Any) -> int:
        raw: Any = reference()
        count = io.FileIO.write(raw, data)
        if self._is_repeated_thread():
            with self._lock:
                if self.writer is not None:
                    output_tracker.note_append(raw.fileno(), _bytes_of(data)[:count])
        if (log := self.undo_log) is not None and count:
            with contextlib.suppress(OSError):  # it has no position, as with a log into a pipe
                # Only now is the offset known, because other ranks may append too.
                head = head_of(_bytes_of(data)[:count])
                log.note_write(LoggedEffect.APPEND, _path_of(raw), raw.tell() - count, count, head)
        return count

    def _continue(self, reference: weakref.ref[Any], position: list[int], data: Any) -> int:
        """Write to a file of `watch_position`. `position` holds the end of the last write, or -1 after a `seek`."""
        raw: Any = reference()
        count = io.FileIO.write(raw, data)
        if (log := self.undo_log) is None or not count or position[0] < 0:
            return count
        with contextlib.suppress(OSError):
            # A resume does not repeat what a thread has begun before the checkpoint, such as a save.
            if raw.tell() - count == position[0] and self._is_repeated_thread():
                head = head_of(_bytes_of(data)[:count])
                log.note_write(LoggedEffect.WRITE, _path_of(raw), position[0], count, head)
                position[0] += count
            else:
                log.note(LoggedEffect.REWRITE, _path_of(raw))
                position[0] = -1
        return count

    def _log(self, original: Any, handler: logging.FileHandler, record: logging.LogRecord) -> Any:
        if not self.is_journaled() or (path := self._locate(handler.baseFilename, follow=True)) is None:
            return original(handler, record)
        # Only one of the two processes may log a line such as a warning, so records are matched by their origin.
        origin = f"{record.filename}:{record.lineno}"
        raw = _raw(getattr(handler, "stream", None))
        attributes = {} if raw is None or "write" in vars(raw) else vars(raw)
        if raw is not None:
            attributes["write"] = _RawWriter(handler.stream, functools.partial(self._write, weakref.ref(raw)))
        log = self.undo_log
        before = FileState.of(path) if log is not None and raw is None else None
        try:
            return self._change(Effect.LOG, path, origin, functools.partial(original, handler, record), True)
        except BaseException:
            with contextlib.suppress(OSError, ValueError):
                handler.flush()  # while the `_RawWriter` still knows what has been written
            raise
        finally:
            attributes.pop("write", None)
            # What a handler does to its files within a record is not intercepted.
            if log is not None and raw is None:
                _note_opened_log(log, path, before)
            elif log is not None and raw.closed:
                log.note(LoggedEffect.UNRECORDED, target=f"{path} was rotated")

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
            if self.undo_log is not None and effect not in APPENDS:
                original = functools.partial(_with_undo_log, self.undo_log, effect, path, target, original)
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
            meetings = self.meetings if tasks.current() is None else 0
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
            return int(self._open_at(path, flags, lambda at, flags: posix.open(at or name, flags, 0o666)))

        with file_api.named(file):
            opened = original(file, mode, *args, **kwargs | {"opener": opener})
        if not reads and self.is_journaled():
            self._follow(opened, path, appends="a" in mode)
        return opened

    def _follow(self, opened: Any, path: str, *, appends: bool) -> None:
        if appends:
            self.watch(opened, path)
        else:
            self.watch_position(opened, path)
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
        # Writes to a descriptor are not seen, so they count as changes in place.
        appends = flags & os.O_APPEND
        with file_api.named(path):
            return self._open_at(
                found,
                flags & ~appends,
                lambda at, flags: original(at or path, flags | appends, mode, **options),
                appends_unseen=bool(appends),
            )

    def _call_native(self, given: str, flags: int, original: Callable[[str | None], Any]) -> Any:
        idle = self.replay is None and not self.is_journaled()
        if idle or self.suspended.depth or (path := self._locate(given, follow=True)) is None:
            return original(None)
        return self._open_at(path, flags, lambda at, flags: original(at))

    def _open_at(
        self,
        path: str,
        flags: int,
        original: Callable[[str | None, int], Any],
        *,
        appends_unseen: bool = False,
    ) -> Any:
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
            exists = (found := paths.status(path)) is not None
            fails = flags & os.O_EXCL if exists else not flags & os.O_CREAT
            if not journaled or fails or (effect := opening_effect(flags, exists=exists)) is None:
                return original(None, flags)
            if (log := self.undo_log) is not None:
                if found is not None and appends_unseen and effect is Effect.UPDATE:
                    log.note_write(
                        LoggedEffect.APPEND, path, found.st_size, 0
                    )  # a resume then names the file
                else:
                    log.note(LoggedEffect.REWRITE if exists else LoggedEffect.CREATE, path)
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
            if (raw := _raw(file := opened.file())) is not None:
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


def covers(path: str) -> bool:
    """Whether changes of the file at a canonical path are journaled."""
    if _IGNORED.search(path) or places.is_shared_with_job(path):
        return False
    # Other processes wait for a lock, so a replacement must really take it. A lock holds at most its owner's name.
    if path.endswith(".lock"):
        found = paths.status(path)
        if found is None or not stat.S_ISREG(found.st_mode) or found.st_size <= _MAX_LOCK_BYTES:
            return False
    return not ("/wandb/" in f"{path}/" and callers.is_inside_library("wandb"))


def _with_undo_log(log: UndoLog, effect: Effect, path: str, target: str, original: Callable[[], Any]) -> Any:
    """Make a change of a name. It is logged beforehand only if a wrong entry does no harm, or if it takes long."""
    if effect is Effect.MKDIR and callers.tolerates_existing_file():
        log.note(LoggedEffect.ENSURE, path)
        return original()
    if effect in CREATIONS or effect is Effect.RMTREE:
        log.note(LoggedEffect.CREATE if effect in CREATIONS else LoggedEffect.REMOVE, path)
        return original()
    if effect is not Effect.RENAME:
        result = original()
        log.note(LoggedEffect.REMOVE, path)
        return result
    state = FileState.of(path)
    replaces = paths.status(target) is not None
    result = original()
    if state is None or path == target or not covers(path):  # it comes from a library's cache, for example
        log.note(LoggedEffect.REWRITE if replaces else LoggedEffect.CREATE, target)
        return result
    if replaces:
        log.note(LoggedEffect.REMOVE, target)
    log.note_rename(path, target, state)
    return result


def _note_opened_log(log: UndoLog, path: str, before: FileState | None) -> None:
    """Log the record with which a handler has opened its file."""
    if (after := FileState.of(path)) is None or after == before:
        return
    if before is None:
        log.note(LoggedEffect.CREATE, path)
    elif after.size_bytes > before.size_bytes:
        log.note_write(LoggedEffect.APPEND, path, before.size_bytes, after.size_bytes - before.size_bytes)


def _path_of(raw: io.FileIO) -> str:
    """Return the name that an open file has now."""
    return posix.readlink(f"/proc/self/fd/{raw.fileno()}")


def _is_output(descriptor: int) -> bool:
    path = posix.readlink(f"/proc/self/fd/{descriptor}")
    return output_tracker.mounts.is_shared(path) and covers(path)


def _bytes_of(data: Any) -> memoryview:
    view = memoryview(data)
    return view.cast("B") if view.nbytes and view.c_contiguous else memoryview(b"")


def _is_special(path: str) -> bool:
    """Whether `path` is a pipe or a device, on which a call may block."""
    found = paths.status(path)
    return found is not None and not (stat.S_ISREG(found.st_mode) or stat.S_ISDIR(found.st_mode))


def _raw(file: Any) -> Any:
    """Return the `FileIO` under a file object, or None if it is closed or gone."""
    with contextlib.suppress(ValueError):  # detached
        file = getattr(file, "buffer", file)
        file = getattr(file, "raw", file)
        if isinstance(file, io.FileIO) and not file.closed:
            return file
    return None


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


def bypassed() -> contextlib.AbstractContextManager[None]:
    """Return a context in which the calling thread sees the real files, also during a replay."""
    return contextlib.nullcontext() if _interceptor is None else _interceptor.suspended
