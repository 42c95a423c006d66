"""`EventFile`: an event file that the successive workers of a rank share.

Before it writes, each worker reads what others have appended, and leaves those events out. This one rule serves a
replacement, a lost rank that was only frozen, and a migration's source that gets its rank back.
"""

from __future__ import annotations

import collections
import contextlib
import os
import struct
import threading
from collections.abc import Callable, Hashable
from typing import Any, BinaryIO, NamedTuple

from keepstep.transparent.journal.outputs import output_tracker

# A record is the event's length, the checksum of the length, the event, and the checksum of the event.
_LENGTH = struct.Struct("<Q")
_CHECKSUM = struct.Struct("<I")
_HEADER_BYTES = _LENGTH.size + _CHECKSUM.size
_FRAME_BYTES = _HEADER_BYTES + _CHECKSUM.size
# Checksums are computed in Python. So only the end of a file is verified, which is what a node's crash damages.
_VERIFIED_BYTES = 1 << 20


class EventFormat(NamedTuple):
    """How a library reads and writes events.

    Attributes:
        checksum: Computes a masked CRC.
        keeps_open: Whether a file stays open between events. Closing it sends an event to a file server, but is slow.
    """

    parse: Callable[[bytes], Any]
    checksum: Callable[[bytes], int]
    keeps_open: bool


class _WrittenEvent(NamedTuple):
    step: int
    digest: int
    offset: int


class _EventsAhead:
    """The events that another worker has written, and that this one has yet to repeat.

    Until the next commit point, their tags and steps identify them. Later ones are left over from before a resume, which
    may have changed the training, so their values must be equal too. TensorBoard drops a tag's later points when its
    step goes back. So once an event of a tag is written again, all that follow it must be.
    """

    def __init__(self) -> None:
        self.by_series: dict[Hashable, collections.deque[_WrittenEvent]] = {}
        self._compares_values = False
        self._last_step = 0
        self._is_passed = False

    def add(self, event: Any, offset: int) -> None:
        self._last_step = max(self._last_step, event.step) if self.by_series else event.step
        self._compares_values = False
        self._is_passed = False
        written = self.by_series.setdefault(_series(event), collections.deque())
        while written and written[-1].step > event.step:
            written.pop()
        written.append(_WrittenEvent(event.step, _digest(event), offset))

    def take(self, event: Any) -> bool:
        """Return whether the file has `event` already."""
        self._is_passed |= event.step > self._last_step
        written = self.by_series.pop(_series(event), None)
        while written and written[0].step < event.step:
            written.popleft()
        if not written:
            return False
        first = written.popleft()
        if first.step != event.step or (self._compares_values and first.digest != _digest(event)):
            return False
        if written:
            self.by_series[_series(event)] = written
        return True

    def commit(self) -> None:
        self._compares_values = True
        if self._is_passed:  # the rest will never be repeated
            self.by_series.clear()


def _series(event: Any) -> Hashable:
    return event.WhichOneof("what"), tuple(value.tag for value in event.summary.value)


def _digest(event: Any) -> int:
    return hash(event.summary.SerializeToString())


