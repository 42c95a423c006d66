"""Tells the agent about lock files in shared caches, so that it can remove them if this process is killed.

Only the library knows whether a file's existence is the lock. filelock creates the files of its kernel locks in the
same way, and removing one of those would let two processes in.
"""

from __future__ import annotations

import contextlib
import json
import os
import zlib
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

from keepstep.patching.declarations import Adapter, Integration
from keepstep.patching.patches import Patches
from keepstep.system.process_start import start_ticks
from keepstep.transparent.sandbox.places import is_shared_with_job
from keepstep.wire.held_locks import NOTE_PREFIX, HeldLock

_BUILD_LOCK = "lock"  # in the build directory of a C++ extension
_CONSEQUENCE = "a killed process may leave a lock file that blocks its replacement"


def _is_in_cache(path: str) -> bool:
    """Any other lock is the script's own, which a replacement may go on holding."""
    return "KEEPSTEP_PAGE" in os.environ and is_shared_with_job(os.path.realpath(path))


def _note_of(path: str) -> Path:
    pid = os.getpid()
    checksum = zlib.crc32(os.fsencode(os.path.realpath(path)))
    return Path(os.environ["KEEPSTEP_PAGE"]).with_name(f"{NOTE_PREFIX}{pid}-{start_ticks(pid)}-{checksum}")


def _note_held(path: str, abandoned_marker: str | None = None) -> None:
    if _is_in_cache(path):
        found = os.stat(path)
        lock = HeldLock(os.path.realpath(path), found.st_ino, found.st_ctime_ns, abandoned_marker)
        with contextlib.suppress(OSError):  # a cleanup may just have removed the directory
            _note_of(path).write_text(json.dumps(lock._asdict()))


def _note_released(path: str) -> None:
    """Call it before the release, so that no note refers to a name that another process may have taken."""
    if _is_in_cache(path):
        _note_of(path).unlink(missing_ok=True)


def _abandoned_marker(path: str) -> str | None:
    is_build = os.path.basename(path) == _BUILD_LOCK and _is_in_cache(path)
    return f"{os.path.realpath(path)}.abandoned" if is_build else None


def _acquire_baton(original: Callable[..., Any], baton: Any) -> bool:
    """PyTorch takes the end of another's lock for a finished build. After an abandoned one, build again."""
    marker = _abandoned_marker(baton.lock_file_path)
    while not original(baton):
        if marker is None:
            return False
        baton.wait()  # as the caller would do next
        if not os.path.exists(marker):
            return False
    _note_held(baton.lock_file_path, marker)
    return True


def _release_baton(original: Callable[..., Any], baton: Any) -> None:
    if marker := _abandoned_marker(baton.lock_file_path):
        Path(marker).unlink(missing_ok=True)
    _note_released(baton.lock_file_path)
    original(baton)


def _install_baton(module: ModuleType, patches: Patches) -> None:
    patches.method(module.FileBaton, "try_acquire", _acquire_baton)
    patches.method(module.FileBaton, "release", _release_baton)


def _acquire_soft_lock(original: Callable[..., Any], lock: Any) -> None:
    original(lock)
    if lock.is_locked:
        _note_held(lock.lock_file)


def _release_soft_lock(original: Callable[..., Any], lock: Any) -> None:
    _note_released(lock.lock_file)
    original(lock)


def _install_soft_lock(module: ModuleType, patches: Patches) -> None:
    patches.method(module.SoftFileLock, "_acquire", _acquire_soft_lock)
    patches.method(module.SoftFileLock, "_release", _release_soft_lock)


INTEGRATIONS = (
    Integration(
        name="C++ extensions",
        distributions=(),
        tested=(),
        purpose="Removes the build lock of a killed process. A process that waited for it builds the extension.",
        adapters=(
            Adapter(
                module="torch.utils.file_baton",
                targets=("FileBaton.try_acquire", "FileBaton.release", "FileBaton.wait"),
                install=_install_baton,
                consequence=_CONSEQUENCE,
                before_torch=True,
            ),
        ),
    ),
    Integration(
        name="filelock",
        distributions=("filelock",),
        tested=("4.3", "4.7"),
        purpose="Removes a killed process's `SoftFileLock` from a download or compiler cache.",
        adapters=(
            Adapter(
                module="filelock",
                targets=("SoftFileLock._acquire", "SoftFileLock._release"),
                install=_install_soft_lock,
                consequence=_CONSEQUENCE,
                before_torch=True,
            ),
        ),
    ),
)
