"""Saves and loads the state of a loader worker, inside that worker, or that of a stream which the rank reads itself.

A checkpoint holds what has changed since the worker's first batch. So it is loaded into a worker that has just
repeated that batch, and with it has opened the same files and handles.
"""

from __future__ import annotations

import contextlib
import struct
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import accumulate, pairwise
from types import FunctionType
from typing import Any, NamedTuple

from torch.utils.data import get_worker_info

from keepstep.system.host_memory import room_for_copies_bytes
from keepstep.transparent.loaders import cells, scope
from keepstep.transparent.loaders.detaching import (
    AttachingStorages,
    Buffer,
    DetachingStorages,
    StageExecutors,
    WorkerStateError,
)
from keepstep.transparent.loaders.inventory import Inventory
from keepstep.transparent.loaders.packing import pack, unpack
from keepstep.transparent.loaders.restartable import RestartableIterator
from keepstep.transparent.snapshot import Heap, Snapshot, decode
from keepstep.worker.tensors.generators import host_generators

MAX_BYTES = 32 << 20  # of a checkpoint within the rank's snapshot
MAX_ATTEMPTS = 5  # each may find the thread pools of one more level of stages
COPY_ITEMS = 100_000  # copying a container touches its items, whose pages the worker shares with its parent
LONG_REPETITION_S = 5.0  # above this, a checkpoint without the dataset's caches is better than none
_SPAWNED_MAIN = "__mp_main__"
_FETCHER_FIELDS = ("dataset_iter", "ended")
_DELTA_BASE = "incremental_worker_state"  # torchdata's record of the state that it has already reported
_MAGIC = b"KSL1"
_PREFIX = struct.Struct("<4sQ")  # the magic, and the length of the pickle that lists the parts after it


class _TryAgainError(WorkerStateError):
    """A capture has learnt something that the next one needs."""


class LoaderCheckpoint(NamedTuple):
    """A saved state, which is the concatenation of `buffers`.

    Attributes:
        is_optional: A restore must be able to do without it. Either it is too large for a snapshot, or loading it
            starts readers again, which may fail.
        restart_s: How long those readers take to get to their positions.
    """

    buffers: list[Buffer]
    is_optional: bool
    restart_s: float = 0.0


