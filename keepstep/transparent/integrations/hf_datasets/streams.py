"""Restorable iterators for the streaming datasets of Hugging Face `datasets`.

Their generators hold threads and Arrow readers, which no snapshot can copy. A restore starts a new iteration and
moves it to the same position: from the dataset's own `state_dict` if that gives the same examples, and otherwise
from the start of the epoch.
"""

from __future__ import annotations

import contextlib
import functools
import time
import zlib
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any

from keepstep.patching.declarations import require_attributes
from keepstep.patching.patches import Patches
from keepstep.transparent.loaders import cells, scope
from keepstep.transparent.loaders.checksums import batch_checksum
from keepstep.transparent.loaders.origin import Origin, Rewind, rewound
from keepstep.transparent.loaders.packing import pack, unpack
from keepstep.transparent.loaders.rereading import Meter, Pace, Rereading
from keepstep.transparent.loaders.rules import SourceRule
from keepstep.transparent.snapshot import register_rule

MARK_EXAMPLES = 256  # a restore reads at most twice as many again, if it can start from a mark
_SHUFFLE_BUFFER = "BufferShuffledExamplesIterable"  # `state_dict` leaves its contents out
_NAME = "a streaming dataset"

# A number of examples, their checksum, and the dataset's `state_dict` after them.
Mark = tuple[int, int, bytes]

_originals: dict[str, Callable[..., Iterator[Any]]] = {}


def install(module: ModuleType, patches: Patches) -> None:
    """Make the iterators of `module.IterableDataset` restorable."""
    require_attributes(module.IterableDataset, "_epoch", "_ex_iterable", "_starting_state_dict")
    for name in ("__iter__", "iter"):
        _originals[name] = getattr(module.IterableDataset, name)
        patches.method(module.IterableDataset, name, functools.partial(_iterate, name))


def _iterate(name: str, original: Any, dataset: Any, /, *args: Any, **kwargs: Any) -> Iterator[Any]:
    # Without marks, a loader worker does better by repeating its batches, which also repeats its draws.
    if _can_mark(dataset) if scope.in_worker else scope.in_rank():
        return Stream(dataset, (name, args, kwargs))
    return original(dataset, *args, **kwargs)


