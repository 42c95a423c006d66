"""How a loader's checkpoint holds tensors, large data and thread pools.

The loader stands still while its state is captured. So large immutable values, such as encoded images and Arrow
tables, are only referred to, and can be written out later. Tensors and arrays may change, and are copied at once.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import sys
import threading
import weakref
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import torch

from keepstep import clock
from keepstep.core.text import size
from keepstep.errors import KeepstepError
from keepstep.transparent.loaders.packing import pack_apart, unpack
from keepstep.transparent.loaders.restartable import RestartableIterator
from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot import UncopyableError
from keepstep.transparent.snapshot.declared_types import Treatment, treatment_of
from keepstep.transparent.snapshot.images.nodes import MAX_INLINE_TEXT
from keepstep.transparent.snapshot.large_data.bulk import compacted
from keepstep.transparent.snapshot.rules import rule_for
from keepstep.transparent.snapshot.storages import StorageStore

TASKS_TIMEOUT_S = 2.0
SHARED_BYTES = 16 << 20  # a small slice of more than this is stored without the rest
_SMALL_SLICE = 1 / 8
_BYTES, _PICKLE, _EXECUTOR = "bytes", "pickle", "executor"
_PLAIN_TYPES = frozenset({dict, list, tuple, str})

Buffer = bytes | memoryview


class WorkerStateError(KeepstepError):
    """The loader's state cannot be saved. The message says why."""


class InlineStorages(StorageStore):
    """A `StorageStore` that names the inventory's objects, and puts the bytes of other tensors in the snapshot."""

    def __init__(self, objects: Mapping[str, Any]) -> None:
        self._objects = objects
        self._tensors = {
            value.untyped_storage()._cdata: path
            for path, value in objects.items()
            if type(value) is torch.Tensor and value.layout == torch.strided
        }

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
        return self._store_bytes(storage)

    def _store_bytes(self, storage: torch.UntypedStorage) -> Hashable:
        return ctypes.string_at(storage.data_ptr(), storage.nbytes()) if storage.nbytes() else b""

    def materialize(self, description: Any, existing: torch.UntypedStorage | None) -> torch.UntypedStorage:
        if isinstance(description, str):
            storage: torch.UntypedStorage = self._objects[description].untyped_storage()
            return storage
        storage = torch.UntypedStorage(len(description)) if existing is None else existing
        ctypes.memmove(storage.data_ptr(), description, len(description))
        return storage


def _is_detached(obj: object) -> bool:
    cls = type(obj)
    if cls is bytes:
        return len(obj) > MAX_INLINE_TEXT  # type: ignore[arg-type]
    if cls is ThreadPoolExecutor:
        return not _has_initializer(obj)
    return cls not in _PLAIN_TYPES and treatment_of(cls) is Treatment.IMMUTABLE and rule_for(cls) is None


def _has_initializer(executor: Any) -> bool:
    make_context = vars(executor).get("_create_worker_context")  # from Python 3.14 on
    return (executor._initializer if make_context is None else make_context().initializer) is not None