class Checkpoints:
    """The checkpoints of this worker.

    Args:
        roots: The dataset and the other arguments of the worker, by name.
        loop: The local variables of PyTorch's worker loop.
        is_scripts: Within a rank, selects the cells that belong to the script. Its global generators are not saved,
            and all checkpoints are optional.
    """

    def __init__(
        self,
        roots: Mapping[str, object],
        loop: Mapping[str, Any],
        is_scripts: Callable[[cells.Cell], bool] | None = None,
    ) -> None:
        generators = host_generators() | {"shared": loop.get("shared_rng")}
        inventory = Inventory({**generators, **roots}, copy_items=COPY_ITEMS)
        self._objects = inventory.objects
        self._cells = {cell.path: cell for cell in inventory.cells}
        if is_scripts is not None:
            self._cells = {path: cell for path, cell in self._cells.items() if path not in generators}
        self._is_scripts = is_scripts
        self._executors = StageExecutors()
        self._omitted = ""  # the first cache that checkpoints leave out
        self._untracked = inventory.omission
        self._incomplete = ""  # what the snapshot in the last checkpoint has left out

    @property
    def omission_reason(self) -> str | None:
        """Why a worker that loads these checkpoints may differ from this one, or None."""
        if self._omitted:
            return f"what it adds to {self._omitted} is taken for a cache and not restored"
        return self._untracked or self._incomplete or None

    def save(self, loop: Mapping[str, Any], *, epoch_ends: bool, repetition_s: float) -> LoaderCheckpoint:
        """Return a checkpoint. Raises WorkerStateError.

        Args:
            epoch_ends: The next message starts a new epoch, so the dataset's iterator is not needed.
            repetition_s: How long it would take to repeat the batches since the previous checkpoint.
        """
        for _ in range(MAX_ATTEMPTS - 1):
            with contextlib.suppress(_TryAgainError), self._executors.held():
                return self._save(loop, epoch_ends, repetition_s)
        with self._executors.held():
            return self._save(loop, epoch_ends, repetition_s)

    def _save(self, loop: Mapping[str, Any], epoch_ends: bool, repetition_s: float) -> LoaderCheckpoint:
        generators, changed = {}, []
        for cell in self._cells.values():
            is_generator = not cell.name and cells.is_generator(cell.target)
            if is_generator and not cell.sampled:
                generators[cell.path] = cells.read(cell.target, "")
            elif cell.holds_iterator or cell.has_changed(exactly=True):
                if cell.sampled:
                    raise WorkerStateError(
                        f"it changes {cell.path}, in a container that is too large to track"
                    )
                changed.append(cell)
        fetcher = vars(loop["fetcher"])
        is_stream = "dataset_iter" in fetcher
        position = {name: fetcher[name] for name in _FETCHER_FIELDS} if is_stream and not epoch_ends else {}
        if changed or position:
            try:
                return self._assemble(generators, *self._capture(changed, position, loop), changed, is_stream)
            except _TryAgainError:
                raise
            except WorkerStateError:
                affordable = repetition_s < LONG_REPETITION_S and not self._omitted
                if is_stream or affordable or not all(cell.has_only_grown() for cell in changed):
                    raise
                self._omitted = self._omitted or changed[0].path
        return LoaderCheckpoint(_encode((generators, self._omitted), (), ()), is_optional=False)

    def _assemble(
        self,
        generators: dict[str, cells.Contents],
        snapshot: Snapshot,
        storages: DetachingStorages,
        changed: list[cells.Cell],
        is_stream: bool,
    ) -> LoaderCheckpoint:
        buffers = _encode((generators, self._omitted), snapshot.pages, storages.buffers)
        is_large = sum(map(len, buffers)) > MAX_BYTES
        # A cache may grow to the size of the whole dataset, and refills itself.
        if is_large and not is_stream and all(cell.has_only_grown() for cell in changed):
            raise WorkerStateError(f"its state is larger than {MAX_BYTES >> 20} MiB")
        restarts_s = [reader.spent_s for reader in storages.restartables if not reader.is_copied]
        is_optional = is_large or bool(restarts_s) or self._is_scripts is not None
        omission = next(iter(snapshot.omissions), "")
        if is_optional and omission:  # reading again is exact
            raise WorkerStateError(omission)
        self._incomplete = omission
        return LoaderCheckpoint(buffers, is_optional, sum(restarts_s))

    @scope.without_exit_waits()
    def load(
        self,
        checkpoint: bytes | memoryview,
        loop: Mapping[str, Any],
        undo: contextlib.ExitStack | None = None,
    ) -> str | None:
        """Take on a checkpoint, and return why the result may differ from the saved loader, or None.

        Args:
            undo: Gets callbacks that put back the contents of the cells which `is_scripts` selects.
        """
        (generators, pages, omitted), buffers = _decode(checkpoint)
        if pages:
            storages = AttachingStorages(self._objects, buffers or ())
            heap = Heap(storages, isolated=True, detach=None if buffers is None else storages.detach)
            heap.capture((), None)
            # Readers that start again may draw, and a caller may go on without this checkpoint.
            with _spawned_main_module(), cells.preserving_global_generators():
                state: Any = heap.restore(decode(pages), ())
            self._incomplete = heap.assumptions.unverified
            changes, position, delta_base = state
            vars(loop["fetcher"]).update(position)  # first, because closing the old iterator runs its code
            if delta_base is not None:
                vars(loop[_DELTA_BASE]).update(vars(delta_base))
            for path, contents in changes:
                self._write(self._cells[path], contents, undo)
        for path, contents in generators.items():
            self._write(self._cells[path], contents, undo)
        self._omitted = omitted
        return self.omission_reason

    def _write(self, cell: cells.Cell, contents: cells.Contents, undo: contextlib.ExitStack | None) -> None:
        if undo is not None and self._is_scripts is not None and self._is_scripts(cell):
            undo.callback(cells.write, cell.target, cell.name, cells.read(cell.target, cell.name))
        cells.write(cell.target, cell.name, contents)

    def _capture(
        self, changed: list[cells.Cell], position: dict[str, Any], loop: Mapping[str, Any]
    ) -> tuple[Snapshot, DetachingStorages]:
        if self._omitted:
            raise WorkerStateError(f"{self._omitted} cannot be saved")
        if large := next((cell for cell in changed if cell.contents is None), None):
            raise WorkerStateError(f"it changes {large.path}, which is too large to save")
        changes = [(cell.path, cells.read(cell.target, cell.name)) for cell in changed]
        storages = DetachingStorages(self._objects, _room_bytes)
        with _spawned_main_module():
            heap = Heap(storages, isolated=True, detach=storages.detach)
            snapshot = heap.capture((), (changes, position, loop.get(_DELTA_BASE)))
        if self._executors.learn(storages.executors):
            raise _TryAgainError("its stages keep starting thread pools")
        reason = "it holds a native object that cannot be copied" if snapshot.native else ""
        if snapshot.problems:
            reason = f"{snapshot.problems[0].path}: {snapshot.problems[0].reason}"
        if (reason or snapshot.omissions) and any(reader.is_copied for reader in storages.restartables):
            RestartableIterator.tries_copies = False
            raise _TryAgainError(reason)
        if reason:
            raise WorkerStateError(reason)
        return snapshot, storages


