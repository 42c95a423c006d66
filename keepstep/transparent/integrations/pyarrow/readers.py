"""Restorable readers of Arrow and Parquet files, and of the rows of a `datasets.Dataset`.

Their state is in C++, but it follows from the call that made the reader and from the number of batches read since.
The patches note both, and a restore repeats the call.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import os
import time
import weakref
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any

from keepstep.patching.patches import Patches
from keepstep.transparent.loaders import read_ahead, rereading, scope
from keepstep.transparent.loaders.rereading import Meter, Pace, Rereading
from keepstep.transparent.loaders.rules import LoaderRule
from keepstep.transparent.snapshot.modules import load, type_name
from keepstep.transparent.snapshot.rules import UncopyableError, base_with_rule, register_rule

_CALL = "_keepstep_call"  # a reader's attribute: its source, the source's position, and the other arguments
_STREAM_READER = "pyarrow.ipc.RecordBatchStreamReader"
_PARQUET_FILE = "pyarrow.parquet.core.ParquetFile"
_OPENERS = {"pyarrow.lib.MemoryMappedFile": "memory_map", "pyarrow.lib.OSFile": "OSFile"}
_TABLE_ITER = "table_iter"
_KEEP_FILE_FIX = "Read from a regular file, and keep it for as long as the reader."
_PARQUET_NAME = "a Parquet file"
_STREAM_NAME = "an Arrow stream"
_NATIVE_POSITION = "its position is in native code"

_stream_paces: weakref.WeakKeyDictionary[Any, Pace] = weakref.WeakKeyDictionary()
_originals: dict[str, Callable[..., Any]] = {}


def install_ipc(module: ModuleType, patches: Patches) -> None:
    register_rule("pyarrow.lib.NativeFile", _NativeFiles(), patches)
    for cls in (module.RecordBatchFileReader, module.RecordBatchStreamReader):
        _note_calls(cls, patches)
    patches.method(module.RecordBatchStreamReader, "read_next_batch", _read_timed)


def _read_timed(original: Any, reader: Any, /) -> Any:
    started_s = time.monotonic()
    batch = original(reader)
    _stream_paces.setdefault(reader, Pace()).add(started_s)
    return batch


def install_parquet(module: ModuleType, patches: Patches) -> None:
    _note_calls(module.ParquetFile, patches)
    _originals["iter_batches"] = module.ParquetFile.iter_batches
    patches.method(module.ParquetFile, "iter_batches", functools.partial(_start_batches, "iter_batches"))


def install_table_iter(module: ModuleType, patches: Patches) -> None:
    """Patch the function with which `datasets` iterates over its Arrow tables."""
    _originals[_TABLE_ITER] = getattr(module, _TABLE_ITER)
    patches.function(module, _TABLE_ITER, functools.partial(_start_batches, _TABLE_ITER))


def _note_calls(cls: type, patches: Patches) -> None:
    def init(original: Any, reader: Any, /, source: Any, *args: Any, **kwargs: Any) -> None:
        start = None
        if type_name(cls) == _STREAM_READER:
            with contextlib.suppress(Exception):  # a path, a buffer or a pipe
                start = source.tell()
        original(reader, source, *args, **kwargs)
        vars(reader)[_CALL] = source, start, args, kwargs

    patches.method(cls, "__init__", init)
    register_rule(cls, _Readers(), patches)


def _start_batches(name: str, original: Any, source: Any, /, *args: Any, **kwargs: Any) -> Any:
    # An argument that is an iterator could not be passed again.
    has_iterator = any(isinstance(value, Iterator) for value in (*args, *kwargs.values()))
    if has_iterator or not (scope.in_worker or scope.in_rank()):
        return original(source, *args, **kwargs)
    batches = ArrowBatches((name, source, *copy.deepcopy((args, kwargs))))
    batches.resume()
    return batches


class ArrowBatches:
    """One iteration over a table or a Parquet file.

    Args:
        call: The name of the function that starts it, the table or file, and the other arguments.
    """

    def __init__(self, call: Any = None) -> None:
        self._call = call
        self._iterator: Any = None
        self._rows = 0
        self._pace = Pace()

    def __iter__(self) -> ArrowBatches:
        return self

    def __next__(self) -> Any:
        if self._call is None:
            raise StopIteration
        self.resume()
        started_s = time.monotonic()
        try:
            batch = next(self._iterator)
        except BaseException:  # which ends a generator
            self.close()
            raise
        self._rows += len(batch)
        self._pace.add(started_s, len(batch))
        return batch

    def close(self) -> None:
        self._call = self._iterator = None

    def resume(self) -> None:
        """Start the native iterator at the recorded row, unless it is running."""
        if self._iterator is not None:
            return
        name, source, args, kwargs = self._call
        rows = self._rows
        if name == _TABLE_ITER and rows:
            source, rows = source.table.slice(rows), 0
        self._skip(_originals[name](source, *args, **kwargs), rows)

    def _skip(self, iterator: Any, rows: int) -> None:
        """Read the rows that `iterator` lacks of the position, and continue with it."""
        started_s = time.monotonic()
        done = 0
        with Meter(_PARQUET_NAME, rows) as meter:
            while done < rows and (batch := next(iterator, None)) is not None:
                done += len(batch)
                meter.show(done)
        if done != rows:
            raise OSError(f"a Parquet file has changed: none of its batches ends at row {self._rows}")
        self._pace.add(started_s, rows)
        self._iterator = iterator

    def continue_from(self, earlier: ArrowBatches) -> bool:
        """See `HeldSource`. A file object would be restored anew beneath the reader, so the file must be a path."""
        if earlier._iterator is None or earlier._rows > self._rows or (own := self._path_call()) is None:
            return False
        if own != earlier._path_call():
            return False
        iterator, earlier._iterator = earlier._iterator, None
        self._pace = earlier._pace
        self._skip(iterator, self._rows - earlier._rows)
        return True

    def start_over(self) -> None:
        self._iterator = None

    def _path_call(self) -> str | None:
        name, file, args, kwargs = self._call
        opening = None if name == _TABLE_ITER else vars(file).get(_CALL)
        is_path = opening is not None and isinstance(opening[0], str | os.PathLike)
        return repr((opening, args, kwargs)) if is_path else None


class _Iterations(LoaderRule):
    """An `ArrowBatches`. It catches up during the restore, because that may take longer than a step is allowed to."""

    restores_last = True

    def capture(self, obj: ArrowBatches) -> object:
        if obj._call is not None and obj._call[0] != _TABLE_ITER:  # a table is sliced at the position
            rereading.note(obj, Rereading(obj._pace.seconds_for(obj._rows), _PARQUET_NAME, _NATIVE_POSITION))
        return obj._call, obj._rows

    def create(self, cls: type, state: Any, existing: Any) -> object:
        return cls()

    def restore(self, obj: ArrowBatches, state: Any) -> None:
        obj._call, obj._rows = state
        if obj._call is not None and not getattr(obj._call[1], "closed", False):
            if not read_ahead.continue_held(obj):
                obj.resume()
            read_ahead.restored_readers.append(obj)


class _Readers(LoaderRule):
    """The state is the constructor's call, the number of batches that a stream has given, and whether it is closed."""

    def applies(self, obj: Any) -> bool:
        return _CALL in vars(obj)

    def capture(self, obj: Any) -> object:
        call = source, _, _, kwargs = vars(obj)[_CALL]
        if isinstance(source, str | os.PathLike):
            if kwargs.get("filesystem") is None and "://" not in str(source):
                _require_file(os.path.expanduser(source))
        elif getattr(source, "closed", False):
            raise UncopyableError("the file of this Arrow reader is closed", "Delete the variable.")
        name = type_name(base_with_rule(type(obj)) or object)
        batches = obj.stats.num_record_batches if name == _STREAM_READER else 0
        if (pace := _stream_paces.get(obj)) is not None:
            rereading.note(obj, Rereading(pace.seconds_for(batches), _STREAM_NAME, _NATIVE_POSITION))
        return call, batches, name == _PARQUET_FILE and obj.closed

    def create(self, cls: Any, state: Any, existing: Any) -> object:
        return cls.__new__(cls)

    def restore(self, obj: Any, state: Any) -> None:
        (source, start, args, kwargs), batches, is_closed = state
        base: Any = base_with_rule(type(obj))
        if start is not None:
            source.seek(start)
        base.__init__(obj, source, *args, **kwargs)
        vars(obj)[_CALL] = state[0]  # the sandbox may have passed on another path
        with Meter(_STREAM_NAME, batches) as meter:
            for done in range(1, batches + 1):
                base.read_next_batch(obj)
                meter.show(done)
        if is_closed:
            base.close(obj)


class _NativeFiles(LoaderRule):
    """A local file. The state is the function that opens it, its path, and its position or None once it is closed."""

    def applies(self, obj: Any) -> bool:
        return type_name(type(obj)) in _OPENERS

    def recorded_type(self, obj: Any) -> type:
        return type(obj).__mro__[1]  # in the sandbox, the name `OSFile` leads to a stand-in

    def capture(self, obj: Any) -> object:
        opener = _OPENERS[type_name(type(obj))]
        if obj.closed:
            return opener, os.devnull, None
        path = os.readlink(f"/proc/self/fd/{obj.fileno()}")
        if obj.writable():
            raise UncopyableError(f"{path} is open for writing", "Close it before optimizer.step().")
        _require_file(path)
        return opener, path, obj.tell()

    def create(self, cls: type, state: Any, existing: Any) -> object:
        opener, path, position = state
        file = load("pyarrow", opener)(path)
        if position is None:
            file.close()
        else:
            file.seek(position)
        return file


def _require_file(path: str) -> None:
    if not os.path.isfile(path):
        raise UncopyableError(f"{path} cannot be opened again", _KEEP_FILE_FIX)


register_rule(ArrowBatches, _Iterations())
