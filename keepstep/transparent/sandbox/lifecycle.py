"""Enters and leaves the process's one sandbox."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable, Sequence
from pathlib import PurePath
from typing import Any

from keepstep.errors import UsageError
from keepstep.native.libraries import HOOKS, why_unusable
from keepstep.patching.patches import Patches
from keepstep.system.process_start import process_start_ns
from keepstep.transparent import notices
from keepstep.transparent.sandbox import checkpoints, file_clock, kernel, native, paths
from keepstep.transparent.sandbox.children import Children
from keepstep.transparent.sandbox.databases import Databases
from keepstep.transparent.sandbox.file_api import FileApi
from keepstep.transparent.sandbox.handover import Handover, real_files_being_written
from keepstep.transparent.sandbox.history import ANY_FILE, NEVER_NS, History, host_identity
from keepstep.transparent.sandbox.inputs.differences import InputDifferences
from keepstep.transparent.sandbox.inputs.service import process_inputs
from keepstep.transparent.sandbox.libc.hooks import LibcHooks
from keepstep.transparent.sandbox.memory_maps import PrivateMaps
from keepstep.transparent.sandbox.network.answers import answer_log
from keepstep.transparent.sandbox.new_files import NewFiles
from keepstep.transparent.sandbox.places import Places
from keepstep.transparent.sandbox.recorder import MAX_CREATED, HistoryBuilder, find_created
from keepstep.transparent.sandbox.view import FileObserver, View
from keepstep.worker.process.output import print_own

# "redirect" does without the hooks of `libc/`. "overlay" is a released value, and means "auto".
MECHANISMS = ("auto", "overlay", "redirect")
# A true value for `sys.dont_write_bytecode` that differs from the one that a script would assign.
_NO_BYTECODE: Any = 2


class _Sandbox:
    def __init__(self, mechanism: str, *, hides: bool) -> None:
        places = Places()
        self.view = View(places, History.of_node() if hides else History(NEVER_NS))
        self.new_files = NewFiles(self.view.shadow.root)
        self.uncontained_reason: str | None = None
        self._hooks = None if mechanism == "redirect" else self._load_hooks()
        self._written_before = real_files_being_written(self.view)
        self.history_loaded = False
        inputs = process_inputs()  # before any patch, and before the script changes its directory
        if hides:
            inputs.start_supplying(f"{places.data}/inputs")
        self.before_leaving: list[Callable[[], None]] = []
        self._patches = Patches(self._follow_parent)
        self._files = FileApi(self.view, self._patches)
        self._children = Children(
            self.view, self._patches, self._warn_of_programs, has_hooks=self._hooks is not None
        )
        self._patches.spread()
        self._databases = None if hides else Databases(self.view, self._patches)
        native.install_in(self.view, self._patches)
        self._private_maps = PrivateMaps(self.view, self._patches)
        self._wrote_bytecode = not sys.dont_write_bytecode
        sys.dont_write_bytecode = _NO_BYTECODE  # the import system does not use the patched functions
        if hides:  # the console shows a model-aware rank's first lines
            _log(f"sandbox: path redirection, {'also' if self._hooks else 'but not'} in the C library")

    def _load_hooks(self) -> LibcHooks | None:
        try:
            return LibcHooks(self.view)
        except OSError as error:
            self.uncontained_reason = HOOKS.notice(str(error))
            _report(self.uncontained_reason)
            return None

    def _warn_of_programs(self, error: OSError) -> None:
        programs = "statically linked ones can " if self._hooks else ""
        _report(
            f"programs that the warm-up starts can contact services, and {programs}change the job's files: {error}"
        )

    def load(self, history: History, *, is_own: bool = True) -> None:
        self.view.hiding.is_own_history = is_own
        self.view.hiding.history = history
        self.history_loaded = True
        process_inputs().load(history)

    def exempting_thread(self) -> contextlib.AbstractContextManager[None]:
        return self._hooks.exempting_thread() if self._hooks else contextlib.nullcontext()

    def start_outside(
        self, command: Sequence[str], cwd: str, options: dict[str, Any]
    ) -> subprocess.Popen[bytes]:
        self._children.exempt_threads.add(threading.get_ident())
        try:
            with self.exempting_thread():
                return subprocess.Popen(command, cwd=cwd, **options)
        finally:
            self._children.exempt_threads.discard(threading.get_ident())

    def _follow_parent(self) -> None:
        """In a forked child, after its parent has left: relative paths must reach the real files too."""
        with contextlib.suppress(OSError):
            os.chdir(self.view.shadow.visible_path(os.getcwd()))

    def flush(self) -> None:
        self._files.flush()
        kernel.libc.fflush(None)

    def _publish(self, handover: Handover, *, keeps_own_names: bool) -> None:
        """Create what the rank needs and the real file system lacks."""
        history = self.view.hiding.history
        of_rank = {*history.created, *history.directories, *history.written}
        crowded = [os.path.dirname(path) for path in of_rank if os.path.basename(path) == ANY_FILE]
        temporary = self._files.temporary_directories
        # The script may have spelled a directory with links, and makes its parents without naming them.
        folders = {os.path.realpath(folder) for folder in (*history.directories, *temporary)}
        of_rank |= folders | {str(parent) for folder in folders for parent in PurePath(folder).parents}

        def is_needed(path: str) -> bool:
            return (
                keeps_own_names
                or path in of_rank
                or paths.enclosing(path, (*crowded, *temporary)) is not None
            )

        published = self.new_files.publish(
            history,
            is_needed,
            logs=handover.written_files(only_logs=True),
            in_use={*temporary, *handover.written_files(only_logs=False)},
        )
        _own_paths.extend(path for path, was_missing in self.view.shared_files.copy().items() if was_missing)
        _own_paths.extend(path for path in published if path in temporary or path not in of_rank)

    def leave(self, *, keeps_own_names: bool) -> list[str]:
        view = self.view
        for callback in self.before_leaving:
            callback()
        if self._databases is not None:
            self._databases.close()
        self.flush()
        process_inputs().stop_supplying()
        for path in sorted(real_files_being_written(view) - self._written_before):
            _report(
                f"native code has opened {path} for writing past the sandbox, so spares and drills may change it. "
                "Open it with Python's functions, or write it before the job starts"
            )
        handover = Handover(view)
        self._publish(handover, keeps_own_names=keeps_own_names)
        if self._hooks is not None:
            self._hooks.stop()
        self._patches.remove()
        if sys.dont_write_bytecode == _NO_BYTECODE:
            sys.dont_write_bytecode = not self._wrote_bytecode
        self._children.close()
        history = view.hiding.history
        # A snapshot brings the rank's own names, which this process may not have chosen.
        for folder in set(history.directories) - history.removed():
            with contextlib.suppress(OSError):
                os.makedirs(folder, exist_ok=True)
        warnings = self.new_files.warnings + handover.finish(history.written)
        if self._databases is not None:
            warnings += self._databases.reopen()
        _dropped_files.extend(handover.dropped)
        self._private_maps.share()
        view.places.release()
        return warnings


_current: _Sandbox | None = None
_history_builder: HistoryBuilder | None = None
_own_paths: list[str] = []
_dropped_files: list[os.stat_result] = []


def _log(message: str) -> None:
    print_own(f"keepstep: {message}")


def _report(message: str) -> None:
    _log(message)
    notices.add(message)


def _check_hooks() -> None:
    """Warn from a rank, because a spare's notices are sent only once it has replaced one."""
    if not HOOKS.is_turned_off() and (reason := why_unusable(HOOKS)):
        notices.add(HOOKS.notice(reason))


