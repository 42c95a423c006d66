"""Lets root act as an ordinary user, who needs no account. For anybody else, nothing here changes the user.

`running_as` switches this process, and `as_user` one command: `python users.py MOUNTS COMMAND...`.

The interpreter may be under a directory that only root can enter. In a private mount namespace, such a directory
is replaced by one that holds only the interpreter and the checkout.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import json
import os
import re
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

from keepstep.system.linux import O_PATH

ROOT_UID = 0
UID = 54321
NAME = f"user{UID}"
_CLONE_FS = 0x200
_CLONE_NEWNS = 0x20000
_BIND = 0x1000
_RECURSIVE = 0x4000
_PRIVATE = 1 << 18
_PR_SET_DUMPABLE = 4
_MOUNT_NAMESPACE = "/proc/thread-self/ns/mnt"
# Variables that name a user or that user's directories. Importing torch._dynamo sets TORCHINDUCTOR_CACHE_DIR.
_PERSONAL_VARIABLE = re.compile(r"HOME|USER|LOGNAME|PATH|(TORCHINDUCTOR|TRITON)_CACHE_DIR|HF_HOME|XDG_\w+")


def can_switch() -> bool:
    """Return whether this process was started by root."""
    return ROOT_UID in os.getresuid()


@contextlib.contextmanager
def running_as(uid: int) -> Iterator[None]:
    """Run the block as UID or ROOT_UID. Call it on the main thread; the user changes for all threads.

    Root remains the saved user ID, which is the way back. An exec drops it, along with all capabilities.
    """
    previous = os.getuid()
    if uid == previous or not can_switch():
        yield
        return
    _switch(uid)
    try:
        yield
    finally:
        _switch(previous)


@contextlib.contextmanager
def private_mounts() -> Iterator[None]:
    """Run the block in a copy of this thread's mount namespace, whichever user it switches to. Needs `can_switch`."""
    uid = os.getuid()
    namespaces = _mount_namespaces()
    previous = dict(namespaces)
    try:
        _switch(uid)
        os.setresuid(ROOT_UID, ROOT_UID, ROOT_UID)
        _call("unshare", _CLONE_NEWNS)
        _call("mount", "none", "/", None, _RECURSIVE | _PRIVATE, None)
        with open(_MOUNT_NAMESPACE) as private:
            namespaces.update(dict.fromkeys(namespaces, private.fileno()))
            _switch(uid)
            yield
    finally:
        namespaces.update(previous)
        _switch(uid)


def as_user(command: list[str], mounts: Mapping[str, Path] | None = None) -> list[str]:
    """Wrap `command`. It alone sees each value of `mounts` at the path that is its key."""
    return [sys.executable, __file__, json.dumps(mounts or {}, default=str), *command]


def personal_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that differ between users."""
    return {name: value for name, value in environment.items() if _PERSONAL_VARIABLE.fullmatch(name)}


def user_environment(environment: Mapping[str, str], home: Path) -> dict[str, str]:
    """Return root's `environment` with the user's name and home, and without root's own directories."""
    if not can_switch():
        return dict(environment)
    # With a closed directory in PATH, a missing program raises PermissionError instead of FileNotFoundError.
    with running_as(UID):
        programs = [folder for folder in os.get_exec_path(environment) if os.access(folder, os.X_OK)]
    kept = {name: value for name, value in environment.items() if not _PERSONAL_VARIABLE.fullmatch(name)}
    return kept | {"HOME": str(home), "USER": NAME, "LOGNAME": NAME, "PATH": os.pathsep.join(programs)}


def give_to_user(folder: Path, *, recursive: bool = True) -> None:
    if os.geteuid() == ROOT_UID:
        for path in (folder, *(folder.rglob("*") if recursive else ())):
            os.lchown(path, UID, UID)


def share_bytecode(top: Path) -> None:
    """Let the user cache the bytecode of the packages under `top`. Otherwise each process would compile them."""
    for folder, subfolders, files in os.walk(top):
        if "__pycache__" in subfolders:
            subfolders.remove("__pycache__")
        elif "__init__.py" not in files:
            continue
        cache = Path(folder, "__pycache__")
        with contextlib.suppress(OSError):  # a read-only checkout is only slower
            cache.mkdir(exist_ok=True)
            if cache.stat().st_uid == ROOT_UID:
                give_to_user(cache, recursive=False)


def closed_parents(folder: Path) -> set[Path]:
    """Return the directories above `folder` that other users cannot enter."""
    return {parent for parent in folder.parents if not parent.stat().st_mode & 0o001}


def _switch(uid: int) -> None:
    os.setresuid(ROOT_UID, ROOT_UID, ROOT_UID)
    namespace = _mount_namespaces()[uid]
    if not os.path.samestat(os.fstat(namespace), os.stat(_MOUNT_NAMESPACE)):
        _call("unshare", _CLONE_FS)  # setns refuses a thread that shares its root directory
        with contextlib.chdir("/"):
            _call("setns", namespace, _CLONE_NEWNS)
    os.setgroups([])
    os.setresgid(uid, uid, uid)
    os.setresuid(uid, uid, ROOT_UID)
    _call("prctl", _PR_SET_DUMPABLE, ctypes.c_ulong(1))  # or /proc/self would still belong to root


@functools.cache
def _mount_namespaces() -> dict[int, int]:
    """Return the descriptor of each user's mount namespace. They differ only if a needed directory is closed."""
    original = os.open(_MOUNT_NAMESPACE, os.O_RDONLY)
    _expose({})
    return {ROOT_UID: original, UID: os.open(_MOUNT_NAMESPACE, os.O_RDONLY)}


def _call(name: str, *arguments: object) -> None:
    values = [os.fsencode(value) if isinstance(value, str | Path) else value for value in arguments]
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*values):
        raise OSError(ctypes.get_errno(), f"{name}{arguments}")


def _expose(mounts: Mapping[Path, Path]) -> None:
    needed = (sys.base_prefix, sys.prefix, Path(__file__).parents[2], *sys.path)
    found = [Path(folder).absolute() for folder in needed if os.path.isdir(folder)]
    # A link in a closed directory may lead to an open one, as pyenv's versions may.
    linked = [folder for folder in found if closed_parents(folder)]
    folders = {*linked, *map(Path.resolve, found), *mounts}
    closed = {parent for folder in folders for parent in closed_parents(folder)}
    if not closed and not mounts:
        return
    _call("unshare", _CLONE_NEWNS)
    _call("mount", "none", "/", None, _RECURSIVE | _PRIVATE, None)
    hidden = {folder: folder for folder in folders if (closed | mounts.keys()) & set(folder.parents)}
    sources = {folder: os.open(source, O_PATH) for folder, source in {**hidden, **mounts}.items()}
    for parent in closed:
        if not closed & set(parent.parents):
            _call("mount", "tmpfs", parent, "tmpfs", 0, "mode=755")
    for folder, source in sorted(sources.items()):
        folder.mkdir(parents=True, exist_ok=True)
        # An enclosing mount may show it already.
        if not os.path.samestat(folder.stat(), os.fstat(source)):
            _call("mount", f"/proc/self/fd/{source}", folder, None, _BIND, None)
        os.close(source)


if __name__ == "__main__":
    if os.geteuid() == ROOT_UID:
        mounts = {Path(place).resolve(): Path(source) for place, source in json.loads(sys.argv[1]).items()}
        _expose(mounts)
        if mounts:
            os.chdir(os.getcwd())  # renames between the old and the new mount of a folder would fail
        os.setgroups([])
        os.setgid(UID)
        os.setuid(UID)
    os.execv(sys.argv[2], sys.argv[2:])
