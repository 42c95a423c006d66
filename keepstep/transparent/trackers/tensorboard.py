"""Continues a TensorBoard run: the replacement adds an event file to the lost rank's directory.

Writers that are created in the sandbox or by a restore are dormant: they have no file and no thread until they
get an event outside the sandbox.
"""

from __future__ import annotations

import collections
import contextlib
import inspect
import os
import struct
import weakref
from collections.abc import Hashable, Iterator
from typing import Any

from keepstep.patching.patches import Patches
from keepstep.transparent import sandbox
from keepstep.transparent.snapshot import SnapshotRule, register_rule

_HEADER, _FOOTER_BYTES = struct.Struct("<QI"), 4


class _Writer:
    """What is known about one `EventFileWriter`."""

    def __init__(self, arguments: tuple[Any, ...]) -> None:
        self.arguments = arguments  # of its constructor
        self.folder: str = arguments[0]
        self.opened = self.closed = self.changed = False
        self.size_bytes = 0  # at the last commit point
        # Events that the run has already.
        self.repeated: collections.Counter[Hashable] = collections.Counter()


class TensorBoard:
    """Patches `EventFileWriter`, which PyTorch, Transformers and Lightning all write through."""

    def __init__(self, module: Any, patches: Patches) -> None:
        cls = module.EventFileWriter
        self._parse = module.event_pb2.Event.FromString
        self._construct, self._signature = cls.__init__, inspect.signature(cls.__init__)
        self._writers: weakref.WeakKeyDictionary[Any, _Writer] = weakref.WeakKeyDictionary()
        patches.method(cls, "__init__", self._init)
        patches.method(cls, "add_event", self._add_event)
        patches.method(cls, "flush", self._flush)
        patches.method(cls, "close", self._close)
        register_rule(cls, _WriterRule(self._writers))

    def _init(self, original: Any, obj: Any, *args: Any, **kwargs: Any) -> None:
        bound = self._signature.bind(obj, *args, **kwargs)
        bound.apply_defaults()
        writer = self._writers[obj] = _Writer((os.fspath(bound.args[1]), *bound.args[2:]))
        obj._logdir = writer.folder
        if not sandbox.active():
            self._open(obj, writer)
        elif "://" not in writer.folder:
            os.makedirs(writer.folder, exist_ok=True)

    def _open(self, obj: Any, writer: _Writer) -> None:
        if not writer.opened:
            writer.opened = True
            self._construct(obj, *writer.arguments)

    def _add_event(self, original: Any, obj: Any, event: Any) -> None:
        if (writer := self._writers.get(obj)) is not None:
            if sandbox.active():
                return
            self._open(obj, writer)
            if writer.repeated and writer.repeated[key := _key(event)] > 0:
                writer.repeated[key] -= 1
                return
            writer.changed = True
        original(obj, event)

    def _flush(self, original: Any, obj: Any) -> None:
        if (writer := self._writers.get(obj)) is None or writer.opened:
            original(obj)

    def _close(self, original: Any, obj: Any) -> None:
        self._flush(original, obj)
        if (writer := self._writers.get(obj)) is not None:
            writer.closed = True

    def capture(self) -> tuple[Any, ...]:
        """Flush the local files that have new events, and return their directories, names and sizes."""
        files = []
        for obj, writer in list(self._writers.items()):
            writer.repeated.clear()
            if writer.opened and not writer.closed and "://" not in writer.folder:
                if writer.changed:
                    writer.changed = False
                    obj.flush()
                    with contextlib.suppress(OSError):
                        writer.size_bytes = os.path.getsize(obj._file_name)
                files.append((writer.folder, obj._file_name, writer.size_bytes))
        return tuple(files)

    def restore(self, state: tuple[Any, ...]) -> None:
        """Prepare to skip the events that the lost rank wrote after the commit point."""
        for folder, path, size_bytes in state:
            repeated = collections.Counter(map(_key, self._read(path, size_bytes)))
            # Newest first: a writer that the restore has created takes precedence over the warm-up's.
            for obj, writer in reversed(list(self._writers.items())):
                if writer.folder == folder and not writer.opened and not writer.closed:
                    self._open(obj, writer)
                    writer.repeated = repeated
                    break

    def _read(self, path: str, offset: int) -> Iterator[Any]:
        """Yield the complete events from `offset` on."""
        with contextlib.suppress(OSError), open(path, "rb") as file:
            end = os.fstat(file.fileno()).st_size
            file.seek(offset)
            while len(header := file.read(_HEADER.size)) == _HEADER.size:
                if file.tell() + (size := _HEADER.unpack(header)[0]) + _FOOTER_BYTES > end:
                    return
                yield self._parse(file.read(size))
                file.seek(_FOOTER_BYTES, os.SEEK_CUR)


def _key(event: Any) -> Hashable:
    return event.step, event.WhichOneof("what"), tuple(value.tag for value in event.summary.value)


class _WriterRule(SnapshotRule):
    def __init__(self, writers: weakref.WeakKeyDictionary[Any, _Writer]) -> None:
        self._writers = writers

    def applies(self, obj: Any) -> bool:
        return obj in self._writers

    def capture(self, obj: Any) -> object:
        return self._writers[obj].arguments

    def create(self, cls: type, state: Any, existing: Any | None) -> object:
        obj: Any = object.__new__(cls) if existing is None else existing
        self._writers.pop(obj, None)
        writer = self._writers[obj] = _Writer(state)
        obj._logdir = writer.folder
        return obj