class DetachingStorages(InlineStorages):
    """The store of one capture. The snapshot refers to `buffers` by their numbers.

    Args:
        room_bytes: Returns how much the capture may copy.

    Attributes:
        executors: The thread pools that it has met, those of outer stages first.
        restartables: The `RestartableIterator`s that it has met.
    """

    def __init__(self, objects: Mapping[str, Any], room_bytes: Callable[[], int]) -> None:
        super().__init__(objects)
        self.buffers: list[Buffer] = []
        self.executors: list[ThreadPoolExecutor] = []
        self.restartables: list[RestartableIterator] = []
        self._room_bytes = functools.cache(room_bytes)
        self._copied_bytes = 0
        self._numbers: dict[tuple[int, int], int] = {}  # by address and size
        self._array_type = getattr(sys.modules.get("numpy"), "ndarray", ())

    def detach(self, obj: Any) -> Hashable | None:
        """Serve as the `detach` of the heap. Raises UncopyableError."""
        if not _is_detached(obj):
            if type(obj) is RestartableIterator:
                self.restartables.append(obj)
            elif type(obj) is self._array_type and obj.flags.owndata:
                self._count_copy(obj.nbytes)  # the heap is about to make it
            return None
        if type(obj) is bytes:
            return _BYTES, self._add(obj)
        if type(obj) is ThreadPoolExecutor:
            self.executors.append(obj)
            return _EXECUTOR, obj._max_workers, obj._shutdown
        pickled, views = pack_apart(obj)
        viewed_bytes = sum(view.nbytes for view in views)
        if viewed_bytes > SHARED_BYTES and getattr(obj, "nbytes", viewed_bytes) < _SMALL_SLICE * viewed_bytes:
            pickled, views = pack_apart(compacted(obj))
        return _PICKLE, self._add(pickled), tuple(map(self._add_view, views))

    def _store_bytes(self, storage: torch.UntypedStorage) -> Hashable:
        self._count_copy(storage.nbytes())
        content: Any = super()._store_bytes(storage)
        return content if len(content) <= MAX_INLINE_TEXT else self._add(content)

    def _count_copy(self, size_bytes: int) -> None:
        self._copied_bytes += size_bytes
        if self._copied_bytes > self._room_bytes():
            reason = (
                f"its tensors and arrays need more than the {size(self._room_bytes())} of memory to spare"
            )
            raise UncopyableError(reason, "Use a smaller buffer.")

    def _add(self, buffer: Buffer) -> int:
        self.buffers.append(buffer)
        return len(self.buffers) - 1

    def _add_view(self, view: memoryview) -> int:
        """Add memory that many slices of a table may share."""
        key = (cpython.buffer_address(view) if view.nbytes else 0, view.nbytes)
        if key not in self._numbers:
            self._numbers[key] = self._add(view)
        return self._numbers[key]


class AttachingStorages(InlineStorages):
    """The store that restores what a `DetachingStorages` has captured."""

    def __init__(self, objects: Mapping[str, Any], buffers: Sequence[Buffer]) -> None:
        super().__init__(objects)
        self._buffers = buffers
        self._shared: dict[int, bytes] = {}

    def detach(self, obj: object) -> Hashable | None:
        """Serve as the `detach` of the heap, whose check after a restore does not compare these names."""
        return "" if _is_detached(obj) else None

    def resolve(self, name: Any) -> object:
        if isinstance(name, str):
            return super().resolve(name)
        kind, *fields = name
        if kind == _BYTES:
            return bytes(self._buffers[fields[0]])
        if kind == _PICKLE:
            number, views = fields
            self._shared.update({view: bytes(self._buffers[view]) for view in {*views} - self._shared.keys()})
            return unpack(self._buffers[number], [self._shared[view] for view in views])
        max_workers, is_shut_down = fields
        executor = ThreadPoolExecutor(max_workers)
        if is_shut_down:
            executor.shutdown()
        return executor

    def materialize(self, description: Any, existing: torch.UntypedStorage | None) -> torch.UntypedStorage:
        content = bytes(self._buffers[description]) if type(description) is int else description
        return super().materialize(content, existing)


class StageExecutors:
    """The thread pools in which a pipeline's stages read ahead. Their tasks must not run during a capture."""

    def __init__(self) -> None:
        self._known: list[weakref.ref[ThreadPoolExecutor]] = []

    def learn(self, executors: Sequence[ThreadPoolExecutor]) -> bool:
        """Take on the pools that a capture has met, and return whether one was running meanwhile."""
        held = [reference() for reference in self._known]
        if all(executor in held for executor in executors):
            return False
        others = [executor for executor in held if executor is not None and executor not in executors]
        self._known = [weakref.ref(executor) for executor in (*executors, *others)]
        return True

    @contextlib.contextmanager
    def held(self) -> Iterator[None]:
        """Let the known pools finish their tasks, and keep their threads waiting. Raises WorkerStateError."""
        waiting = threading.Semaphore(0)
        released = threading.Event()
        deadline_s = clock.running_s() + TASKS_TIMEOUT_S

        def hold() -> None:
            waiting.release()
            released.wait()

        try:
            # An outer stage's tasks wait for those of inner ones, so its pool comes first.
            for executor in filter(None, [reference() for reference in self._known]):
                if executor._shutdown:
                    is_idle = not any(thread.is_alive() for thread in executor._threads)
                else:
                    count = 0
                    while count < len(executor._threads):  # a task may add a thread
                        executor.submit(hold)
                        count += 1
                    await_one = functools.partial(waiting.acquire, True)
                    is_idle = all(await_one(max(deadline_s - clock.running_s(), 0)) for _ in range(count))
                if not is_idle:
                    raise WorkerStateError("a thread pool that reads ahead for it was busy")
            yield
        finally:
            released.set()
