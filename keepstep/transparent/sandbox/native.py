"""Translates the paths that libraries pass to native code, which bypasses Python's file functions."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable, Sequence
from types import ModuleType
from typing import Any, NamedTuple

from keepstep.patching.patches import Patches
from keepstep.transparent.sandbox.view import View

_READ = os.O_RDONLY
_UPDATE = os.O_RDWR | os.O_CREAT
_WRITE = _UPDATE | os.O_TRUNC
_FILL = -1  # the path is a directory, in which the function creates files


class _Function(NamedTuple):
    """A function with a path argument. With `mode`, the argument after the path tells whether it writes."""

    name: str
    position: int
    keyword: str
    flags: int
    mode: str = ""


_FUNCTIONS: dict[str, Sequence[_Function]] = {
    "torch": (
        _Function("_C.PyTorchFileWriter.__init__", 1, "file_name", _WRITE),
        _Function("_C.PyTorchFileReader.__init__", 1, "", _READ),
        _Function("_C.ScriptModule.save", 1, "filename", _WRITE),
        _Function("_C.ScriptFunction.save", 1, "filename", _WRITE),
        _Function("_C.import_ir_module", 1, "", _READ),
        _Function("UntypedStorage.from_file", 0, "filename", _READ, "shared"),
        _Function("_C._autograd._ProfilerResult.save", 1, "", _WRITE),
    ),
    "safetensors": (
        _Function("serialize_file", 1, "filename", _WRITE),
        _Function("safe_open", 0, "filename", _READ),
    ),
    "tokenizers": (
        _Function("Tokenizer.save", 1, "path", _WRITE),
        _Function("Tokenizer.from_file", 0, "path", _READ),
        _Function("models.Model.save", 1, "folder", _FILL),
    ),
    "pyarrow": (
        _Function("OSFile", 0, "path", _READ, "mode"),
        _Function("memory_map", 0, "path", _READ, "mode"),
        _Function("create_memory_map", 0, "path", _WRITE),
        _Function("input_stream", 0, "source", _READ),
        _Function("output_stream", 0, "source", _WRITE),
        _Function("ipc.RecordBatchFileWriter.__init__", 1, "sink", _WRITE),
        _Function("ipc.RecordBatchStreamWriter.__init__", 1, "sink", _WRITE),
        _Function("ipc.RecordBatchFileReader.__init__", 1, "source", _READ),
        _Function("ipc.RecordBatchStreamReader.__init__", 1, "source", _READ),
    ),
    "pyarrow.parquet": (
        _Function("ParquetWriter.__init__", 1, "where", _WRITE),
        _Function("ParquetFile.__init__", 1, "source", _READ),
        _Function("read_table", 0, "source", _READ),
    ),
    "pyarrow.feather": (
        _Function("write_feather", 1, "dest", _WRITE),
        _Function("read_table", 0, "source", _READ),
    ),
    "pyarrow.csv": (
        _Function("write_csv", 1, "output_file", _WRITE),
        _Function("read_csv", 0, "input_file", _READ),
    ),
    "pyarrow.dataset": (_Function("write_dataset", 1, "base_dir", _FILL),),
    "_sqlite3": (_Function("connect", 0, "database", _UPDATE),),
    "h5py": (_Function("File.__init__", 1, "name", _READ, "mode"),),
    "cv2": (_Function("imwrite", 0, "filename", _WRITE),),
}


#: Gets a path, the flags that describe its use, and the native call. That takes another path, or None.
Opener = Callable[[str, int, Callable[[str | None], Any]], Any]


def install(opener: Opener, patches: Patches, *, writers: bool | None = None) -> None:
    """Patch each library once the script has imported it.

    Args:
        writers: True for only the functions that always write a new file, and False for only those that always read.
    """
    wanted = {
        module: [
            function
            for function in functions
            if writers is None or (function.flags == (_WRITE if writers else _READ) and not function.mode)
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


def open_in(view: View, path: str, flags: int, original: Callable[[str | None], Any]) -> Any:
    """The `Opener` of the sandbox."""
    entry = view.find(path)
    try:
        if flags == _READ:
            view.look_up(path, entry)
        location = view.for_filling(entry) if flags == _FILL else view.for_open(entry, flags)
    except FileNotFoundError:  # each library has its own exception for that
        location = f"{view.places.data}/missing{entry.path}"
    return original(None if location == entry.path and not view.in_shadow_directory() else location)


def _patch(opener: Opener, patches: Patches, functions: Sequence[_Function], module: ModuleType) -> None:
    spreads = False
    for function in functions:
        *parents, name = function.name.split(".")
        handler = functools.partial(_call, opener, function)
        with contextlib.suppress(AttributeError, TypeError):  # not in this version of the library
            owner: Any = functools.reduce(getattr, parents, module)
            (patches.method if isinstance(owner, type) else patches.function)(owner, name, handler)
            spreads |= not isinstance(owner, type)
    if spreads:
        patches.spread()


def _call(opener: Opener, function: _Function, original: Any, /, *args: Any, **kwargs: Any) -> Any:
    position = function.position
    path = args[position] if position < len(args) else kwargs.get(function.keyword)
    if not isinstance(path, str | os.PathLike) or not _is_local(text := os.fsdecode(path)):
        return original(*args, **kwargs)
    flags = function.flags
    if function.mode:
        mode = args[position + 1] if position + 1 < len(args) else kwargs.get(function.mode)
        if mode not in (None, False, "r", "rb"):
            flags = _WRITE if mode in ("w", "wb") else _UPDATE

    def call_at(location: str | None) -> Any:
        if location is None:
            return original(*args, **kwargs)
        if position < len(args):
            return original(*args[:position], location, *args[position + 1 :], **kwargs)
        return original(*args, **kwargs | {function.keyword: location})

    return opener(text.removeprefix("file://"), flags, call_at)


def _is_local(path: str) -> bool:
    return path.startswith("file://") or not (
        path in ("", ":memory:") or "://" in path or path.startswith("file:")
    )
