"""Keeps a restarted script from destroying its results before it has loaded its newest checkpoint.

The sandbox cannot do this: a rank runs alone there, and loading a sharded checkpoint takes all ranks.
"""

from __future__ import annotations

import builtins
import contextlib
import os
import re
import shutil
import stat
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

from keepstep.core.types import ScriptSaves
from keepstep.patching.patches import Patches
from keepstep.system import private_files
from keepstep.transparent.checkpointing.recognition import LoadEvidence, is_saved_state
from keepstep.transparent.restarting.lookups import FileListener, saved_files
from keepstep.transparent.sandbox import checkpoints, native, paths, places
from keepstep.transparent.sandbox.inputs.start_checkpoints import (
    Rotation,
    is_complete_file,
    name_numbers,
    name_pattern,
)
from keepstep.transparent.sandbox.originals import files, posix

MAX_COPIED_BYTES = 256 << 20
# The files of one save, such as `last.pt` and `best.pt`, are at most this far apart.
SAME_SAVE_NS = 300 * 10**9
_REMOVING_COMMAND = re.compile(r"(^|[\s;&|(/'\"])(rm|mv)[\s'\"]")


class RestartGuard(FileListener):
    """Watches one rank from the script's first line.

    Args:
        copies: A directory for the other files that the setup replaces or removes, as resuming scripts do with logs.
        lasting: Gets the patches that must stay; see `FileListener`. After `stop`, they pass all calls on.
        reject: Ends the job for the given reason. The call that it interrupts has had no effect.
    """

    def __init__(
        self,
        saves: ScriptSaves,
        *,
        rank: int,
        world_size: int,
        copies: str,
        lasting: Patches,
        reject: Callable[[str], NoReturn],
    ) -> None:
        self._folder = os.path.realpath(saves.folder)
        self._saves = saves
        self._rank = rank
        self._world_size = world_size
        self._copies = copies
        self._reject = reject
        self._started_ns = time.time_ns()
        self._pid: int | None = os.getpid()  # None once it has stopped
        self._read: dict[str, int] = {}  # when each of the job's checkpoint files was written
        self._evidence = LoadEvidence(counts_failed_loads=False)
        self._loaded: str | None = None
        self._copied_bytes = 0
        super().__init__()
        patches = self._patches
        patches.function(builtins, "open", self._open)
        patches.function(os, "open", self._os_open)
        for name in ("remove", "unlink", "truncate"):
            patches.function(os, name, self._remove)
        for name in ("rename", "replace"):
            patches.function(os, name, self._rename)
        patches.function(os, "system", self._system)
        patches.spread()
        native.install(self._recorder.call_native, lasting, writers=False)
        native.install(self._call_native, lasting, writers=True)
        lasting.function(shutil, "rmtree", self._remove)
        lasting.spread()
        lasting.method(subprocess.Popen, "_execute_child", self._execute_child)
        self._evidence.watch_modules(lasting)

    def stop(self) -> None:
        super().stop()
        self._pid = None

    def require_visible_checkpoint(self) -> None:
        """Reject a node that lacks the checkpoints, where the rank could start from step 0 unlike the others."""
        if not any(saved_files(self._folder, self._saves.since_ns)):
            self._reject(f"{self._saves.folder} has no complete checkpoint of this job")

    def require_loaded(self, action: str, *, has_updates: bool = False) -> str:
        """Return a file of the newest checkpoint if the script has loaded that. Otherwise reject the `action`."""
        if self._loaded is None:
            if not self._evidence.has_loaded(has_updates=has_updates):
                self._reject(
                    f"it was about to {action} without having loaded a checkpoint in {self._saves.folder}"
                )
            path = max(self._read, key=self._read.__getitem__)
            if (newer := self._find_newer(path)) is not None:
                self._reject(f"it has loaded {path}, but {newer} is newer")
            self._loaded = path
        return self._loaded

    # ---- what the script loads ------------------------------------------------------------------

    def opened(self, path: str, *, writes: bool, descriptor: int | None = None) -> None:
        if writes:
            return
        with contextlib.suppress(OSError):
            found = posix.stat(path)
            if found.st_mtime_ns <= self._saves.since_ns:
                return
            real = os.path.realpath(path)
            is_inside = paths.within(real, self._folder) or paths.within(path, self._saves.folder)
            if is_inside and is_saved_state(real, found):
                self._read[real] = found.st_mtime_ns
                self._evidence.note_read(real)

    def _find_newer(self, path: str) -> str | None:
        """Return a later checkpoint beside the file at `path`, or beside one of its directories."""
        root = path
        while root != self._folder and paths.within(root, self._folder):
            parent = os.path.dirname(root)
            for name in posix.listdir(parent):
                with contextlib.suppress(OSError):
                    if self._supersedes(other := os.path.join(parent, name), root, self._read[path]):
                        return other
            root = parent
        return None

    def _supersedes(self, other: str, root: str, saved_ns: int) -> bool:
        if other == root:
            return False
        needed = [path for path in self._read if paths.within(path, root)]
        if name_pattern(other) == name_pattern(root):
            counterparts = list(map(Rotation(old=root, new=other).translate, needed))
            is_series = not self._may_be_other_ranks(other, root)
        else:
            counterparts = [other + path.removeprefix(root) for path in needed]
            is_series = False
        for own, counterpart in zip(needed, counterparts, strict=True):
            found = posix.stat(counterpart)
            # A script rightly skips a half-written checkpoint. A much smaller file is another kind of output.
            if found.st_mtime_ns <= saved_ns + (0 if is_series else SAME_SAVE_NS):
                return False
            if not is_saved_state(counterpart, found):
                return False
            if not is_series and 2 * found.st_size < posix.stat(own).st_size:
                return False
        return True

    def _may_be_other_ranks(self, other: str, root: str) -> bool:
        """Return whether two names differ only in numbers that may be ranks, as `state_0.pt` and `state_1.pt` do."""
        pairs = zip(name_numbers(root), name_numbers(other), strict=True)
        differing = [(float(own), float(theirs)) for own, theirs in pairs if own != theirs]
        return bool(differing) and all(
            own == self._rank and theirs < self._world_size for own, theirs in differing
        )

    # ---- what the script changes ----------------------------------------------------------------

    def _open(self, original: Any, /, file: Any, mode: Any = "r", *args: Any, **kwargs: Any) -> Any:
        if isinstance(mode, str) and "w" in mode:
            self._before_change(file)
        return original(file, mode, *args, **kwargs)

    def _os_open(self, original: Any, /, path: Any, flags: int, *args: Any, **kwargs: Any) -> Any:
        if flags & os.O_TRUNC:
            self._before_change(path, kwargs.get("dir_fd"))
        return original(path, flags, *args, **kwargs)

    def _remove(self, original: Any, /, path: Any, *args: Any, **kwargs: Any) -> Any:
        self._before_change(path, kwargs.get("dir_fd"))
        return original(path, *args, **kwargs)

    def _rename(self, original: Any, /, src: Any, dst: Any, **options: Any) -> Any:
        self._before_change(src, options.get("src_dir_fd"))
        self._before_change(dst, options.get("dst_dir_fd"))
        return original(src, dst, **options)

    def _call_native(self, path: str, flags: int, original: Callable[[str | None], Any]) -> Any:
        self._before_change(path)
        return original(None)

    def _system(self, original: Any, /, command: Any) -> Any:
        self._before_command(command)
        return original(command)

    def _execute_child(self, original: Any, process: Any, command: Any, /, *args: Any, **kwargs: Any) -> Any:
        self._before_command(command)
        return original(process, command, *args, **kwargs)

    def _before_command(self, command: object) -> None:
        if os.getpid() == self._pid and _REMOVING_COMMAND.search(str(command)):
            self.require_loaded("run `rm` or `mv`")

    def _before_change(self, given: Any, dir_fd: int | None = None) -> None:
        if self._loaded is not None or os.getpid() != self._pid:
            return
        try:
            base = "" if dir_fd is None else f"/proc/self/fd/{dir_fd}"
            path = os.path.realpath(os.path.join(base, os.fsdecode(given)))
            found = posix.stat(path)
        except (OSError, TypeError, ValueError):  # a new file or a descriptor, or else the call itself fails
            return
        if paths.within(self._folder, path):
            self.require_loaded(f"remove {path}")
        # The storage's clock may be ahead of this node's, so no checkpoint is given up on the strength of its time.
        is_from_this_restart = found.st_mtime_ns >= self._started_ns
        is_checkpoint = paths.within(path, self._folder) and any(saved_files(path, self._saves.since_ns))
        if is_checkpoint or not (is_from_this_restart or self._keep_copy(path, found)):
            self.require_loaded(f"replace or remove {path}")

    def _keep_copy(self, path: str, found: os.stat_result) -> bool:
        """Return whether nothing of value is lost with the file. A directory's files are removed one by one."""
        if not stat.S_ISREG(found.st_mode) or not found.st_size or places.is_shared_with_job(path):
            return True
        try:
            if checkpoints.is_checkpoint(path) and not is_complete_file(path) and not path.endswith(".json"):
                return True
            self._copied_bytes += found.st_size
            if self._copied_bytes > MAX_COPIED_BYTES:
                return False
            private_files.make_directory(Path(self._copies + os.path.dirname(path)))
            with files.open(path, "rb") as source, files.open(self._copies + path, "xb") as copy:
                os.fchmod(copy.fileno(), stat.S_IMODE(found.st_mode))
                shutil.copyfileobj(source, copy)
        except (FileExistsError, FileNotFoundError):  # it has a copy, or another rank has removed it
            return True
        except OSError:
            return False
        return True