def enter(*, hides: bool = True) -> None:
    """Enter the sandbox. Call it before the script starts, while no other thread uses files.

    Args:
        hides: Whether to show the files as the rank's setup saw them. A model-aware script sees them as they are.

    Raises:
        UsageError: If `KEEPSTEP_SANDBOX` is invalid.
        OSError: If the scratch space cannot be created.
    """
    global _current
    mechanism = os.environ.get("KEEPSTEP_SANDBOX") or "auto"
    if mechanism not in MECHANISMS:
        raise UsageError(f"KEEPSTEP_SANDBOX={mechanism} is invalid. Use one of: {', '.join(MECHANISMS)}.")
    if _current is None:
        _current = _Sandbox(mechanism, hides=hides)


def active() -> bool:
    """Whether this process is in the sandbox."""
    return _current is not None


def why_uncontained() -> str | None:
    """Return why this sandbox lets native code write to the real files, unless the user has accepted that."""
    return None if _current is None else _current.uncontained_reason


def share_new_files() -> None:
    """Create missing files for real from now on, because this rank's setup runs together with those of the others."""
    if _current is not None and not _current.view.shares_new_files:
        _current.flush()
        _own_paths.extend(_current.new_files.publish(_current.view.hiding.history, lambda path: True))
        _current.view.shares_new_files = True


