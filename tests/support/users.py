"""Run a command as an ordinary user: `python users.py MOUNTS COMMAND...`. Needs root, and does nothing without it.

The interpreter may be under a directory that only root can enter. In a private mount namespace, such a directory
is replaced by one that holds only the interpreter and the checkout.
"""

from __future__ import annotations

import ctypes
import json
import os
import sys
from collections.abc import Mapping
from pathlib import Path

UID = 54321
_CLONE_NEWNS, _BIND, _RECURSIVE, _PRIVATE = 0x20000, 0x1000, 0x4000, 1 << 18


def as_user(command: list[str], mounts: Mapping[str, Path] | None = None) -> list[str]:
    """Wrap `command`. It alone sees each value of `mounts` at the path that is its key."""
    return [sys.executable, __file__, json.dumps(mounts or {}, default=str), *command]


def give_to_user(folder: Path) -> None:
    if os.geteuid() == 0:
        for path in (folder, *folder.rglob("*")):
            os.lchown(path, UID, UID)


def _call(name: str, *arguments: object) -> None:
    values = [os.fsencode(value) if isinstance(value, str | Path) else value for value in arguments]
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*values):
        raise OSError(ctypes.get_errno(), f"{name}{arguments}")


def _expose(folders: set[Path], mounts: Mapping[Path, Path]) -> None:
    folders = folders | mounts.keys()
    closed = {parent for folder in folders for parent in folder.parents if not parent.stat().st_mode & 0o001}
    if not closed and not mounts:
        return
    _call("unshare", _CLONE_NEWNS)
    _call("mount", "none", "/", None, _RECURSIVE | _PRIVATE, None)
    hidden = {folder: folder for folder in folders if (closed | mounts.keys()) & set(folder.parents)}
    sources = {folder: os.open(source, os.O_PATH) for folder, source in {**hidden, **mounts}.items()}
    for parent in closed:
        if not closed & set(parent.parents):
            _call("mount", "tmpfs", parent, "tmpfs", 0, "mode=755")
    for folder, source in sorted(sources.items()):
        folder.mkdir(parents=True, exist_ok=True)
        _call("mount", f"/proc/self/fd/{source}", folder, None, _BIND, None)


if __name__ == "__main__":
    if os.geteuid() == 0:
        needed = (sys.base_prefix, sys.prefix, Path(__file__).parents[2], *sys.path)
        mounts = {Path(place).resolve(): Path(source) for place, source in json.loads(sys.argv[1]).items()}
        _expose({Path(folder).resolve() for folder in needed if os.path.isdir(folder)}, mounts)
        if mounts:
            os.chdir(os.getcwd())  # renames between the old and the new mount of a folder would fail
        os.setgroups([])
        os.setgid(UID)
        os.setuid(UID)
    os.execv(sys.argv[2], sys.argv[2:])