def _room_bytes() -> int:
    """Return how much this process may copy, if all loader workers of the node do so at once."""
    return max(MAX_BYTES, room_for_copies_bytes() // getattr(get_worker_info(), "num_workers", 1))


def _encode(head: tuple[Any, ...], pages: Sequence[bytes], buffers: Sequence[Buffer]) -> list[Buffer]:
    packed = pack((*head, len(pages), [len(buffer) for buffer in (*pages, *buffers)]))
    return [_PREFIX.pack(_MAGIC, len(packed)), packed, *pages, *buffers]


def _decode(checkpoint: bytes | memoryview) -> tuple[tuple[Any, ...], list[memoryview] | None]:
    """Return the generators, the pages and the omitted cache, and then the buffers."""
    view = memoryview(checkpoint)
    if view[: len(_MAGIC)] != _MAGIC:  # releases up to 0.6.0 have stored one pickle
        return unpack(checkpoint), None
    start = _PREFIX.size + _PREFIX.unpack_from(view)[1]
    generators, omitted, page_count, sizes = unpack(view[_PREFIX.size : start])
    parts = [view[begin:end] for begin, end in pairwise(accumulate(sizes, initial=start))]
    return (generators, [bytes(page) for page in parts[:page_count]], omitted), parts[page_count:]


class _Namespace:
    """Stands in for a module. Unlike one, it can be given an existing dict."""


@contextlib.contextmanager
def _spawned_main_module() -> Iterator[None]:
    """In a spawned worker, let a snapshot find the script's code by name.

    `multiprocessing` keeps only a copy of the globals that the script's functions use.
    """
    module = sys.modules.get(_SPAWNED_MAIN)
    values = list(vars(module).values()) if module is not None and module.__name__ == _SPAWNED_MAIN else []
    values += [member for value in values if issubclass(type(value), type) for member in vars(value).values()]
    namespaces = (value.__globals__ for value in values if type(value) is FunctionType)
    namespace = next((one for one in namespaces if one.get("__name__") == _SPAWNED_MAIN), None)
    if module is None or namespace is None:
        yield
        return
    stand_in: Any = _Namespace()
    stand_in.__dict__ = namespace
    sys.modules[_SPAWNED_MAIN] = stand_in
    try:
        yield
    finally:
        sys.modules[_SPAWNED_MAIN] = module
