"""Restorable datasets of mosaicml-streaming.

The library joins all loader workers of a node through named shared memory and barriers, which no replacement could
enter. Here each rank counts its own epochs. The library's code still orders, downloads and decodes the samples.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import json
import os
import sys
import weakref
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, ClassVar

import torch.distributed as dist
from torch.utils.data import get_worker_info

from keepstep.errors import KeepstepError
from keepstep.patching.patches import Patches
from keepstep.system.paths import exists
from keepstep.transparent import sandbox
from keepstep.transparent.integrations.mosaic import node_files
from keepstep.transparent.integrations.mosaic.requirements import INTERNALS, MODULE, VERSION
from keepstep.transparent.loaders import scope
from keepstep.transparent.loaders.rules import LoaderRule
from keepstep.transparent.loaders.shared_values import SharedValue
from keepstep.transparent.snapshot import register_rule
from keepstep.worker.process.output import print_own

DOWNLOAD_THREADS = 2  # per iterator, as in the library
# With the streams and the epoch, these attributes determine the order of the samples.
_SETTINGS = (
    *("batch_size", "batching_method", "epoch_seed_change", "epoch_size", "initial_physical_nodes"),
    *("num_canonical_nodes", "partition_algo", "replication", "sampling_granularity", "sampling_method"),
    *("shuffle", "shuffle_algo", "shuffle_block_size", "shuffle_seed"),
)
_UNPATCHED = "For the library's own behaviour, without protection, pass --no-transparent."
_NOT_LOADED = (
    "keepstep: warning: a StreamingDataset of these files has loaded a state on this node, but this one has not, and "
    f"does not resume from it. Call load_state_dict() on every rank. {_UNPATCHED}"
)

_originals: dict[str, Any] = {}


def install(module: ModuleType, patches: Patches) -> None:
    """Make the instances of `module.StreamingDataset` restorable that meet the requirements."""
    # `EpochReader` takes the place of the library's loop, and no probe could tell that this has stayed the same.
    if not importlib.import_module("streaming._version").__version__.startswith(f"{VERSION}."):
        raise LookupError("this release may order its samples differently")
    base = module.StreamingDataset
    _originals.update(vars(base))

    @functools.wraps(_originals["__init__"])
    def init(dataset: Any, **options: Any) -> None:
        is_standard = all(getattr(type(dataset), name) is getattr(base, name) for name in INTERNALS)
        if scope.in_rank() and dist.is_initialized() and is_standard and not options.get("cache_limit"):
            _initialize(module, dataset, options)
        else:
            _originals["__init__"](dataset, **options)

    patches.assign(base, "__init__", init)
    replacements: dict[str, Callable[..., Any]] = {
        "__iter__": EpochReader,
        "_resume": _resume,
        "load_state_dict": _load_state_dict,
        "prepare_shard": _prepare_shard,
        "evict_shard": lambda dataset, shard_id: dataset.shards[shard_id].evict(),
        "evict_coldest_shard": _evict_coldest_shard,
    }
    for name, replacement in replacements.items():
        patches.assign(base, name, _if_private(replacement, getattr(base, name)))


def _if_private(replacement: Callable[..., Any], original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def method(dataset: Any, *args: Any, **kwargs: Any) -> Any:
        chosen = replacement if isinstance(dataset._locals_shm, PrivateMemory) else original
        return chosen(dataset, *args, **kwargs)

    return method


def _with_globals(name: str, **variables: object) -> Callable[..., Any]:
    """Return a method of the library's dataset that sees other values of some globals."""
    original = _originals[name]
    function = FunctionType(original.__code__, original.__globals__ | variables)
    function.__kwdefaults__ = original.__kwdefaults__
    return function


