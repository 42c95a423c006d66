"""Translates the paths that libraries pass to native code, which bypasses Python's file functions."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import urllib.parse
from collections.abc import Callable, Sequence
from types import ModuleType
from typing import Any, NamedTuple

from keepstep.patching.patches import Patches
from keepstep.transparent import notices
from keepstep.transparent.sandbox.view import View

READ = os.O_RDONLY
UPDATE = os.O_RDWR | os.O_CREAT
WRITE = UPDATE | os.O_TRUNC
FILL = -1  # the path is a directory, in which the function creates files
_URI_WITHOUT_WRITES = re.compile("mode=(ro|memory)|immutable=1|vfs=memdb")


class FileFunction(NamedTuple):
    """A function with a path argument. With `mode`, the argument after the path tells whether it writes."""

    name: str
    position: int
    keyword: str
    flags: int
    mode: str = ""


_FUNCTIONS: dict[str, Sequence[FileFunction]] = {
    "torch": (
        FileFunction("_C.PyTorchFileWriter.__init__", 1, "file_name", WRITE),
        FileFunction("_C.PyTorchFileReader.__init__", 1, "", READ),
        FileFunction("_C.ScriptModule.save", 1, "filename", WRITE),
        FileFunction("_C.ScriptFunction.save", 1, "filename", WRITE),
        FileFunction("_C.import_ir_module", 1, "", READ),
        FileFunction("UntypedStorage.from_file", 0, "filename", READ, "shared"),
        FileFunction("_C._autograd._ProfilerResult.save", 1, "", WRITE),
    ),
    "_sqlite3": (FileFunction("connect", 0, "database", UPDATE),),
}


#: Gets a path, the flags that describe its use, and the native call. That takes another path, or None.
Opener = Callable[[str, int, Callable[[str | None], Any]], Any]


def register_file_functions(module: str, *functions: FileFunction) -> None:
    """Add the functions of an integration's library, before the sandbox is entered."""
    _FUNCTIONS[module] = functions


def install(opener: Opener, patches: Patches, *, writers: bool | None = None) -> None:
    """Patch each library once the script has imported it.

    Args:
        writers: True for only the functions that always write a new file, and False for only those that always read.
    """
    wanted = {
        module: [
            function
            for function in functions
            if writers is None or (function.flags == (WRITE if writers else READ) and not function.mode)
        ]
        for module, functions in _FUNCTIONS.items()
    }
    patches.on_import(
        {
            module: functools.partial(_patch, opener, patches, functions)
            for module, functions in wanted.items()
            if functions
        }
    )


def install_in(view: View, patches: Patches) -> None:
    """Patch the libraries for the sandbox."""
    install(functools.partial(_open_in, view), patches)
    connect = functools.partial(_connect_sqlite, view)
    patches.on_import({"_sqlite3": lambda module: patches.function(module, "connect", connect)})


def _connect_sqlite(view: View, original: Any, /, database: Any, *args: Any, **kwargs: Any) -> Any:
    """Do what translating a writer's path leaves out. SQLite may be part of the interpreter, which has no hooks."""
    path = os.fsdecode(database) if isinstance(database, str | bytes | os.PathLike) else ""
    query = ""
    if kwargs.get("uri") and path.startswith("file:"):
        address = urllib.parse.urlsplit(path)
        path = urllib.parse.unquote(address.path, errors="surrogateescape")
        query = address.query
    if not _is_local(path):
        return original(database, *args, **kwargs)
    entry = view.find(path)
    if entry.private and re.search("mode=ro|immutable=1", query):
        database = f"file:{urllib.parse.quote(os.fsencode(entry.location))}?{query}"
    connection = original(database, *args, **kwargs)
    if not entry.private and view.find(path).private:
        # The copy lacks the transactions in the write-ahead log, which SQLite opens at the first statement.
        with contextlib.suppress(FileNotFoundError):
            view.shadow.copy(view.find(f"{entry.path}-wal"))
    return connection


def _open_in(view: View, path: str, flags: int, original: Callable[[str | None], Any]) -> Any:
    """The `Opener` of the sandbox."""
    entry = view.find(path)
    try:
        if flags == READ:
            entry = view.look_up(path, entry, flags)
        location = view.for_filling(entry) if flags == FILL else view.for_open(entry, flags)
    except FileNotFoundError:  # each library has its own exception for that
        location = f"{view.places.data}/missing{entry.path}"
    # A renamed real file is at its old name, which the hooks of `libc/` treat as deleted.
    if entry.private and location == entry.location != entry.path:
        location = view.shadow.root + entry.path
    return original(None if location == entry.path and not view.in_shadow_directory() else location)


def _patch(opener: Opener, patches: Patches, functions: Sequence[FileFunction], module: ModuleType) -> None:
    spreads = False
    for function in functions:
        *parents, name = function.name.split(".")
        handler = functools.partial(_call, opener, function)
        try:
            owner: Any = functools.reduce(getattr, parents, module)
            (patches.method if isinstance(owner, type) else patches.function)(owner, name, handler)
        except AttributeError:  # this version lacks the function, so no script calls it
            continue
        except Exception as error:
            notices.add(
                f"{module.__name__}.{function.name} cannot be patched ({error}), so a warm-up or a drill may use "
                "the job's own files through it"
            )
        else:
            spreads |= not isinstance(owner, type)
    if spreads:
        patches.spread()


def _call(opener: Opener, function: FileFunction, original: Any, /, *args: Any, **kwargs: Any) -> Any:
    position = function.position
    path = args[position] if position < len(args) else kwargs.get(function.keyword)
    if isinstance(path, bytes) and function.flags != READ:  # a reader's bytes may be the contents
        path = os.fsdecode(path)
    query = None
    if kwargs.get("uri") and isinstance(path, str) and path.startswith("file:"):  # as SQLite takes it
        address = urllib.parse.urlsplit(path)
        if _URI_WITHOUT_WRITES.search(address.query):
            return original(*args, **kwargs)
        path = urllib.parse.unquote(address.path, errors="surrogateescape")
        query = address.query
    if not isinstance(path, str | os.PathLike) or not _is_local(text := os.fsdecode(path)):
        return original(*args, **kwargs)
    flags = function.flags
    if function.mode:
        mode = args[position + 1] if position + 1 < len(args) else kwargs.get(function.mode)
        if mode not in (None, False, "r", "rb"):
            flags = WRITE if mode in ("w", "wb") else UPDATE

    def call_at(location: str | None) -> Any:
        if location is None:
            return original(*args, **kwargs)
        if query is not None:
            location = f"file:{urllib.parse.quote(os.fsencode(location))}?{query}"
        if position < len(args):
            return original(*args[:position], location, *args[position + 1 :], **kwargs)
        return original(*args, **kwargs | {function.keyword: location})

    return opener(text.removeprefix("file://"), flags, call_at)


def _is_local(path: str) -> bool:
    return path.startswith("file://") or not (
        path in ("", ":memory:") or "://" in path or path.startswith("file:")
    )