class EventFile:
    """Takes the place of a library's `RecordWriter` for a local file. Any thread may call its methods.

    Attributes:
        path: Empty until `start` or a successful `resume`.
    """

    def __init__(self, event_format: EventFormat) -> None:
        self.path = ""
        self._real_path = ""
        self._format = event_format
        self._lock = threading.Lock()
        self._ahead = _EventsAhead()
        self._end = 0  # of the records that this worker has read or written
        self._is_torn = False  # an incomplete record follows them
        # The library's writer does not append, so it serves only as long as no other worker has written.
        self._records: Any = None
        self._appending: BinaryIO | None = None
        self._ahead_is_elsewhere = False  # in a file that could not be continued

    @property
    def _writer(self) -> Any:
        """The file object of the library's `RecordWriter`, which scripts flush or replace to avoid its buffering."""
        return self if self._records is None else self._records._writer

    @_writer.setter
    def _writer(self, file: Any) -> None:
        with self._lock:
            if self._records is not None:  # otherwise each event is appended without a buffer already
                self._records._writer = file

    def start(self, path: str, records: Any) -> None:
        """Begin a new file. `records` is the library's `RecordWriter` for it, or None."""
        self.path = path
        self._real_path = os.path.realpath(path)
        self._records = records
        self._ahead_is_elsewhere = bool(self._ahead.by_series)
        self._end = os.path.getsize(path) if os.path.exists(path) else 0

    def resume(self, path: str, offset: int, *, may_append: bool) -> None:
        """Read another worker's file from a result of its `commit` on, and continue the file if that is possible."""
        self._end = offset
        with contextlib.suppress(OSError), contextlib.closing(self):
            with open(path, "rb") as file:
                is_intact = self._read(file)
            if is_intact and may_append:
                self._append(path, b"")  # it may be another user's, or in a bucket that cannot append
                self.path = path
                self._real_path = os.path.realpath(path)

    def commit(self) -> int:
        """At a commit point, return the offset from which a successor must read."""
        with self._lock:
            if self.path:
                output_tracker.note_open(self._real_path, self._end)
            self._ahead.commit()
            if self._ahead_is_elsewhere:
                self._ahead_is_elsewhere = False
                self._ahead.by_series.clear()
            return min((written[0].offset for written in self._ahead.by_series.values()), default=self._end)

    def write(self, data: bytes) -> None:
        """Add a serialized event, unless another worker has."""
        with self._lock:
            self._catch_up()
            if (self._ahead.by_series or self._records is None) and self._has(self._format.parse(data)):
                return
            if self._records is None:
                self._append(
                    self.path, self._with_checksum(_LENGTH.pack(len(data))) + self._with_checksum(data)
                )
            else:
                self._records.write(data)
                # A buffer that a frozen worker wrote out later would overwrite its successor's records.
                self._records._writer.flush()
            self._end += _FRAME_BYTES + len(data)

    def flush(self) -> None:
        """Synchronize the file as the library would. No event is buffered in this process."""
        with self._lock:
            if self._records is not None:
                self._records.flush()
            if self._appending is not None:
                os.fsync(self._appending.fileno())

    def close(self) -> None:
        """Close the file."""
        with self._lock:
            self._stop_appending()
            if self._records is not None:
                self._records.close()

    def _has(self, event: Any) -> bool:
        return self._end > 0 if event.HasField("file_version") else self._ahead.take(event)

    def _with_checksum(self, data: bytes) -> bytes:
        return data + _CHECKSUM.pack(self._format.checksum(data))

    def _append(self, path: str, record: bytes) -> None:
        if self._appending is None:
            self._appending = open(path, "ab")  # noqa: SIM115 - it may outlive this call
        if self._is_torn:  # readers would stop there
            self._appending.truncate(self._end)
        self._appending.write(record)
        self._appending.flush()
        if not self._format.keeps_open:
            self._stop_appending()

    def _stop_appending(self) -> None:
        if (file := self._appending) is not None:
            self._appending = None
            file.close()

    def _catch_up(self) -> None:
        self._is_torn = False
        with contextlib.suppress(OSError):  # the write that follows reports what matters
            if (size := os.path.getsize(self.path)) <= self._end:
                return
            with open(self.path, "rb") as file:
                if not self._read(file):
                    self._end = size
            if (records := self._records) is not None:
                self._records = None
                records.close()

    def _read(self, file: BinaryIO) -> bool:
        """Note the events after the known ones. Returns False if the file is damaged, and not just cut short after them."""
        size = os.fstat(file.fileno()).st_size
        file.seek(self._end)
        while self._end + _HEADER_BYTES <= size:
            header = file.read(_HEADER_BYTES)
            if header != self._with_checksum(header[: _LENGTH.size]):
                return False
            (length,) = _LENGTH.unpack_from(header)
            end = self._end + _FRAME_BYTES + length
            if end > size:
                break
            data = file.read(length)
            checksum = file.read(_CHECKSUM.size)
            if size - end < _VERIFIED_BYTES and data + checksum != self._with_checksum(data):
                return False
            try:
                event = self._format.parse(data)
            except Exception:  # protobuf's DecodeError
                return False
            if not event.HasField("file_version"):
                self._ahead.add(event, self._end)
            self._end = end
        self._is_torn = self._end < size
        return self._end <= size