class Stream:
    """One iteration over a streaming dataset. `call` is the method that starts it, with its arguments."""

    def __init__(self, dataset: Any = None, call: Any = None) -> None:
        self.finished = False
        self._dataset, self._call = dataset, call
        self._iterator: Iterator[Any] | None = None
        self._start: tuple[int, Any] | None = None  # the epoch and the loaded state at the first example
        self._count = 0
        self._checksum: int | None = 0  # None once an example could not be read
        self._marks: tuple[Mark, ...] = ()
        self._is_marked = False
        self._origin: Origin | None = None
        self._rewind: Rewind = ((), (), "")
        self._doubt = ""
        self._pace = Pace()

    def __iter__(self) -> Stream:
        return self

    def __next__(self) -> Any:
        if self.finished:
            raise StopIteration
        if self._start is None:
            self._start = int(self._dataset.epoch), self._dataset._starting_state_dict
            self._origin, self._is_marked = self._take_origin(), _can_mark(self._dataset)
            self._iterator = self._open()
        self.resume()
        assert self._iterator is not None
        started_s = time.monotonic()
        try:
            example = next(self._iterator)
        except BaseException:  # which ends a generator
            self.close()
            raise
        self._count, self._checksum = self._count + 1, _extended(self._checksum, example)
        self._pace.add(started_s)
        if self._is_marked and self._checksum is not None and self._count % MARK_EXAMPLES == 0:
            with contextlib.suppress(Exception):  # marks only save time
                self._marks = (
                    *self._marks[-1:],
                    (self._count, self._checksum, pack(self._dataset.state_dict())),
                )
        return example

    def close(self) -> None:
        iterator, self._iterator, self._origin, self.finished = self._iterator, None, None, True
        _close(iterator)

    def capture(self) -> dict[str, Any] | None:
        if self.finished:
            return None
        rewind = self._origin.rewind() if self._origin else self._rewind
        self._rewind = (*self._rewind[:2], rewind[2])
        return {
            "source": (self._dataset, self._call, self._start, self._is_marked),
            "position": (self._count, self._checksum),
            "rewind": rewind,
            "progress": self._marks,
        }

    def omission_reason(self) -> str | None:
        """After `capture`, return why a restore is already known not to be exact, or None."""
        return None if self.finished else self._rewind[2] or None

    def rereading(self) -> Rereading | None:
        """Return how long `resume` would read."""
        if self.finished:
            return None
        start = self._marks[0][0] if self._marks and self._marks[0][0] < self._count else 0
        reason = "" if self._is_marked else "its state_dict() leaves out its shuffle buffer"
        return Rereading(self._pace.seconds_for(self._count - start), _NAME, reason)

    def restore(self, state: dict[str, Any] | None) -> None:
        if state is None:
            self.finished = True
            return
        self._dataset, self._call, self._start, self._is_marked = state["source"]
        (self._count, self._checksum), self._rewind = state["position"], state["rewind"]
        self._marks = state["progress"]

    def resume(self) -> None:
        """After a restore, move a new iteration to the recorded position."""
        if self._iterator is not None or self._start is None or self.finished:
            return
        # The script's functions run again, and must leave neither their own state nor the generators changed.
        generators = [(one, cells.read(one, "")) for one in cells.global_generators().values()]
        try:
            # A mark needs examples after it, which start the iteration and show whether the mark was right.
            for mark in (*[one for one in self._marks[:1] if one[0] < self._count], None):
                with rewound(self._rewind):
                    self._origin = self._take_origin(self._rewind[2])
                    if self._seek(mark):
                        break
            else:
                self._doubt = "the examples that it read again came out differently"
                if self._checksum is None:
                    self._doubt = "the examples that it read again could not be compared"
            if any(cells.read(one, "") != state for one, state in generators):
                self._doubt = "it draws from a global random number generator, which training also advances"
        except BaseException:
            self._iterator = None  # or the script would continue from the wrong position
            raise
        finally:
            for one, state in generators:
                cells.write(one, "", state)

    def catch_up(self) -> str | None:
        """Wait for nothing, as `resume` has read the examples. Return why they may differ from the lost rank's."""
        doubt = self._doubt or self._rewind[2]
        return f"a streaming dataset may not continue exactly: {doubt}" if doubt else None

    def _seek(self, mark: Mark | None) -> bool:
        """Read from a mark or the start up to the position, and return whether the examples were the same."""
        assert self._start is not None
        dataset, (epoch, state) = self._dataset, self._start
        checksum: int | None
        count, checksum = (0, 0) if mark is None else mark[:2]
        _close(self._iterator)
        present = dataset._epoch, dataset._starting_state_dict
        dataset._epoch, dataset._starting_state_dict = epoch, state if mark is None else unpack(mark[2])
        try:
            self._iterator = self._open()
            started_s = time.monotonic()
            with Meter(_NAME, self._count - count) as meter:
                for done in range(1, self._count - count + 1):
                    checksum = _extended(checksum, next(self._iterator))
                    meter.show(done)
            self._pace.add(started_s, self._count - count)
        except StopIteration:
            return False
        finally:
            dataset._epoch, dataset._starting_state_dict = present
        return checksum is not None and checksum == self._checksum

    def _open(self) -> Iterator[Any]:
        name, args, kwargs = self._call
        return _originals[name](self._dataset, *args, **kwargs)

    def _take_origin(self, doubt: str = "") -> Origin:
        return Origin({"dataset": self._dataset}, doubt, ignored=_is_position)


def _is_position(cell: cells.Cell) -> bool:
    """Whether a cell belongs to the library, whose record of the position the new iteration rebuilds."""
    owner = type(cell.target).__module__.partition(".")[0]
    return owner == "datasets" or "_state_dict" in cell.path or "hffs_cache" in cell.path


def _can_mark(dataset: Any) -> bool:
    waiting = [dataset._ex_iterable]
    while waiting:
        stage = waiting.pop()
        if type(stage).__name__ == _SHUFFLE_BUFFER:
            return False
        fields = vars(stage)
        waiting += [fields["ex_iterable"]] if "ex_iterable" in fields else fields.get("ex_iterables", ())
    return True


def _extended(checksum: int | None, example: object) -> int | None:
    if checksum is None or (of_example := batch_checksum(example)) is None:
        return None
    return zlib.crc32(of_example.to_bytes(4, "little"), checksum)


def _close(iterator: Any) -> None:
    if iterator is not None:
        iterator.close()


register_rule(Stream, SourceRule())
