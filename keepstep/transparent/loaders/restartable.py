"""`RestartableIterator`: an iterator within a pipeline whose own state may be impossible to copy.

One native reader would keep the whole pipeline from being saved, with the buffers above it. So a restore calls the
reader's function again, and skips as many items. That repeats none of the later stages' work.
"""

from __future__ import annotations

import time
import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from keepstep.transparent.loaders.checksums import batch_checksum
from keepstep.transparent.loaders.rereading import Meter
from keepstep.transparent.snapshot import SnapshotRule, register_rule


class RestartableIterator:
    """Iterates over `function(**arguments)`.

    Args:
        is_native: Its state is known to be in native code, and its items to follow from the arguments.

    Attributes:
        spent_s: How long its items have taken, and so how long a restart takes.
    """

    #: Turns False in a process in which one of those that are not native could not be copied.
    tries_copies = True

    def __init__(
        self, function: Callable[..., Iterable[Any]], arguments: dict[str, Any], *, is_native: bool
    ) -> None:
        self.function = function
        self.arguments = arguments
        self.is_native = is_native
        self.count = 0
        self.checksum = 0
        self.spent_s = 0.0
        self.iterator: Iterator[Any] = iter(function(**arguments))

    @property
    def is_copied(self) -> bool:
        """Whether a capture includes the iterator's own state."""
        return self.tries_copies and not self.is_native

    def __iter__(self) -> RestartableIterator:
        return self

    def __next__(self) -> Any:
        started_s = time.monotonic()
        item = next(self.iterator)
        self.spent_s += time.monotonic() - started_s
        self.count += 1
        if not self.is_native:  # a buffer above it would hide other items from the batches' checksums
            self.checksum = zlib.crc32((batch_checksum(item) or 0).to_bytes(4, "little"), self.checksum)
        return item


class _RestartableRule(SnapshotRule):
    why_rest_is_left_out = "the iterator is started again"
    restores_last = True

    def capture(self, obj: RestartableIterator) -> object:
        iterator = obj.iterator if obj.is_copied else None
        return obj.function, obj.arguments, obj.is_native, obj.count, obj.checksum, obj.spent_s, iterator

    def create(self, cls: type, state: Any, existing: Any) -> object:
        return object.__new__(cls)

    def restore(self, obj: RestartableIterator, state: Any) -> None:
        function, arguments, is_native, count, checksum, spent_s, iterator = state
        if iterator is not None:
            vars(obj).update(function=function, arguments=arguments, is_native=is_native)
            vars(obj).update(count=count, checksum=checksum, spent_s=spent_s, iterator=iterator)
            return
        RestartableIterator.__init__(obj, function, arguments, is_native=is_native)
        with Meter("a shard of a stream", count) as meter:
            while obj.count < count and next(obj, obj) is not obj:
                meter.show(obj.count)
        if (obj.count, obj.checksum) != (count, checksum):
            raise ValueError(f"the first {count} items of a reader came out differently")


register_rule(RestartableIterator, _RestartableRule())
