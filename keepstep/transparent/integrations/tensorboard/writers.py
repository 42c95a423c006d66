"""The external resources that connect each `EventFileWriter` to an `EventFile`.

A replacement's writer has no file and no thread until it continues a local file or gets an event.
"""

from __future__ import annotations

import contextlib
import inspect
import os
import weakref
from collections.abc import Collection, Iterator
from types import SimpleNamespace
from typing import Any

from keepstep.patching.declarations import locate
from keepstep.patching.patches import Patches
from keepstep.transparent.external.api import ExternalResource, SilencedCall
from keepstep.transparent.integrations.tensorboard.event_file import EventFile, EventFormat
from keepstep.worker.process.forked_children import ThreadLocal

_MAX_EMPTY_FILE_BYTES = 100  # a file starts with a record of its version


class _Writer:
    """What is known about one `EventFileWriter`."""

    def __init__(self, arguments: tuple[Any, ...], event_format: EventFormat) -> None:
        self.arguments = arguments  # of its constructor
        self.folder: str = arguments[0]
        self.suffix: str = arguments[3]
        self.file = None if "://" in self.folder else EventFile(event_format)
        self.pid = os.getpid()
        self.opened = False
        self.closed = False
        self.has_queued_events = False


class TensorBoard(ExternalResource):
    """Patches `EventFileWriter`, which PyTorch, Transformers and Lightning all write through."""

    module = "tensorboard.summary.writer.event_file_writer"
    classes = ("EventFileWriter",)
    silenced = tuple(f"EventFileWriter.{name}" for name in ("__init__", "add_event", "flush", "close"))
    exempt_modules = ("tensorboard",)
    consequence = "a replacement may lose or repeat events"
    _keeps_open = False
    _checksum = "tensorboard.summary.writer.record_writer:masked_crc32c"
    _targets: tuple[str, ...] = ("event_pb2.Event", "RecordWriter", _checksum)
    _describes_silenced = True

    def _install(self, module: Any, patches: Patches) -> None:
        cls = module.EventFileWriter
        self._format = EventFormat(
            module.event_pb2.Event.FromString, getattr(*locate(self._checksum)), self._keeps_open
        )
        self._opening = ThreadLocal()  # `obj` is the writer whose constructor is running
        self._construct, self._signature = cls.__init__, inspect.signature(cls.__init__)
        self._writers: weakref.WeakKeyDictionary[Any, _Writer] = weakref.WeakKeyDictionary()
        patches.function(module, "RecordWriter", self._record_writer)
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
        if (writer := self._writers.get(obj)) is not None and not writer.opened:
            return  # the warm-up's call, for a writer that a library holds. It may have a file to continue.
        writer = self._writers[obj] = _Writer(self._arguments(obj, *args, **kwargs), self._format)
        with self._constructing(obj, writer):
            original(obj, *args, **kwargs)

    @contextlib.contextmanager
    def _constructing(self, obj: Any, writer: _Writer) -> Iterator[None]:
        writer.opened = True
        self._opening.obj = obj
        try:
            yield
        finally:
            self._opening.obj = None

    def _record_writer(self, original: Any, target: Any) -> Any:
        """Stand in for `RecordWriter`. `target` is a path, or a file object that has not created its file yet."""
        obj = getattr(self._opening, "obj", None)
        if obj is None or (file := self._writers[obj].file) is None:
            return original(target)
        if not file.path:
            if isinstance(target, str):
                # tensorboardX would truncate the file, whose name is the same for ranks that start in one second.
                file.start(target, None)
            else:
                file.start(obj._file_name, original(target))
        obj._file_name = file.path
        return file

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
        writer = self._writers[obj] = _Writer(description, self._format)
        obj._logdir = writer.folder
        # Scripts reach the file through private fields. Until the constructor has set them, they lead nowhere.
        vars(obj).update(self._file_fields(os.devnull, EventFile(self._format)))

    def _file_fields(self, path: str, file: EventFile) -> dict[str, object]:
        return {"_file_name": path, "_async_writer": SimpleNamespace(_writer=file, flush=file.flush)}

    def _open(self, obj: Any, writer: _Writer) -> None:
        if not writer.opened:
            with self._constructing(obj, writer):
                self._construct(obj, *writer.arguments)

    def _add_event(self, original: Any, obj: Any, event: Any) -> None:
        if (writer := self._writers.get(obj)) is not None:
            self._open(obj, writer)
            writer.has_queued_events = True
        original(obj, event)

    def _flush(self, original: Any, obj: Any) -> None:
        if (writer := self._writers.get(obj)) is None or writer.opened:
            original(obj)

    def _close(self, original: Any, obj: Any) -> None:
        self._flush(original, obj)
        if (writer := self._writers.get(obj)) is not None:
            writer.closed = True

    def describe_library(self) -> tuple[Any, ...]:
        """Write out the queued events of local files, and return their directories, paths and offsets."""
        files = []
        for obj, writer in list(self._writers.items()):
            if writer.file is not None and writer.file.path and not writer.closed:
                if writer.has_queued_events:
                    writer.has_queued_events = False
                    obj.flush()
                files.append((writer.folder, writer.file.path, writer.file.commit()))
        return tuple(files)

    def attach_library(self, description: tuple[Any, ...] | None) -> None:
        """Continue the lost rank's files, or else start new ones beside them."""
        own_names = {os.path.basename(path) for _, path, _ in description or ()}
        # Newest first: a restored writer takes precedence over one that only the warm-up had.
        writers = list(self._writers.items())[::-1]
        # Writers of one directory differ in the suffixes of their files, or else in their order.
        writers.sort(key=lambda item: -len(item[1].suffix))
        for folder, path, offset in reversed(description or ()):
            for obj, writer in writers:
                is_its_file = writer.folder == folder and path.endswith(writer.suffix)
                if is_its_file and writer.file is not None and not writer.opened:
                    writer.file.resume(path, offset, may_append=not _is_superseded(path, own_names))
                    self._open(obj, writer)
                    break


class TensorBoardX(TensorBoard):
    """Patches the `EventFileWriter` of tensorboardX, which has the same interface."""

    module = "tensorboardX.event_file_writer"
    exempt_modules = ("tensorboardX",)
    _keeps_open = True
    _checksum = "tensorboardX.record_writer:masked_crc32c"
    _targets = ("event_pb2.Event", "RecordWriter", "EventsWriter.write_event", _checksum)

    def _file_fields(self, path: str, file: EventFile) -> dict[str, object]:
        return {"_ev_writer": SimpleNamespace(_file_name=path, _py_recordio_writer=file, flush=file.flush)}

    def _add_event(self, original: Any, obj: Any, event: Any) -> None:
        """Bypass the queue, because `flush` does not wait for it. Forked children still need it."""
        if (writer := self._writers.get(obj)) is not None:
            self._open(obj, writer)
            if writer.file is not None and not writer.closed and writer.pid == os.getpid():
                obj._ev_writer.write_event(event)
                return
        original(obj, event)


def _is_superseded(path: str, own_names: Collection[str]) -> bool:
    """Return whether a later file has events. TensorBoard reads it last, and its steps would hide those added here."""
    folder, name = os.path.split(path)
    with contextlib.suppress(OSError):
        return any(
            os.path.getsize(os.path.join(folder, other)) > _MAX_EMPTY_FILE_BYTES
            for other in os.listdir(folder or os.curdir)
            if "tfevents" in other and other > name and other not in own_names
        )
    return True
