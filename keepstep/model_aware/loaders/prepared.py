"""Cursors over the loaders that `Accelerator.prepare` returns.

Their own iterators read one batch ahead and run collectives, so they cannot be resumed or interrupted. These
cursors read the underlying loader instead and produce the same batches and flags. Reading is local and happens
once. The collectives are repeated whenever a step is retried, because the replacement takes part in them.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch

from keepstep.errors import UsageError
from keepstep.model_aware.loaders.base import DataCursor
from keepstep.model_aware.loaders.batches import clone
from keepstep.model_aware.loaders.checksum import Checksum
from keepstep.model_aware.loaders.map_style import Cursor
from keepstep.model_aware.loaders.samplers import NO_BATCH
from keepstep.model_aware.loaders.stream import StreamCursor
from keepstep.worker.tensors import generators


@dataclass
class FetchedBatch:
    """A batch and its place in the epoch."""

    data: Any
    epoch: int
    index: int
    is_last: bool
    samples: int = 0  # dispatcher: the size of the global batch before padding
    synced_rng: bytes = b""  # shard: the generator state that rank 0 broadcast before this batch


class PreparedCursor(DataCursor):
    """Reads groups of batches from `inner`, one group ahead, to know which is the last of its epoch."""

    def __init__(self, loader: Any, epochs: int | None, inner: Cursor | StreamCursor) -> None:
        self.loader = loader
        self._utils = sys.modules["accelerate.utils"]
        self._epochs = epochs
        self._inner = inner
        self.generators = inner.generators
        self._first_epoch = loader.iteration
        self._group_size = 1
        self._epoch = self._index = self._served = 0
        self._ahead: list[Any] = []
        self._before_ahead: dict[str, Any] | None = None

    def state(self) -> dict[str, Any]:
        return {
            "epoch": self._epoch,
            "batch": self._index,
            "served": self._served,
            "inner": self._before_ahead,
        }

    def restart(self) -> None:
        self._inner.restart()
        self._epoch = self._index = self._served = 0
        self._ahead, self._before_ahead = [], None
        self.loader.end()

    def restore(self, state: Mapping[str, Any], *, verify: bool = True) -> None:
        self.restart()
        self._epoch, self._index, self._served = state["epoch"], state["batch"], state["served"]
        if not self._reads_data():
            return
        if verify and state["inner"] is not None:
            self._inner.restore(state["inner"]["position"])
            self._inner.epochs = self._inner.epoch + 1
            generators.restore(state["inner"]["rng"])
            self._read_ahead()
        else:
            self._inner.epoch, self._index = self._epoch, 0
            for _ in range(state["batch"]):
                self._advance()

    def _reads_data(self) -> bool:
        return True

    def _stop_after_last_epoch(self) -> None:
        if self._epochs is not None and self._epoch >= self._epochs:
            self.loader.iteration = self._first_epoch + self._epoch
            self.loader.end()
            raise StopIteration

    def _next_group(self) -> FetchedBatch:
        while (fetched := self._advance()).index < self.loader.skip_batches:
            if fetched.is_last:
                raise UsageError(NO_BATCH)
        return fetched

    def _advance(self) -> FetchedBatch:
        if self._index == 0:
            self._inner.epochs = self._epoch + 1
            self.loader.reset()
            self._read_ahead()
            if not self._ahead:
                raise UsageError(NO_BATCH)
        group, self._ahead = self._ahead, []
        if len(group) == self._group_size:
            self._read_ahead()
        fetched = FetchedBatch(group, self._epoch, self._index, is_last=not self._ahead)
        self._move_past(fetched)
        return fetched

    def _move_past(self, fetched: FetchedBatch) -> None:
        self._epoch = fetched.epoch + fetched.is_last
        self._index = 0 if fetched.is_last else fetched.index + 1

    def _read_ahead(self) -> None:
        self._before_ahead = {"position": self._inner.state(), "rng": generators.capture()}
        group = []
        with contextlib.suppress(StopIteration):
            for _ in range(self._group_size):
                if self._inner.batch:
                    self.loader._update_state_dict()  # for the script's own checkpoints
                group.append(self._inner.next_batch())
        self._ahead = [] if self.loader._drop_last and len(group) < self._group_size else group

    def _set_flags(self, fetched: FetchedBatch) -> None:
        """Set what `accumulate` and `gather_for_metrics` read."""
        loader = self.loader
        loader.end()
        loader.begin()
        loader.iteration = self._first_epoch + fetched.epoch
        loader.end_of_dataloader = fetched.is_last
        if fetched.is_last and self._reads_data():
            loader._update_state_dict()


class ShardCursor(PreparedCursor):
    """A `DataLoaderShard`: each rank reads its own batches, and rank 0 broadcasts its RNG state once per epoch."""

    def __init__(self, loader: Any, epochs: int | None, inner: Cursor | StreamCursor) -> None:
        super().__init__(loader, epochs, inner)
        self.communicates = bool(loader.rng_types)
        self._generators = [] if loader.synchronized_generator is None else [loader.synchronized_generator]

    def warnings(self, world_size: int) -> tuple[str, ...]:
        return self._inner.warnings(world_size)

    def next_batch(self) -> FetchedBatch:
        self._stop_after_last_epoch()
        synced_rng = b""
        if self._index == 0 and self.communicates:
            self._synchronize_rng()
            synced_rng = generators.capture(self._generators)
        fetched = self._next_group()
        fetched.data, fetched.synced_rng = fetched.data[0], synced_rng
        self._served += 1
        return fetched

    def deliver(self, fetched: FetchedBatch, *, retry: bool = False) -> Any:
        if retry and fetched.synced_rng:
            current = generators.capture(self._generators)
            generators.restore(fetched.synced_rng, self._generators)
            try:
                self._synchronize_rng()
            finally:
                generators.restore(current, self._generators)
        self._set_flags(fetched)
        if self.loader.device is None:
            return fetched.data
        return self._utils.send_to_device(fetched.data, self.loader.device, self.loader._non_blocking)

    def _synchronize_rng(self) -> None:
        self._utils.synchronize_rng_states(self.loader.rng_types, self.loader.synchronized_generator)


class DispatchCursor(PreparedCursor):
    """A `DataLoaderDispatcher`: rank 0 reads and broadcasts a global batch, of which each rank takes a slice.

    Args:
        on_inexact: Receives the reason when a restored position could not be verified.
        is_warming_up: Whether this process is a spare that runs steps without peers.
    """

    communicates = True

    def __init__(
        self,
        loader: Any,
        epochs: int | None,
        inner: Cursor | StreamCursor,
        *,
        on_inexact: Callable[[str], None],
        is_warming_up: Callable[[], bool],
    ) -> None:
        super().__init__(loader, epochs, inner)
        self._on_inexact, self._is_warming_up = on_inexact, is_warming_up
        self._ranks = loader.state.num_processes
        tensor_parallel_mesh = getattr(loader, "submesh_tp", None)  # early versions of Accelerate have none
        self._copies = self._ranks if tensor_parallel_mesh and not loader.split_batches else 1
        self._group_size = 1 if loader.split_batches or tensor_parallel_mesh else self._ranks
        self._padding: Any = None  # the epoch's first samples, which fill up its last batch
        self._padding_checksum = 0

    def warnings(self, world_size: int) -> tuple[str, ...]:
        return self._inner.warnings(1) if self._reads_data() else ()

    def state(self) -> dict[str, Any]:
        return super().state() | {"padding": self._padding_checksum}

    def restore(self, state: Mapping[str, Any], *, verify: bool = True) -> None:
        if verify and self._reads_data() and state["batch"] and not self.loader._drop_last:
            for group in self._inner.reread(state["inner"]["position"], self._group_size):
                self._keep_padding(self._join(group))
                if self._padding_checksum == state["padding"]:
                    break
            else:
                self._on_inexact("the data source did not repeat the samples that pad the epoch's last batch")
        super().restore(state, verify=verify)

    def next_batch(self) -> FetchedBatch | None:
        self._stop_after_last_epoch()
        self._served += 1
        if self._reads_data():
            return self._next_group()
        if self._is_warming_up():
            with contextlib.suppress(Exception):  # the script may give data only to rank 0
                return self._next_group()
        return None

    def deliver(self, fetched: FetchedBatch | None, *, retry: bool = False) -> Any:
        utils, loader = self._utils, self.loader
        header: list[Any] = [None]
        if fetched is not None:
            structure = utils.get_data_structure(fetched.data)
            header = [(structure, fetched.epoch, fetched.index, fetched.is_last, fetched.samples)]
        utils.broadcast_object_list(header)
        if fetched is None:
            fetched = self._allocate(*header[0])
        data = utils.broadcast(utils.send_to_device(fetched.data, loader.state.device, loader._non_blocking))
        self._set_flags(fetched)
        if fetched.is_last:
            loader.remainder = fetched.samples
        size = fetched.samples // self._ranks + self._needs_padding(fetched)
        return self._slice(data, loader.state.process_index * size, size)

    def _allocate(self, structure: Any, *place: Any) -> FetchedBatch:
        """Make the receive buffers of a rank that does not read, and follow rank 0's position."""
        fetched = FetchedBatch(self._utils.initialize_tensors(structure), *place)
        if self._is_warming_up():
            self._utils.recursively_apply(torch.Tensor.zero_, fetched.data)
            return fetched
        self._move_past(fetched)
        # Accelerate creates an unused iterator on these ranks. Drawing its seed keeps dropout masks the same.
        loader = self.loader
        reuses_iterator = loader.persistent_workers if fetched.epoch else loader.use_stateful_dataloader
        if fetched.index == loader.skip_batches and not reuses_iterator:
            torch.empty((), dtype=torch.int64).random_()
        return fetched

    def _reads_data(self) -> bool:
        return bool(self.loader.state.process_index == 0)

    def _advance(self) -> FetchedBatch:
        fetched = super()._advance()
        fetched.data = self._join(fetched.data)
        fetched.samples = self._utils.find_batch_size(fetched.data)
        if not self.loader._drop_last and (fetched.index == 0 or self._padding is None):
            self._keep_padding(fetched.data)
        if self._needs_padding(fetched):
            fetched.data = self._utils.concatenate([fetched.data, self._padding])
        return fetched

    def _needs_padding(self, fetched: FetchedBatch) -> bool:
        return bool(fetched.is_last and not self.loader._drop_last and fetched.samples % self._ranks)

    def _keep_padding(self, data: Any) -> None:
        self._padding = clone(self._slice(data, 0, self._ranks))
        self._padding_checksum = Checksum().add(self._padding).value

    def _join(self, group: list[Any]) -> Any:
        return group[0] if self.loader.split_batches else self._utils.concatenate(group * self._copies)

    def _slice(self, data: Any, start: int, size: int) -> Any:
        rank = self.loader.state.process_index
        return self.loader.slice_fn(
            data, slice(start, start + size), process_index=rank, num_processes=self._ranks
        )
