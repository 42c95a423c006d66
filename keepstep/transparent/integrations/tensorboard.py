"""Continues a TensorBoard run: the replacement adds an event file to the lost rank's directory.

A replacement's writer has no file and no thread until it continues a local file or gets an event.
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
from keepstep.transparent.external.api import ExternalResource, SilencedCall
from keepstep.transparent.external.service import integration_for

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


class TensorBoard(ExternalResource):
    """Patches `EventFileWriter`, which PyTorch, Transformers and Lightning all write through."""

    module = "tensorboard.summary.writer.event_file_writer"
    classes = ("EventFileWriter",)
    silenced = tuple(f"EventFileWriter.{name}" for name in ("__init__", "add_event", "flush", "close"))
    exempt_modules = ("tensorboard",)
    consequence = "a replacement may lose or repeat events"
    _targets = ("event_pb2.Event",)
    _describes_silenced = True

    def _install(self, module: Any, patches: Patches) -> None:
        cls = module.EventFileWriter
        self._parse = module.event_pb2.Event.FromString
        self._construct, self._signature = cls.__init__, inspect.signature(cls.__init__)
        self._writers: weakref.WeakKeyDictionary[Any, _Writer] = weakref.WeakKeyDictionary()
        patches.method(cls, "__init__", self._init)
        patches.method(cls, "add_event", self._add_event)
        patches.method(cls, "flush", self._flush)
        patches.method(cls, "close", self._close)

    def _arguments(self, *args: Any, **kwargs: Any) -> tuple[Any, ...]:
        """Return the constructor's arguments after the instance, by position."""
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return os.fspath(bound.args[1]), *bound.args[2:]

    def _init(self, original: Any, obj: Any, *args: Any, **kwargs: Any) -> None:
        original(obj, *args, **kwargs)
        writer = self._writers[obj] = _Writer(self._arguments(obj, *args, **kwargs))
        writer.opened = True

    def substitute(self, call: SilencedCall) -> None:
        if call.name == "EventFileWriter.__init__":
            obj = call.args[0]
            self.attach(obj, self._arguments(*call.args, **call.kwargs))
            if "://" not in (folder := obj._logdir):
                os.makedirs(folder, exist_ok=True)

    def describe(self, obj: Any) -> object:
        return self._writers[obj].arguments

    def attach(self, obj: Any, description: tuple[Any, ...]) -> None:
        self._writers.pop(obj, None)
        writer = self._writers[obj] = _Writer(description)
        obj._logdir = writer.folder

    def _open(self, obj: Any, writer: _Writer) -> None:
        if not writer.opened:
            writer.opened = True
            self._construct(obj, *writer.arguments)

    def _add_event(self, original: Any, obj: Any, event: Any) -> None:
        if (writer := self._writers.get(obj)) is not None:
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

    def describe_library(self) -> tuple[Any, ...]:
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

    def attach_library(self, description: tuple[Any, ...] | None) -> None:
        """Prepare to skip the events that the lost rank wrote after the commit point."""
        continued: list[Any] = []
        for folder, path, size_bytes in description or ():
            repeated = collections.Counter(map(_key, self._read(path, size_bytes)))
            # Newest first: a restored writer takes precedence over one that only the warm-up had.
            for obj, writer in reversed(list(self._writers.items())):
                if writer.folder == folder and obj not in continued:
                    continued.append(obj)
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


INTEGRATIONS = (
    integration_for(
        TensorBoard,
        name="TensorBoard",
        distributions=("tensorboard", "tb-nightly"),
        tested=("2.21",),
        purpose="A replacement continues the run, with each event once. Warm-ups and drills write none.",
    ),
)