def _initialize(module: ModuleType, dataset: Any, options: dict[str, Any]) -> None:
    """Run the library's constructor with private memory, unless the ranks rely on their leader's settings."""
    original_get_shards = module.Stream.get_shards
    temporary = Patches()

    def get_shards(stream: Any, world: Any, allow_unsafe_types: bool) -> Any:
        world = world.copy()
        world.is_local_leader |= bool(stream.remote)  # a replacement may be the only rank on its node
        with node_files.downloading(stream, module.get_index_basename()) as private:
            return original_get_shards(private, world, allow_unsafe_types)

    def get_shm_prefix(folders: list[str], remotes: list[str | None], world: Any) -> Any:
        if not node_files.ranks_agree(_order_digest(dataset)):
            return module.get_shm_prefix(folders, remotes, world)
        sys.modules["streaming.base.shared.prefix"]._check_self(folders)
        memory = PrivateMemory(0)
        memory.reserve(folders, remotes)
        temporary.assign(
            sys.modules[module.SharedArray.__module__], "SharedMemory", lambda name, size: PrivateMemory(size)
        )
        return 0, memory

    try:
        temporary.assign(module.Stream, "get_shards", get_shards)
        _with_globals("__init__", get_shm_prefix=get_shm_prefix)(dataset, **options)
    finally:
        temporary.remove()
    if isinstance(dataset._locals_shm, PrivateMemory):
        dataset._next_epoch, dataset._resume_shm = SharedValue(0), SharedValue(b"")
        dataset._iterations = 0


def _order_digest(dataset: Any) -> str:
    return node_files.digest(
        [getattr(dataset, name) for name in _SETTINGS],
        [(stream.choose, stream.proportion) for stream in dataset.streams],
        dataset.shards_per_stream.tobytes(),
        dataset.samples_per_shard.tobytes(),
    )


def _load_state_dict(dataset: Any, obj: dict[str, Any]) -> None:
    dataset._resume_shm.set(json.dumps(obj, sort_keys=True).encode())
    with contextlib.suppress(OSError):
        node_files.loaded_marker(dataset).touch()


def _resume(dataset: Any, world: Any, epoch: int) -> Any:
    def loaded_state(name: str, create: bool) -> object:
        if not (state := dataset._resume_shm.get()):
            raise FileNotFoundError(name)
        return SimpleNamespace(buf=state)

    return _with_globals("_resume", SharedMemory=loaded_state)(dataset, world, epoch)


def _prepare_shard(dataset: Any, shard_id: int, blocking: bool = True) -> None:
    shard, stream = dataset.shards[shard_id], dataset.streams[dataset.stream_per_shard[shard_id]]
    with node_files.downloading(stream, *(raw.basename for raw, _ in shard.file_pairs)) as private:
        private.prepare_shard(shard)


def _evict_coldest_shard(dataset: Any) -> None:
    for shard_id in dataset._shard_access_times.numpy().argsort():
        if dataset.shards[shard_id].evict():
            return


class PrivateMemory:
    """Stands in for the library's shared memory. Its contents only serve eviction, so no snapshot holds them."""

    _reservations: ClassVar[weakref.WeakKeyDictionary[PrivateMemory, dict[str, str | None]]] = (
        weakref.WeakKeyDictionary()
    )

    def __init__(self, size: int) -> None:
        self.buf = bytearray(size)

    def reserve(self, folders: list[str], remotes: list[str | None]) -> None:
        """Keep other data out of a dataset's local directories while this object lives. Raises ValueError."""
        sources = dict(zip(folders, remotes, strict=True))
        for folder, remote in sources.items():
            if remote and any(other.get(folder, remote) != remote for other in self._reservations.values()):
                raise ValueError(f"another dataset uses the local directory {folder}: give {remote} its own")
        self._reservations[self] = sources

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        if not _originals:  # a worker that was not forked has no patches yet
            install(sys.modules[MODULE], Patches())