def shares_new_files() -> bool:
    """Whether `share_new_files` is in force."""
    return _current is not None and _current.view.shares_new_files


def end_setup() -> None:
    """Note that the warm-up begins to train, so that `leave` keeps nothing that it writes from now on."""
    if _current is not None:
        _current.flush()
        _current.new_files.end_setup()


def written_paths() -> list[str]:
    """Return up to `MAX_CREATED` of the files that this process has written in the sandbox."""
    return [] if _current is None else list(itertools.islice(_current.new_files.written(), MAX_CREATED))


def keep_missing(names: Iterable[str]) -> None:
    """Keep `leave` from creating these files."""
    if _current is not None:
        hiding = _current.view.hiding
        hiding.history = dataclasses.replace(hiding.history, gone=(*hiding.history.gone, *names))


def describe_setup() -> bytes:
    """In a model-aware rank, return a history that hides nothing, and tells which files its setup has created."""
    # In a resumed rank, those that the first run has created are older than this process.
    created = find_created(process_start_ns(), os.getcwd(), written_paths())
    return History(NEVER_NS, host=host_identity(), created=created).encode()


def removed_since(description: bytes) -> list[str]:
    """Return which of the files in a result of `describe_setup` the job has removed."""
    return sorted(History.decode(description).removed())


def scratch_directory() -> str:
    """Return a directory that this process shares with its children, until it leaves the sandbox."""
    assert _current is not None
    return _current.view.places.data


def is_damaged() -> bool:
    """Whether a cleanup has removed part of this process's sandbox."""
    return _current is not None and _current.view.places.is_damaged()


def wake(rank: int) -> None:
    """Refresh the view of the files after an idle time, now that the spare has a rank."""
    if _current is not None:
        _current.view.hiding.forget_copies()
        _current.view.hiding.rank = rank
        if not _current.history_loaded:
            _current.view.hiding.history = History.of_node()


def load_history(data: bytes) -> None:
    """Hide what the job has created since the `record_first_commit` that returned `data`."""
    if _current is not None and data:
        _current.load(History.decode(data))


def fetch_history(rank: int = 0) -> bool:
    """Load a rank's history from the agents, and return whether they have that of rank 0.

    Rank 0 stands in for a rank that is not known yet, and for one whose own history has not reached an agent.
    """
    inputs = process_inputs().known
    if _current is not None:
        shared = inputs.fetch_shared()
        own = inputs.histories.fetch(rank) if rank else None
        inputs.is_published = own is not None if rank else inputs.shared is not None
        if (history := own or shared) is not None:
            _current.load(history, is_own=own is not None)
    return inputs.shared is not None


def replay_answers(rank: int) -> None:
    """Give the warm-up's requests the answers that `rank` got. Until it has that rank's record, the agents have them."""

    def fetch_first_answers() -> str:
        history = process_inputs().known.histories.fetch(rank)
        return "" if history is None else history.answers

    answer_log.begin_warm_up(fetch_first_answers)


def input_differences(rank: int, held_files: bytes) -> InputDifferences:
    """End the supply of inputs, and name those that the warm-up has not got as its rank did.

    Args:
        held_files: That part of the record which is about to be restored.
    """
    inputs = process_inputs()
    files = inputs.end_warm_up(rank, held_files)
    answers = answer_log.end_warm_up()
    inputs.differences = files._replace(
        reported=[*files.reported, *answers.inexact], unverified=[*files.unverified, *answers.unverified]
    )
    return inputs.differences


def observe(observer: FileObserver | None) -> None:
    """Tell `observer` about the script's use of the job's files."""
    if _current is not None:
        _current.view.observer = observer


def resumed_history(data: bytes, pauses: Sequence[tuple[int, int]]) -> bytes:
    """Continue a result of `record_first_commit` in a later job. No job was running during `pauses`."""
    return History.decode(data).resumed(pauses).encode()


def reveal() -> None:
    """Stop hiding the job's files, because the script repeats a later segment. Writes are still contained."""
    if _current is not None:
        _current.view.hiding.forget_copies()
        _current.view.hiding.enabled = False
        if (supply := process_inputs().supply) is not None:
            supply.is_in_setup = False


