"""Routes Python's file functions through the view."""

from __future__ import annotations

import _io
import builtins
import contextlib
import functools
import io
import os
import shutil
import stat
import sys
import tempfile
import weakref
from collections.abc import Callable, Iterator
from typing import Any

from keepstep.patching.patches import Handler, Patches
from keepstep.transparent.sandbox.originals import posix
from keepstep.transparent.sandbox.shadow import ShadowEntry
from keepstep.transparent.sandbox.view import View
from keepstep.worker.process.inputs.setup_recorder import WRITE_FLAGS

_READS = ("stat", "lstat", "listdir", "scandir", "readlink", "access")
_METADATA = ("chmod", "chown", "utime", "setxattr", "removexattr")
_OPENER_POSITIONS = {"open": 6, "FileIO": 2}  # after the first argument
# Python 3.11 still takes these as paths, although `os.fspath` does not.
_BUFFER_TYPES = (bytearray, memoryview) if sys.version_info < (3, 12) else ()
PATH_TYPES = (str, bytes, os.PathLike, *_BUFFER_TYPES)


class FileApi:
    """Installs the patches.

    Attributes:
        files: The file objects that were opened through them.
        temporary_directories: Those made by `tempfile` outside the system's temporary directory.
    """

    def __init__(self, view: View, patches: Patches) -> None:
        self._view = view
        self.files: weakref.WeakSet[Any] = weakref.WeakSet()
        self.temporary_directories: list[str] = []
        handlers: dict[str, Handler] = {
            "open": self._os_open,
            "lstat": functools.partial(self._status, follow=False),
            "access": self._access,
            "mkdir": self._mkdir,
            "rmdir": functools.partial(self._remove, directory=True),
            "truncate": self._truncate,
            "readlink": functools.partial(self._read, follow=False),
            "listdir": self._listdir,
            "scandir": self._scandir,
            "stat": self._status,
        }
        handlers |= dict.fromkeys(("chdir", "statvfs", "getxattr", "listxattr"), self._read)
        handlers |= dict.fromkeys(("remove", "unlink"), functools.partial(self._remove, directory=False))
        handlers |= dict.fromkeys(("mkfifo", "mknod"), self._create)
        handlers |= dict.fromkeys(_METADATA, self._metadata)
        handlers["lchown"] = functools.partial(self._metadata, follow=False)
        for name, handler in handlers.items():
            handler = functools.partial(_with_path, handler)
            patches.function(
                os, name, functools.partial(self._unless_library, handler) if name in _READS else handler
            )
        for name in ("fchmod", "fchown", *_METADATA):
            patches.function(os, name, self._unless_jobs_descriptor)
        for name, handler in (("rename", self._rename), ("replace", self._rename), ("link", self._link)):
            patches.function(os, name, functools.partial(self._with_two_paths, handler))
        patches.function(os, "symlink", self._symlink)
        patches.function(shutil, "rmtree", self._rmtree)
        for name in ("getcwd", "getcwdb"):
            patches.function(os, name, self._getcwd)
        patches.function(builtins, "open", self._open)
        patches.function(io, "FileIO", self._open)
        patches.assign(io.FileIO, "__mro_entries__", lambda bases: (_FileIOBase,))
        patches.function(tempfile, "mkdtemp", self._mkdtemp)
        patches.function(tempfile, "_sanitize_params", self._temporary_place)

    def _unless_library(self, handler: Handler, original: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Imports look up tens of thousands of installed files, which need no translation."""
        path = args[0] if args else None
        is_parent = (
            original.__name__ == "lstat" and isinstance(path, str) and path in self._view.library_parents
        )
        if is_parent or self._view.is_unchanged_library(path):
            return original(*args, **kwargs)
        return handler(original, *args, **kwargs)

    def _find(self, path: Any, options: dict[str, Any], follow: bool = True) -> ShadowEntry:
        follow = follow and options.get("follow_symlinks", True)
        return self._view.find(os.fsdecode(path), options.pop("dir_fd", None), follow=follow)

    def _look_up(
        self, path: Any, options: dict[str, Any], follow: bool = True, flags: int | None = None
    ) -> ShadowEntry:
        is_recorded, entry = options.get("dir_fd") is None, self._find(path, options, follow)
        return self._view.look_up(os.fsdecode(path), entry, flags) if is_recorded else entry

    def _open(self, original: Any, /, file: Any, *args: Any, **kwargs: Any) -> Any:
        position = _OPENER_POSITIONS[original.__name__]
        # An opener keeps the file object's name. The script's own opener calls os.open itself.
        if len(args) <= position and kwargs.get("opener") is None:
            kwargs["opener"] = _opener
        opened = original(file, *args, **kwargs)
        self.files.add(opened)
        return opened

    def _os_open(self, original: Any, path: Any, flags: int, mode: int = 0o777, **options: Any) -> Any:
        if not flags & WRITE_FLAGS and self._view.is_unchanged_library(path):
            return original(path, flags, mode)
        follow = not flags & os.O_NOFOLLOW and not (flags & os.O_CREAT and flags & os.O_EXCL)
        find = self._find if flags & os.O_CREAT else functools.partial(self._look_up, flags=flags)
        return original(self._view.for_open(find(path, options, follow), flags), flags, mode)

    def _status(self, original: Any, path: Any, *args: Any, follow: bool = True, **options: Any) -> Any:
        follow = follow and options.get("follow_symlinks", True)
        entry = self._look_up(path, options, follow)
        if not follow and self._view.must_follow(entry):
            options.pop("follow_symlinks", None)
            original = posix.stat if original.__name__ == "lstat" else original
        location = self._view.for_status(entry, follow=follow)
        return original(location, *args, **options)

    def _access(self, original: Any, path: Any, *args: Any, **options: Any) -> Any:
        try:
            return self._status(original, path, *args, **options)
        except OSError:
            return False

    def _read(self, original: Any, path: Any, *args: Any, follow: bool = True, **options: Any) -> Any:
        return original(like(path, self._find(path, options, follow).location), *args, **options)

    def _mkdir(self, original: Any, path: Any, mode: int = 0o777, **options: Any) -> None:
        entry = self._view.find(_stripped(path), options.get("dir_fd"), follow=False)
        self._view.make_directory(entry, mode)

    def _remove(self, original: Any, path: Any, *, directory: bool, dir_fd: int | None = None) -> None:
        self._view.remove(self._view.find(_stripped(path), dir_fd, follow=False), directory=directory)

    def _rmtree(self, original: Any, /, path: Any, *args: Any, **options: Any) -> None:
        with contextlib.suppress(OSError):  # the call reports it
            if self._view.forgives_removal(
                self._view.find(_stripped(path), options.get("dir_fd"), follow=False)
            ):
                return
        original(path, *args, **options)

    def _truncate(self, original: Any, path: Any, length: int) -> None:
        flags = os.O_WRONLY | (0 if length else os.O_TRUNC)
        original(self._view.for_open(self._find(path, {}), flags), length)

    def _create(self, original: Any, path: Any, *args: Any, **options: Any) -> None:
        original(self._view.for_creation(self._find(path, options, False)), *args, **options)

    def _metadata(self, original: Any, path: Any, *args: Any, follow: bool = True, **options: Any) -> None:
        if (location := self._view.for_metadata(self._find(path, options, follow))) is not None:
            original(location, *args, **options)

    def _unless_jobs_descriptor(self, original: Any, /, *args: Any, **kwargs: Any) -> None:
        """A file that is open for reading is the real one."""
        descriptor = args[0] if args else kwargs.get("fd", kwargs.get("path"))
        if not isinstance(descriptor, int) or not self._view.is_jobs_file(f"/proc/self/fd/{descriptor}"):
            original(*args, **kwargs)

    def _symlink(self, original: Any, /, src: Any, dst: Any, *args: Any, **options: Any) -> None:
        with named(dst):
            original(
                src,
                self._view.for_creation(self._find(without_buffer(dst), options, False)),
                *args,
                **options,
            )

    def _with_two_paths(
        self,
        handler: Callable[[ShadowEntry, ShadowEntry], None],
        original: Any,
        /,
        src: Any,
        dst: Any,
        **options: Any,
    ) -> None:
        with named(src, dst):
            source = self._view.find(_stripped(src), options.get("src_dir_fd"), follow=False)
            handler(source, self._view.find(_stripped(dst), options.get("dst_dir_fd"), follow=False))

    def _rename(self, source: ShadowEntry, target: ShadowEntry) -> None:
        self._view.rename(source, target)

    def _link(self, source: ShadowEntry, target: ShadowEntry) -> None:
        self._view.link(self._view.find(source.path), target)

    def _getcwd(self, original: Any) -> Any:
        location = original()
        return like(location, self._view.shadow.visible_path(os.fsdecode(location)))

    def _list(self, path: Any) -> tuple[ShadowEntry, list[str]]:
        """Return a directory and the names in it."""
        if isinstance(path, int):
            folder = self._view.find(".", path)
            return folder, self._view.names(folder)
        folder = self._look_up(path, {})
        names = self._view.names(folder) + self._view.input_names(os.fsdecode(path), folder)
        return folder, list(dict.fromkeys(names))

    def _listdir(self, original: Any, path: Any) -> list[Any]:
        return [like(path, name) for name in self._list(path)[1]]

    def _scandir(self, original: Any, path: Any) -> Listing:
        folder, names = self._list(path)
        if not (folder.private or folder.masked):
            visible = {like(path, name) for name in names}
            with original(path if folder.location == folder.path else folder.location) as entries:
                real = [entry for entry in entries if entry.name in visible]
            if len(real) == len(names):
                return Listing(real)
        prefix = "" if isinstance(path, int) else os.fspath(path)
        # Inputs are recorded as the script spells them, so the links in that spelling must stay.
        base = folder.path if isinstance(path, int) else os.path.join(os.getcwd(), os.fsdecode(path))
        children = ((like(path, name), os.path.join(base, name)) for name in names)
        return Listing([ListedFile(name, os.path.join(prefix, name), full) for name, full in children])

    def _temporary_place(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        """Put temporary files in a real directory. Their names are unique, and some are sockets."""
        prefix, suffix, folder, kind = original(*args, **kwargs)
        if os.path.realpath(os.fsdecode(folder)) == os.path.realpath(tempfile.gettempdir()):
            folder = like(folder, self._view.places.temporary)
        return prefix, suffix, folder, kind

    def _mkdtemp(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        made = original(*args, **kwargs)
        if not self._view.is_shared(entry := self._view.find(os.fsdecode(made))):
            self.temporary_directories.append(entry.path)
        return made

    def flush(self) -> None:
        """Write out the buffers of all files."""
        for file in (*self.files, sys.stdout, sys.stderr):
            with contextlib.suppress(Exception):
                if file.writable():  # a flush would disturb the position of a text file that is being read
                    file.flush()


def _opener(path: Any, flags: int) -> int:
    return os.open(path, flags, 0o666)


class _FileIOBase(_io.FileIO):
    """The base of a warm-up's subclasses of `io.FileIO`, which itself cannot be patched."""

    def __init__(self, file: Any, mode: str = "r", closefd: bool = True, opener: Any = None) -> None:
        super().__init__(file, mode, closefd, opener or _opener)


def _with_path(handler: Handler, original: Any, /, path: Any = None, *args: Any, **kwargs: Any) -> Any:
    lists = original.__name__ in ("listdir", "scandir")
    if path is None and (lists or original.__name__ == "listxattr"):
        path = "."
    if not isinstance(path, PATH_TYPES) and not (lists and isinstance(path, int)):
        return original(path, *args, **kwargs)
    with named(path):
        return handler(original, without_buffer(path), *args, **kwargs)


@contextlib.contextmanager
def named(path: Any, second: Any = None) -> Iterator[None]:
    """Report errors with the script's names for the files."""
    try:
        yield
    except OSError as error:
        error.filename = os.fspath(path) if isinstance(path, os.PathLike) else path
        if second is not None:
            error.filename2 = os.fspath(second) if isinstance(second, os.PathLike) else second
        raise


def without_buffer(path: Any) -> Any:
    """Return a path that was given as a buffer as bytes, and any other value as it is."""
    return bytes(path) if isinstance(path, _BUFFER_TYPES) else path


def like(model: Any, text: str) -> Any:
    """Return `text` as bytes if `model` is a path in bytes."""
    model = without_buffer(model)
    return os.fsencode(text) if not isinstance(model, int) and isinstance(os.fspath(model), bytes) else text


def _stripped(path: Any) -> str:
    text = os.fsdecode(without_buffer(path))
    return text.rstrip("/") or text


class Listing:
    """The result of `os.scandir`."""

    def __init__(self, entries: list[Any]) -> None:
        self._entries = iter(entries)

    def __iter__(self) -> Listing:
        return self

    def __next__(self) -> Any:
        return next(self._entries)

    def __enter__(self) -> Listing:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        self._entries = iter(())


class ListedFile:
    """An `os.DirEntry` in a directory with changes."""

    def __init__(self, name: Any, path: Any, full_path: str) -> None:
        self.name, self.path, self._full_path = name, path, full_path

    def __fspath__(self) -> Any:
        return self.path

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        found = os.lstat(self._full_path)
        return os.stat(self._full_path) if follow_symlinks and stat.S_ISLNK(found.st_mode) else found

    def _is(self, test: Callable[[int], bool], follow: bool) -> bool:
        try:
            return test(self.stat(follow_symlinks=follow).st_mode)
        except OSError:
            return False

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return self._is(stat.S_ISDIR, follow_symlinks)

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return self._is(stat.S_ISREG, follow_symlinks)

    def is_symlink(self) -> bool:
        return self._is(stat.S_ISLNK, False)

    def is_junction(self) -> bool:
        return False

    def inode(self) -> int:
        return self.stat(follow_symlinks=False).st_ino