class EpochReader:
    """One process's iteration over a dataset.

    Attributes:
        start: From the first sample on: the iteration's number, the world, the epoch, its offset and the settings.
        checksum: Of this process's sample ids, which a restore computes again.
    """

    def __init__(self, dataset: Any) -> None:
        self.dataset = dataset
        self.start: tuple[Any, ...] = ()
        self.checksum: int | None = None
        self.position = self._prefetched = 0
        self._sample_ids: Any = None
        self._downloads: dict[int, Future[None]] = {}
        self._threads = ThreadPoolExecutor(DOWNLOAD_THREADS)

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        if (dataset := self.dataset) is None:
            raise StopIteration
        self.start = self.start or self._begin_epoch()
        if self._sample_ids is None:
            self._sample_ids = self._order(*self.start[1:])
        # In the library too, a new iteration ends the previous one.
        if self.position == len(self._sample_ids) or self.start[0] != dataset._iterations:
            self.close()
            raise StopIteration
        sample_id = self._sample_ids[self.position]
        # No download may outlast the sandbox, so there the dataset fetches on demand.
        if not sandbox.active():
            self._prefetch()
            self._downloads[dataset.spanner[sample_id][0]].result()
        self.position += 1
        return dataset[sample_id]

    def close(self) -> None:
        self.dataset = self._sample_ids = None
        self._threads.shutdown(wait=False, cancel_futures=True)

    def _begin_epoch(self) -> tuple[Any, ...]:
        if get_worker_info() is not None and not scope.in_worker:
            raise KeepstepError(
                "the epochs of a StreamingDataset cannot be counted in this loader's workers. "
                f"Use PyTorch's DataLoader or a subclass, with a standard multiprocessing context. {_UNPATCHED}"
            )
        dataset = self.dataset
        dataset._unique_worker_world = dataset._unique_rank_world.detect_workers()
        world = dataset._parallel_worker_world = dataset._parallel_rank_world.detect_workers()
        if not dataset._resume_shm.get() and exists(node_files.loaded_marker(dataset)):
            print_own(_NOT_LOADED)
        epoch, offset = dataset._resume(world, dataset.next_epoch)
        dataset.next_epoch = epoch + 1
        dataset._iterations += 1
        return dataset._iterations, world, epoch, offset, {name: getattr(dataset, name) for name in _SETTINGS}

    def _order(self, world: Any, epoch: int, offset: int, settings: dict[str, Any]) -> Any:
        """Return this process's sample ids."""
        if not isinstance(settings["batch_size"], int):
            raise ValueError("the StreamingDataset has no batch_size: pass that of its DataLoader")
        module = sys.modules[MODULE]
        dataset = object.__new__(module.StreamingDataset)
        vars(dataset).update(vars(self.dataset), **settings)
        del dataset._locals_shm  # which its finalizer would write to
        shape = (world.num_nodes, world.ranks_per_node, world.workers_per_rank)
        of_node = node_files.shared_array(
            node_files.digest(
                [os.path.join(stream.local, stream.split) for stream in dataset.streams], world.node
            ),
            node_files.digest(_order_digest(dataset), shape, epoch, offset),
            lambda: module.generate_work(dataset.batching_method, dataset, world, epoch, offset)[world.node],
        )
        padded = of_node[world.rank_of_node, world.worker_of_rank]
        sample_ids = padded[padded != -1]
        if self.checksum not in (None, checksum := zlib.crc32(sample_ids)):
            raise KeepstepError(
                f"epoch {epoch} of a StreamingDataset cannot continue: its streams have changed"
            )
        self.checksum = checksum
        return sample_ids

    def _prefetch(self) -> None:
        first, self._prefetched = (
            max(self._prefetched, self.position),
            self.position + self.dataset.predownload + 1,
        )
        for sample_id in self._sample_ids[first : self._prefetched]:
            if (shard_id := self.dataset.spanner[sample_id][0]) not in self._downloads:
                self._downloads[shard_id] = self._threads.submit(_prepare_shard, self.dataset, shard_id)


class _EpochReaderRule(LoaderRule):
    def capture(self, obj: EpochReader) -> object:
        return obj.dataset, obj.start, obj.checksum, obj.position

    def create(self, cls: type, state: Any, existing: Any | None) -> object:
        return cls(None)

    def restore(self, obj: EpochReader, state: Any) -> None:
        obj.dataset, obj.start, obj.checksum, obj.position = state


class _PrivateMemoryRule(LoaderRule):
    constant = True

    def capture(self, obj: PrivateMemory) -> object:
        return len(obj.buf)

    def create(self, cls: type, state: Any, existing: Any | None) -> object:
        return existing if existing is not None and len(existing.buf) == state else cls(state)


register_rule(PrivateMemory, _PrivateMemoryRule())
register_rule(EpochReader, _EpochReaderRule())