def read_after_change(since_ns: int) -> str | None:
    """Return a file or directory that the script has read since `reveal`, if it has changed since `since_ns`."""
    consulted = {} if _current is None else _current.view.consulted
    return next((path for path, changed_ns in list(consulted.items()) if changed_ns >= since_ns), None)


def changed_inputs() -> dict[str, int]:
    """Return when each file was modified that the script has read, and that is newer than the job's first step."""
    if _current is None:
        return {}
    view = _current.view
    statuses = {path: paths.status(path) for path in list(view.hiding.changed_inputs)}
    return {path: found.st_mtime_ns for path, found in statuses.items() if found is not None}


def kept_paths() -> Sequence[str]:
    """Return what the sandbox has created on the real file system, under a name that the rank did not have."""
    return _own_paths


def kept_directories() -> Sequence[str]:
    """Return the directories among `kept_paths`."""
    return list(filter(paths.is_directory, _own_paths))


def has_dropped(descriptor: int) -> bool:
    """Return whether `leave` has left this open file in the sandbox, so that what is written to it is lost."""
    return any(os.path.samestat(os.fstat(descriptor), dropped) for dropped in _dropped_files)


def own_history() -> History | None:
    """At or after the first commit point, return the history of this process if it has started the job."""
    return None if _history_builder is None else _history_builder.finish()


def why_no_step() -> str:
    """Describe a warm-up whose script has ended, with the files that are the likely cause."""
    text = "the script ended during the warm-up"
    if _current is None or not (changed := list(_current.view.hiding.changed_inputs)):
        return text
    changed.sort(key=lambda path: not path.endswith(checkpoints.SUFFIXES))
    return (
        f"{text}, probably because it read {', '.join(changed[:3])}, which the job has written since it started. "
        "Save under another name than the one that the script resumes from"
    )


def start_outside(command: Sequence[str], *, cwd: str, **options: Any) -> subprocess.Popen[bytes]:
    """Like `subprocess.Popen`, but the program starts outside the sandbox, so that it can enter its own."""
    if _current is None:
        return subprocess.Popen(command, cwd=cwd, **options)
    return _current.start_outside(command, cwd, options)


def real_files_for_native_code() -> contextlib.AbstractContextManager[None]:
    """Return a context in which the calling thread's native code works outside the sandbox."""
    return contextlib.nullcontext() if _current is None else _current.exempting_thread()


def before_leaving(callback: Callable[[], None]) -> None:
    """Have `leave` call `callback` while writes are still contained."""
    if _current is not None:
        _current.before_leaving.append(callback)


def leave(*, keeps_own_names: bool = False) -> list[str]:
    """Return to the real files, and create the missing ones that the setup has written. Return warnings for the log.

    Args:
        keeps_own_names: Whether the script goes on using the names that it has chosen, and not those of a snapshot.
    """
    global _current
    if _current is None:
        return []
    warnings = _current.leave(keeps_own_names=keeps_own_names)
    _current = None
    return warnings


def shadow_root() -> str | None:
    """Return the argument of `reopen_real_files` for this process's children, or None outside the sandbox."""
    return None if _current is None else _current.view.shadow.root


def files_lost_by_leaving() -> set[str]:
    """Return the files that exist only in the sandbox."""
    if _current is None:
        return set()
    root = _current.view.shadow.root
    return {path for path in _current.new_files.missing() if not paths.is_directory(root + path)}


def record_inputs() -> None:
    """In a rank that starts or resumes the job, record what the script reads. Call it before its first line."""
    started_ns = file_clock.start_time_ns() if _current is None else _current.view.hiding.history.started_ns
    process_inputs().start_recording(started_ns)
    process_inputs().first_answers = answer_log.first_answers
    answer_log.start_recording()


def record_start() -> None:
    """In a rank that starts the job, note which files precede it."""
    global _history_builder
    if _current is None and _history_builder is None:
        _check_hooks()
        _history_builder = HistoryBuilder()


def stop_recording() -> None:
    """Remove the patches of `record_inputs` and `record_start`, in a rank that no spare will replace."""
    process_inputs().stop()
    answer_log.stop()
    if _history_builder is not None:
        _history_builder.finish()


def record_first_commit() -> bytes:
    """In a rank that started the job, return what a replacement passes to `load_history`.

    The first call ends the recording, and removes its patches.
    """
    global _history_builder
    _history_builder = _history_builder or HistoryBuilder()
    history = _history_builder.finish()
    process_inputs().reads.end_setup()
    return history.encode()
