"""Notes where a script's setup looks for files, and later finds a checkpoint that the job has saved there."""

from __future__ import annotations

import collections
import contextlib
import enum
import os
import re
import stat
import sys
import traceback
from collections.abc import Collection, Iterator
from types import CodeType
from typing import Any, NamedTuple

from keepstep.patching.patches import Patches
from keepstep.system.code_origin import CodeOrigin, library_folders, origin_by_name
from keepstep.transparent.checkpointing.recognition import MAX_SEARCHED_ENTRIES, SNAPSHOT_NAME, is_saved_state
from keepstep.transparent.sandbox import places
from keepstep.transparent.sandbox.inputs.start_checkpoints import has_checkpoint_name
from keepstep.transparent.sandbox.originals import files, posix
from keepstep.worker.process.inputs.setup_recorder import SetupListener, SetupRecorder

MAX_LOOKUPS = 2000
MAX_LOOKUPS_PER_DIRECTORY = 200
_MAX_POINTER_BYTES = 256
_STEP_FOLDER = re.compile(r"(checkpoint|ckpt|(global_?)?step|iter|epoch)[-_=]?\d+")
# These functions and modules look at files for another purpose. The last function is Lightning's.
_OTHER_FUNCTIONS = {"makedirs", "mkdir", "realpath", "resolve", "rmtree", "__warn_if_dir_not_empty"}
_OTHER_MODULES = ("importlib", "_frozen_importlib", "zipimport", "pkgutil", "pkg_resources", "linecache")
# These pass the script's calls on.
_WRAPPERS = (
    "fsspec",
    "lightning.fabric.utilities.cloud_io",
    "lightning_fabric.utilities.cloud_io",
    "keepstep.patching",
    "keepstep.transparent.journal.interception",
    "keepstep.transparent.restarting",
    "keepstep.transparent.sandbox.native",
    "keepstep.worker.process.inputs.setup_recorder",
)


class FileListener(SetupListener):
    """Has a recorder of its own, because the shared one's patches end with protection, perhaps during the setup.

    It may stop after the first commit point. So `_patches` only redirects built-in functions: a census would take a
    restored attribute of a library for state of the script.
    """

    def __init__(self) -> None:
        self._patches = Patches()
        self._recorder = SetupRecorder()
        self._recorder.attach(self)
        self._recorder.watch_os_functions(self._patches)

    def stop(self) -> None:
        self._patches.remove()
        self._recorder.detach(self)


class _Use(enum.Enum):
    MISSED = enum.auto()
    READ = enum.auto()
    LISTED = enum.auto()


class _Lookup(NamedTuple):
    use: _Use
    caller: CodeType


