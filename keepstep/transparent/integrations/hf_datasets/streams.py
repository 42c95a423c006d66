"""Restorable iterators for the streaming datasets of Hugging Face `datasets`.

Their generators hold threads and large buffers, which no snapshot could copy at every step. A restore starts a new
iteration and moves it to the same position. It starts from the first of these that gives the same examples: a copy
of the generators like a loader worker's, the dataset's own `state_dict`, or the start of the epoch.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import re
import sys
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from types import ModuleType, SimpleNamespace
from typing import Any, NamedTuple

from keepstep.patching.declarations import require_attributes
from keepstep.patching.patches import Patches
from keepstep.transparent.loaders import cells, scope
from keepstep.transparent.loaders.checkpoints import Checkpoints
from keepstep.transparent.loaders.checksums import batch_checksum
from keepstep.transparent.loaders.copies import LOAD_FAILED, CopyPoint, CopySchedule, LatestCopy, keeper
from keepstep.transparent.loaders.detaching import WorkerStateError
from keepstep.transparent.loaders.origin import Origin, Rewind, rewound
from keepstep.transparent.loaders.packing import pack, unpack
from keepstep.transparent.loaders.read_ahead import SeenObjects
from keepstep.transparent.loaders.rereading import Meter, Pace, Rereading
from keepstep.transparent.loaders.rules import SourceRule
from keepstep.transparent.snapshot import register_rule
from keepstep.worker.tensors.generators import host_generators

MARK_EXAMPLES = 256  # a restore reads at most twice as many again, if it can start from a mark
_SHUFFLE_BUFFER = "BufferShuffledExamplesIterable"  # `state_dict` leaves its contents out
_NAME = "a streaming dataset"
_EXIT_PAUSE = "SLEEP_TIME_ON_THREADS_SHUTDOWN"
_STAGE_PATH = re.compile(r"\._(ex_iterable|state_dict)\b")
_FUNCTION_PATH = re.compile(r"\.function\b|\.fn_kwargs\[")
_GENERATOR_STAGE = "ExamplesIterable"  # `state_dict` leads to the start of its shard, which may have no end

# A number of examples, their checksum, and the dataset's `state_dict` after them.
Mark = tuple[int, int, bytes]

_originals: dict[str, Callable[..., Iterator[Any]]] = {}


class _HeldState(NamedTuple):
    """What a stream that has read ahead needs back after the next restore.

    Attributes:
        positions: The library's objects with their `_state_dict`, which the generators keep up to date.
    """

    seen: SeenObjects
    positions: list[tuple[Any, Any]]


def install(module: ModuleType, patches: Patches) -> None:
    """Make the iterators of `module.IterableDataset` restorable."""
    require_attributes(module.IterableDataset, "_epoch", "_ex_iterable", "_starting_state_dict")
    for name in ("__iter__", "iter"):
        _originals[name] = getattr(module.IterableDataset, name)
        patches.method(module.IterableDataset, name, functools.partial(_iterate, name))
    if hasattr(getattr(module, "config", None), _EXIT_PAUSE):
        scope.exit_wait_switches.append(functools.partial(_without_exit_pause, module.config))


@contextlib.contextmanager
def _without_exit_pause(config: ModuleType) -> Iterator[None]:
    """Skip the 5 s that each interleaving stage sleeps when it is closed, for Arrow's threads to end."""
    pause_s = getattr(config, _EXIT_PAUSE)
    setattr(config, _EXIT_PAUSE, 0)
    try:
        yield
    finally:
        setattr(config, _EXIT_PAUSE, pause_s)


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
        self.other_checksum: int | None = None
        self._pace = Pace()
        # Its marks are missing, slow to reach, or lack the state of the script's functions.
        self._needs_copy = False
        self._checkpoints: Checkpoints | None = None
        self._schedule = CopySchedule()
        self._copy = LatestCopy()
        self._obstacle = ""
        self._saved_count = 0
        self._thread = 0  # that has taken the last example
        self._created_ns = time.monotonic_ns()  # tells this iteration's snapshots from those of others
        self._held: _HeldState | None = None

    @staticmethod
    def rebuilds(path: str) -> bool:
        """Return whether a path in a snapshot leads into the library's stages, which threads may change.

        What a stage's function leads to is the script's. No stage is taken for a prefetching loader of its own.
        """
        return _STAGE_PATH.search(path) is not None and _FUNCTION_PATH.search(path) is None

    def __iter__(self) -> Stream:
        return self

    def __next__(self) -> Any:
        if self.finished:
            raise StopIteration
        if self._start is None:
            self._start = int(self._dataset.epoch), self._dataset._starting_state_dict
            self._origin, self._is_marked = self._take_origin(), _can_mark(self._dataset)
            self._needs_copy = not self._is_marked or _reads_generator(self._dataset)
            self._iterator = self._open()
        self.resume()
        assert self._iterator is not None
        self._thread = threading.get_ident()
        started_s = time.monotonic()
        try:
            example = next(self._iterator)
        except BaseException:  # which ends a generator
            self.close()
            raise
        self._count, self._checksum = self._count + 1, _extended(self._checksum, example)
        self._pace.add(started_s)
        if self._count == 1:
            self._prepare_copies()
        if self._is_marked and self._checksum is not None and self._count % MARK_EXAMPLES == 0:
            with contextlib.suppress(Exception):  # marks only save time
                self._marks = (
                    *self._marks[-1:],
                    (self._count, self._checksum, pack(self._dataset.state_dict())),
                )
        return example

    def close(self) -> None:
        iterator, self._iterator, self._origin, self.finished = self._iterator, None, None, True
        self._checkpoints = None
        keeper.own_loaders.discard(self)
        _close(iterator)

    def save_if_due(self, step: int) -> None:
        """Call at a commit point. Copy the generators if their schedule says so."""
        if not self._needs_copy or self._checkpoints is None or self._thread != threading.get_ident():
            return
        # A restored stream counts from the beginning, because a lost node may have taken a holder of its copy.
        unsaved_s = self._pace.seconds_for(self._count - self._saved_count)
        if self._checksum is None or not self._schedule.is_due(step, unsaved_s):
            return
        started_s = time.monotonic()
        try:
            checkpoint = self._checkpoints.save(_as_loop(self._iterator), epoch_ends=False, repetition_s=0.0)
            offer = self._schedule.offer(checkpoint.buffers, checkpoint.restart_s)
        except Exception as error:  # copies only save time
            self._obstacle = str(error) if isinstance(error, WorkerStateError) else repr(error)
        else:
            work_s = self._pace.seconds_for(self._count)
            self._copy.add(offer, self._count, work_s=work_s, checksum=self._checksum)
            self._saved_count = self._count
            self._obstacle = ""
        self._schedule.charge(started_s)

    def capture(self) -> dict[str, Any] | None:
        if self.finished:
            return None
        rewind = self._origin.rewind() if self._origin else self._rewind
        self._rewind = (*self._rewind[:2], rewind[2])
        self._needs_copy = self._needs_copy or bool(rewind[0])
        # A loader worker copies all of its state, and a rank refers to a copy.
        extras = {"iterator": self._iterator if scope.in_worker else None, "copy": self._copy.capture()}
        return {
            **(extras if self._needs_copy else {}),
            "source": (self._dataset, self._call, self._start, self._is_marked),
            "position": (self._count, self._checksum),
            "rewind": rewind,
            "created": self._created_ns,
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
        if (point := self._copy.point) is not None:
            start = point.position
        seconds = self._pace.seconds_for(self._count - start) + (0.0 if point is None else point.restart_s)
        obstacle = self._obstacle or self._copy.failure
        reason = obstacle and f"it cannot be saved: {obstacle}"
        return Rereading(seconds, _NAME, reason)

    def restore(self, state: dict[str, Any] | None) -> None:
        if state is None:
            self.finished = True
            return
        self._dataset, self._call, self._start, self._is_marked = state["source"]
        (self._count, self._checksum), self._rewind = state["position"], state["rewind"]
        self._marks = state["progress"]
        self._needs_copy = "copy" in state or not self._is_marked
        self._iterator = state.get("iterator")
        self._copy = LatestCopy(state.get("copy"))
        self._created_ns = state.get("created", self._created_ns)  # releases up to 0.6.0 have stored none

    def resume(self) -> None:
        """After a restore, move a new iteration to the recorded position."""
        if self._iterator is not None or self._start is None or self.finished:
            return
        # The script's functions run again, and must leave neither their own state nor the generators changed.
        generators = [(one, cells.read(one, "")) for one in host_generators().values()]
        try:
            # A mark needs examples after it, which start the iteration and show whether the mark was right.
            marks = [mark for mark in self._marks[:1] if mark[0] < self._count]
            for start in (*filter(None, [self._copy.point]), *marks, None):
                with rewound(self._rewind):
                    self._origin = self._take_origin(self._rewind[2])
                    self.other_checksum = None
                    if self._seek(start):
                        break
            else:
                self._doubt = "the examples that it read again came out differently"
                if self._checksum is None:
                    self._doubt = "the examples that it read again could not be compared"
            if any(cells.read(one, "") != state for one, state in generators):
                self._doubt = "it draws from a global random number generator, which training also advances"
                self.other_checksum = (
                    None  # the generator has moved on, which says nothing about the position
                )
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

    def _seek(self, start: CopyPoint | Mark | None) -> bool:
        """Read from a copy, a mark or the beginning up to the position. Returns whether the examples were the same."""
        assert self._start is not None
        dataset = self._dataset
        present = dataset._epoch, dataset._starting_state_dict
        dataset._epoch, dataset._starting_state_dict = self._start
        try:
            with contextlib.ExitStack() as undo:
                if (position := self._reopen(start, undo)) is None:
                    return False
                checksum = self._read_on(*position, prepares_copies=start is None)
        except StopIteration:
            return False
        finally:
            dataset._epoch, dataset._starting_state_dict = present
        if self._checksum is not None and checksum != self._checksum:
            self.other_checksum = checksum
        return checksum is not None and checksum == self._checksum

    def _reopen(
        self, start: CopyPoint | Mark | None, undo: contextlib.ExitStack
    ) -> tuple[int, int | None] | None:
        """Start a new iteration. Returns the count and checksum of the examples before it, or None if it failed.

        Args:
            undo: Gets what puts the script's variables back after a copy has changed them. They are in the snapshot.
        """
        copy = None
        if isinstance(start, CopyPoint) and (copy := keeper.fetch(start.name)) is None:
            return None
        _close(self._iterator)
        self._iterator = self._open()
        self._checkpoints = None
        # A copy holds what has changed since the first example of the epoch, so each process must see that one.
        if start is not None and self._needs_copy and not scope.in_worker:
            next(self._iterator)
            self._prepare_copies()
        if isinstance(start, CopyPoint):
            return (start.position, start.checksum) if self._load(copy, undo) else None
        if start is not None:
            _close(self._iterator)
            self._dataset._starting_state_dict = unpack(start[2])
            self._iterator = self._open()
            return start[:2]
        return 0, 0

    def _prepare_copies(self) -> None:
        """Call after the first example."""
        if scope.in_worker:
            return
        try:
            roots = {"dataset": self._dataset}
            self._checkpoints = Checkpoints(roots, {}, is_scripts=lambda cell: not _is_position(cell))
        except Exception as error:  # an unusual object must not stop the training
            self._obstacle = f"its dataset could not be inspected ({error!r})"
        else:
            keeper.own_loaders.add(self)

    def _load(self, copy: memoryview | None, undo: contextlib.ExitStack) -> bool:
        if copy is None or self._checkpoints is None:
            return False
        loop = _as_loop(self._iterator)
        self._iterator = None  # the load closes it by dropping the last reference
        try:
            self._checkpoints.load(copy, loop, undo)
        except Exception as error:
            print(LOAD_FAILED.format(error), file=sys.stderr, flush=True)
            return False
        finally:
            self._iterator = loop["fetcher"].dataset_iter
        return True

    def _read_on(self, count: int, checksum: int | None, *, prepares_copies: bool = False) -> int | None:
        """Read from `count` up to the position, and return the extended checksum."""
        assert self._iterator is not None
        started_s = time.monotonic()
        with Meter(_NAME, self._count - count) as meter:
            for done in range(1, self._count - count + 1):
                checksum = _extended(checksum, next(self._iterator))
                meter.show(done)
                if prepares_copies and done == 1:
                    self._prepare_copies()
        self._pace.add(started_s, self._count - count)
        return checksum

    # ---- reading ahead: see `ReadsAhead` ----

    def copy_to_read_ahead(self) -> Stream:
        copy = Stream()
        copy.restore(self.capture())
        return copy

    def continue_from(self, earlier: Stream) -> bool:
        held = earlier._held
        is_same = earlier._created_ns == self._created_ns and earlier._dataset is self._dataset
        if held is None or not is_same or earlier._count > self._count:
            return False
        seen = SeenObjects({"dataset": self._dataset}, _is_position)
        if not held.seen.has_memory_of(seen) or (back := held.seen.rewind_from(seen)) is None:
            return False
        with rewound(self._rewind):
            self._origin = self._take_origin(self._rewind[2])
        for owner, position in held.positions:
            owner._state_dict = position
        self._iterator = earlier._iterator
        self._pace = earlier._pace
        self._checkpoints = earlier._checkpoints
        if self._checkpoints is not None:
            keeper.own_loaders.add(self)
        earlier._iterator = None
        generators = [(rng, cells.read(rng, "")) for rng in host_generators().values()]
        checksum = None
        try:
            with rewound(back), contextlib.suppress(Exception):  # `resume` then meets the error too
                checksum = self._read_on(earlier._count, earlier._checksum)
            if checksum != self._checksum or any(cells.read(rng, "") != state for rng, state in generators):
                self._doubt = "it did not continue from an earlier position"
        finally:
            for rng, state in generators:
                cells.write(rng, "", state)
        return True

    def start_over(self) -> None:
        iterator, self._iterator = self._iterator, None
        self._doubt = ""
        self.other_checksum = None
        self._checkpoints = None
        if iterator is not None:
            # The clean-up of the script's generators is no part of the job's history.
            before = self._take_origin()
            with contextlib.suppress(Exception):
                _close(iterator)
            for target, name, contents in before.rewind()[0]:
                cells.write(target, name, contents)

    def hold(self) -> None:
        if self._iterator is not None:
            seen = SeenObjects({"dataset": self._dataset}, _is_position)
            owners = [
                obj for obj in seen.objects.values() if _is_librarys(obj) and hasattr(obj, "_state_dict")
            ]
            self._held = _HeldState(seen, [(owner, owner._state_dict) for owner in owners])

    def _open(self) -> Iterator[Any]:
        name, args, kwargs = self._call
        return _originals[name](self._dataset, *args, **kwargs)

    def _take_origin(self, doubt: str = "") -> Origin:
        return Origin({"dataset": self._dataset}, doubt, ignored=_is_position)


def _is_position(cell: cells.Cell) -> bool:
    """Whether a cell belongs to the library, whose record of the position the new iteration rebuilds."""
    return _is_librarys(cell.target) or "_state_dict" in cell.path or "hffs_cache" in cell.path


def _is_librarys(obj: object) -> bool:
    return type(obj).__module__.partition(".")[0] == "datasets"


def _as_loop(iterator: Any) -> dict[str, Any]:
    """Return the variables that PyTorch's worker loop would have for `iterator`."""
    return {"fetcher": SimpleNamespace(dataset_iter=iterator, ended=False)}


def _can_mark(dataset: Any) -> bool:
    return all(type(stage).__name__ != _SHUFFLE_BUFFER for stage in _stages(dataset))


def _reads_generator(dataset: Any) -> bool:
    """Whether a copy does better than marks. An asynchronous function has an event loop, which cannot be copied."""
    stages = list(_stages(dataset))
    if any(inspect.iscoroutinefunction(vars(stage).get("function")) for stage in stages):
        return False
    return any(type(stage).__name__ == _GENERATOR_STAGE for stage in stages)


def _stages(dataset: Any) -> Iterator[Any]:
    waiting = [dataset._ex_iterable]
    while waiting:
        yield (stage := waiting.pop())
        fields = vars(stage)
        waiting += [fields["ex_iterable"]] if "ex_iterable" in fields else fields.get("ex_iterables", ())


def _extended(checksum: int | None, example: object) -> int | None:
    if checksum is None or (of_example := batch_checksum(example)) is None:
        return None
    return zlib.crc32(of_example.to_bytes(4, "little"), checksum)


def _close(iterator: Any) -> None:
    if iterator is not None:
        iterator.close()


register_rule(Stream, SourceRule())
