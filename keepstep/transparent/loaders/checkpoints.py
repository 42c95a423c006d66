"""Saves and loads the state of a loader worker, inside that worker.

A checkpoint holds what has changed since the worker's first batch. So it is loaded into a worker that has just
repeated that batch, and with it has opened the same files and handles.
"""

from __future__ import annotations

import contextlib
import ctypes
import sys
from collections.abc import Hashable, Iterator, Mapping
from types import FunctionType
from typing import Any

import torch

from keepstep.errors import KeepstepError
from keepstep.transparent.loaders import cells
from keepstep.transparent.loaders.inventory import Inventory
from keepstep.transparent.loaders.packing import pack, unpack
from keepstep.transparent.snapshot import Heap, decode
from keepstep.transparent.snapshot.storages import StorageStore

MAX_BYTES = 32 << 20
COPY_ITEMS = 100_000  # copying a container touches its items, whose pages the worker shares with its parent
LONG_REPETITION_S = 5.0  # above this, a checkpoint without the dataset's caches is better than none
_SPAWNED_MAIN = "__mp_main__"
_FETCHER_FIELDS = ("dataset_iter", "ended")
_DELTA_BASE = "incremental_worker_state"  # torchdata's record of the state that it has already reported


class WorkerStateError(KeepstepError):
    """The worker's state cannot be saved. The message says why."""


class Checkpoints:
    """The checkpoints of this worker.

    Args:
        roots: The dataset and the other arguments of the worker, by name.
        loop: The local variables of PyTorch's worker loop.
    """

    def __init__(self, roots: Mapping[str, object], loop: Mapping[str, Any]) -> None:
        generators = cells.global_generators() | {"shared": loop.get("shared_rng")}
        inventory = Inventory({**generators, **roots}, copy_items=COPY_ITEMS)
        self._objects = inventory.objects
        self._cells = {cell.path: cell for cell in inventory.cells}
        self._omitted = ""  # the first cache that checkpoints leave out
        self._untracked = inventory.omission
        self._incomplete = ""  # what the snapshot in the last checkpoint has left out

    @property
    def omission_reason(self) -> str | None:
        """Why a worker that loads these checkpoints may differ from this one, or None."""
        if self._omitted:
            return f"what it adds to {self._omitted} is taken for a cache and not restored"
        return self._untracked or self._incomplete or None

    def save(self, loop: Mapping[str, Any], *, epoch_ends: bool, repetition_s: float) -> bytes:
        """Return a checkpoint. Raises CheckpointError.

        Args:
            epoch_ends: The next message starts a new epoch, so the dataset's iterator is not needed.
            repetition_s: How long it would take to repeat the batches since the previous checkpoint.
        """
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
        pages: tuple[bytes, ...] = ()
        if changed or position:
            try:
                pages = self._capture(changed, position, loop)
            except WorkerStateError:
                affordable = repetition_s < LONG_REPETITION_S and not self._omitted
                if is_stream or affordable or not all(cell.has_only_grown() for cell in changed):
                    raise
                self._omitted = self._omitted or changed[0].path
        return pack((generators, pages, self._omitted))

    def load(self, checkpoint: bytes, loop: Mapping[str, Any]) -> str | None:
        """Take on a checkpoint, and return why the result may differ from the saved worker, or None."""
        generators, pages, self._omitted = unpack(checkpoint)
        if pages:
            heap = Heap(InlineStorages(self._objects), isolated=True)
            heap.capture((), None)
            with _spawned_main_module():
                state: Any = heap.restore(decode(pages), ())
            self._incomplete = heap.assumptions.unverified
            changes, position, delta_base = state
            vars(loop["fetcher"]).update(position)  # first, because closing the old iterator runs its code
            if delta_base is not None:
                vars(loop[_DELTA_BASE]).update(vars(delta_base))
            for path, contents in changes:
                cells.write(self._cells[path].target, self._cells[path].name, contents)
        for path, contents in generators.items():
            cells.write(self._cells[path].target, "", contents)
        return self.omission_reason

    def _capture(
        self, changed: list[cells.Cell], position: dict[str, Any], loop: Mapping[str, Any]
    ) -> tuple[bytes, ...]:
        if self._omitted:
            raise WorkerStateError(f"{self._omitted} cannot be saved")
        if large := next((cell for cell in changed if cell.contents is None), None):
            raise WorkerStateError(f"it changes {large.path}, which is too large to save")
        changes = [(cell.path, cells.read(cell.target, cell.name)) for cell in changed]
        storages = InlineStorages(self._objects)
        with _spawned_main_module():
            snapshot = Heap(storages, isolated=True).capture((), (changes, position, loop.get(_DELTA_BASE)))
        if storages.copied_bytes + sum(map(len, snapshot.pages)) > MAX_BYTES:
            raise WorkerStateError(f"its state is larger than {MAX_BYTES >> 20} MiB")
        if snapshot.problems:
            raise WorkerStateError(f"{snapshot.problems[0].path}: {snapshot.problems[0].reason}")
        if snapshot.native:
            raise WorkerStateError("it holds a native object that cannot be copied")
        self._incomplete = next(iter(snapshot.omissions), "")
        return snapshot.pages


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


class InlineStorages(StorageStore):
    """A `StorageStore` that names the inventory's objects, and puts the bytes of other tensors in the snapshot."""

    def __init__(self, objects: Mapping[str, Any]) -> None:
        self._objects = objects
        self._tensors = {
            value.untyped_storage()._cdata: path
            for path, value in objects.items()
            if type(value) is torch.Tensor and value.layout == torch.strided
        }
        self.copied_bytes = 0

    def named(self) -> Mapping[int, Hashable]:
        return {id(value): path for path, value in self._objects.items()}

    def resolve(self, name: Any) -> object:
        return self._objects[name]

    def assumed_arrays(self) -> tuple[Hashable, ...]:
        return ()

    def is_assumed_constant(self, description: Any) -> bool:
        return False

    def owns_gradient(self, tensor: torch.Tensor) -> bool:
        return False

    def describe(
        self, storage: torch.UntypedStorage, tensor: torch.Tensor, *aliases: torch.Tensor
    ) -> Hashable:
        if (path := self._tensors.get(storage._cdata)) is not None:
            return path
        if storage.device.type != "cpu":
            raise WorkerStateError(f"it holds a tensor on {storage.device}")
        self.copied_bytes += storage.nbytes()
        wanted = storage.nbytes() and self.copied_bytes <= MAX_BYTES
        return ctypes.string_at(storage.data_ptr(), storage.nbytes()) if wanted else b""

    def materialize(self, description: Any, existing: torch.UntypedStorage | None) -> torch.UntypedStorage:
        if isinstance(description, str):
            storage: torch.UntypedStorage = self._objects[description].untyped_storage()
            return storage
        storage = torch.UntypedStorage(len(description)) if existing is None else existing
        ctypes.memmove(storage.data_ptr(), description, len(description))
        return storage