class SetupLookups(FileListener):
    """The paths that the setup has missed, read or listed. Beyond the limits, the script is not known to resume."""

    def __init__(self) -> None:
        self.first_omitted: str | None = None  # the first path beyond the limits
        self._lookups: dict[str, _Lookup] = {}
        self._made: set[str] = set()
        self._counts: collections.Counter[str] = collections.Counter()
        super().__init__()
        for name in ("listdir", "scandir"):
            self._patches.function(os, name, self._list)

    def _list(self, original: Any, /, *args: Any, **kwargs: Any) -> Any:
        # The argument may be a descriptor. The call itself reports any other error.
        with contextlib.suppress(OSError, TypeError):
            path = os.path.abspath(os.fsdecode(args[0] if args else kwargs.get("path", ".")))
            if not f"{path}/".startswith(("/proc/", "/sys/", *library_folders())):
                self._note(path, _Use.LISTED)
        return original(*args, **kwargs)

    def looked_up(self, path: str, *, found: bool) -> None:
        if not found:
            self._note(path, _Use.MISSED)
        elif path.endswith(".safetensors"):  # native code reads it, unseen
            self._note(path, _Use.READ)

    def opened(self, path: str, *, writes: bool, descriptor: int | None = None) -> None:
        if not writes:
            self._note(path, _Use.READ)

    def made_directory(self, path: str) -> None:
        if len(self._made) < MAX_LOOKUPS:
            self._made.add(path)
        # As in `if not exists(out): makedirs(out)`. A trainer that creates it later does not explain the lookup.
        lookup = self._lookups.get(path)
        if lookup is not None and lookup.use is _Use.MISSED and lookup.caller is _caller(ignored=()):
            self._lookups.pop(path, None)

    def _note(self, path: str, use: _Use) -> None:
        folder = os.path.dirname(path)
        if path in self._lookups:
            if use is not _Use.LISTED:
                return
        elif self._counts[folder] >= MAX_LOOKUPS_PER_DIRECTORY or not self._has_room_for(path):
            self.first_omitted = self.first_omitted or path
            return
        if (caller := _caller(ignored=_OTHER_FUNCTIONS)) is not None and not places.is_shared_with_job(path):
            self._counts[folder] += path not in self._lookups
            self._lookups[path] = _Lookup(use, caller)

    def _has_room_for(self, path: str) -> bool:
        """A setup usually scans its data before it looks for a checkpoint, so such names have a reserve."""
        count = len(self._lookups)
        return count < MAX_LOOKUPS or (count < 2 * MAX_LOOKUPS and has_checkpoint_name(path))

    def is_empty(self) -> bool:
        return not self._lookups

    def find_saves(self, since_ns: int) -> str | None:
        """Return the directory with a checkpoint, saved after `since_ns`, that one of the lookups would now find."""
        for path in sorted(self._lookups, key=len, reverse=True):  # the most specific one first
            with contextlib.suppress(OSError):
                if (folder := self._folder_of_save(path, since_ns)) is not None:
                    is_one_step = _STEP_FOLDER.fullmatch(os.path.basename(folder))
                    return os.path.dirname(folder) if is_one_step else folder
        return None

    def _folder_of_save(self, path: str, since_ns: int) -> str | None:
        found = posix.stat(path)
        if found.st_mtime_ns <= since_ns:
            return None
        folder = os.path.dirname(path)
        # A directory that the setup has made, such as `version_3`, belongs to this run alone.
        if any(saved_files(path, since_ns, skipped=self._made)):
            is_own_directory = stat.S_ISDIR(posix.lstat(path).st_mode)
            return path if is_own_directory else folder
        if not stat.S_ISREG(found.st_mode) or found.st_size > _MAX_POINTER_BYTES:
            return None
        # A file such as DeepSpeed's `latest` holds the name or the step of a checkpoint beside it.
        with files.open(path, encoding="utf-8-sig", errors="replace") as file:
            text = file.read().strip()
        numbers = _integers(text)
        for name in posix.listdir(folder):
            is_named = name in text.split("/") or numbers & _integers(name)
            if is_named and any(saved_files(os.path.join(folder, name), since_ns)):
                return folder
        return None


def saved_files(root: str, since_ns: int, *, skipped: Collection[str] = ()) -> Iterator[str]:
    """Yield the complete files of training state at or under `root` that were written after `since_ns`."""
    pending = [root]
    for _ in range(MAX_SEARCHED_ENTRIES):
        if not pending:
            return
        path = pending.pop()
        with contextlib.suppress(OSError):  # the script rotates its checkpoints
            found = posix.stat(path)
            is_recent = found.st_mtime_ns > since_ns
            if SNAPSHOT_NAME.match(os.path.basename(path)) or (path != root and path in skipped):
                continue
            if stat.S_ISDIR(found.st_mode) and (is_recent or path == root):
                pending += (os.path.join(path, name) for name in posix.listdir(path))
            elif is_recent and is_saved_state(path, found):
                yield path


def _integers(text: str) -> set[int]:
    return set(map(int, re.findall(r"\d+", text)))


def _caller(ignored: Collection[str]) -> CodeType | None:
    """Return the function of the script or a library that uses a file now, unless it is through an `ignored` one."""
    for frame, _ in traceback.walk_stack(sys._getframe(1)):
        module = str(frame.f_globals.get("__name__"))
        if frame.f_code.co_name in ignored or module.startswith(_OTHER_MODULES):
            return None
        origin = origin_by_name(frame.f_code.co_filename)
        if origin is not CodeOrigin.STANDARD_LIBRARY and not module.startswith(_WRAPPERS):
            return None if origin is CodeOrigin.KEEPSTEP else frame.f_code
    return None
