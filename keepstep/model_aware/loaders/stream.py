"""A cursor over any iterable, with verified restores.

A `state_dict` may be incomplete, so it is never trusted alone. The position holds a snapshot from a few batches
earlier and a running checksum. A restore reads forward from the snapshot and compares checksums. If they differ,
or if there is no snapshot, it reads forward from the start of the epoch.
"""

from __future__ import annotations

import contextlib
import functools
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from keepstep.errors import UsageError
from keepstep.model_aware.loaders.base import DataCursor
from keepstep.model_aware.loaders.checksum import Checksum
from keepstep.model_aware.loaders.components import epoch_setter, is_map_loader, is_prepared, is_torch_loader
from keepstep.model_aware.loaders.loader_rng import LoaderRng
from keepstep.model_aware.loaders.samplers import (
    NO_BATCH,
    batch_size_of,
    changed_batch_size,
    sampler_chain,
    unsharded_warning,
)
from keepstep.model_aware.loaders.source import IterableSource

SNAPSHOT_INTERVAL = 8  # batches; a restore verifies between one and two intervals

State = Mapping[str, Any]


class StreamCursor(DataCursor):
    """Iterates over an iterable for `epochs` epochs (None: no limit).

    Args:
        log: Receives warnings.
        on_inexact: Receives the reason when a restored position could not be verified.
        on_other_batch: Then also receives the checksum of the batches, if they are known to differ.
        set_epoch: Called before each epoch. Defaults to `epoch_setter(loader)`.

    Raises:
        UsageError: If the iterable can be read only once.
    """

    def __init__(
        self,
        loader: Any,
        epochs: int | None,
        *,
        log: Callable[[str], None],
        on_inexact: Callable[[str], None],
        on_other_batch: Callable[[int], None],
        set_epoch: Callable[[int], None] | None = None,
    ) -> None:
        self.loader = loader
        self.epochs = epochs
        self.epoch = self.batch = self._served = 0
        self.source = IterableSource(loader, log)
        self.generators = self.source.generators
        # A wrapped Accelerate loader sets end_of_dataloader as a side effect of fetching.
        self.replayable = not any(map(is_prepared, self.source.components))
        self._log = log
        self._on_inexact = on_inexact
        self._on_other_batch = on_other_batch
        self._set_epoch = set_epoch or epoch_setter(loader)
        loaders = list(filter(is_torch_loader, self.source.components))
        # The verified batches must include one from every worker.
        self._interval = max([SNAPSHOT_INTERVAL, *(one.num_workers for one in loaders)])
        self._persistent = any(one.persistent_workers for one in loaders)
        self._initial = self.source.epoch_state(0)
        self._untouched = True
        self._iterator: Iterator[Any] | None = None
        self._rng = LoaderRng()
        self._checksum = Checksum()
        self._origin: State | None = None  # the state at the start of the epoch
        self._first_origin: State | None = None  # of epoch 0, when persistent workers were seeded
        self._snapshots: deque[State | None] = deque([None], maxlen=2)

    def warnings(self, world_size: int) -> tuple[str, ...]:
        unsharded = is_map_loader(self.loader) and unsharded_warning(sampler_chain(self.loader), world_size)
        return (*self.source.warnings(), *([unsharded] if unsharded else []))

    # ---- iterating ------------------------------------------------------------------------------

    def next_batch(self) -> Any:
        while self.epochs is None or self.epoch < self.epochs:
            if self._iterator is None:
                self._start_epoch()
            try:
                batch = self._fetch()
            except StopIteration:
                # A source that the script loaded from a checkpoint may be at the end of its first epoch.
                if self.batch == 0 and (self.epoch > 0 or self.epochs == 1):
                    raise UsageError(NO_BATCH) from None
                self.source.clear_leftovers()
                self.epoch, self.batch, self._iterator = self.epoch + 1, 0, None
            else:
                self._served += 1
                return batch
        raise StopIteration

    def _start_epoch(self) -> None:
        self._touch()
        self._set_epoch(self.epoch)
        source_state = self.source.epoch_state(self.epoch)
        self._rng = LoaderRng()
        self._origin = {**source_state, "rng": self._rng.packed}
        if self.epoch == 0 and self._persistent:
            self._first_origin = self._origin
        self._open(self.epoch)

    def _open(self, epoch: int, snapshot: State | None = None) -> None:
        with self._rng.fetching(0):
            self._iterator = self.source.open(epoch, snapshot["saved"] if snapshot else None)
        self._snapshots = deque([snapshot], maxlen=2)
        self.batch, self._checksum = 0, Checksum()
        if snapshot is not None:
            self.batch, self._checksum = snapshot["batch"], Checksum(snapshot["checksum"])
            self._rng.load(snapshot["rng"], self._rng.private_from)

    def _fetch(self) -> Any:
        assert self._iterator is not None
        with self._rng.fetching(self.batch):
            batch = next(self._iterator)
            saved = self.source.snapshot() if self.batch % self._interval == 0 else None
        self.batch += 1
        self._checksum.add(batch)
        if saved is not None:
            self._snapshots.append(
                {
                    "saved": saved,
                    "batch": self.batch,
                    "checksum": self._checksum.value,
                    "rng": self._rng.packed,
                }
            )
        return batch

    # ---- restoring ------------------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        position = {"epoch": self.epoch, "batch": self.batch, "served": self._served}
        if self._iterator is None:
            return position
        return position | {
            "checksum": self._checksum.value,
            "batch_size": batch_size_of(self.loader),
            "origin": self._origin,
            "first_origin": self._first_origin if self.epoch else None,
            "snapshot": self._snapshots[0],
            "rng": self._rng.packed,
            "private_from": self._rng.private_from,
            "generators": self.source.generator_state(),
            "varying": self.source.varying_attributes(),
        }

    def restart(self) -> None:
        self._iterator = None
        if not self._untouched:
            self.source.close()
            self.source.load_epoch_state(self._initial)
            self.source.reset_counters()
        self._untouched = True
        self.epoch = self.batch = self._served = 0

    def restore(self, state: State, *, verify: bool = True) -> None:
        self.restart()
        self.epoch, self._served = state["epoch"], state["served"]
        if "origin" not in state:
            return
        if not verify:
            self._start_epoch()
            self._skip_to(state["batch"])
            return
        self._origin = state["origin"]
        if self._persistent:
            self._first_origin = state["first_origin"] or self._origin
        if not self._seek(state):
            cause = changed_batch_size(state.get("batch_size"), self.loader)
            self._on_inexact(
                f"the data source did not repeat its first {state['batch']} batches of epoch {self.epoch}, so "
                f"samples may be repeated or skipped: {cause or 'seed its shuffling, or complete its state_dict'}"
            )
            self._rewind(state, state["origin"], state["snapshot"])
            self._skip_to(state["batch"])
            self._on_other_batch(self._checksum.value)
        elif self._checksum.opaque:
            self._on_inexact(f"the data position is unverified: cannot compare a {self._checksum.opaque}")
        self.source.keep_attributes(state["varying"])
        self.source.load_generator_state(state["generators"])
        self._rng.load(state["rng"], state["private_from"])

    def reread(self, state: State, count: int) -> Iterator[list[Any]]:
        """Yield candidates for the first `count` batches of the epoch of `state`. Call `restore` afterwards."""
        for rewind in self._epoch_rewinds(state):
            rewind()
            with contextlib.suppress(StopIteration):
                yield [self._fetch() for _ in range(count)]

    def _seek(self, state: State) -> bool:
        """Try each way to reach the position, cheapest first. Return whether one gave the same batches."""
        if state["snapshot"] is not None:
            problem = "the batches differ"
            try:
                self._rewind(state, state["origin"], state["snapshot"])
                if self._reaches(state):
                    return True
            except Exception as error:  # the fallback does not depend on the snapshot
                problem = repr(error)
            self._log(f"The data source's state_dict did not restore its position: {problem}.")
        self._log(
            f"Reading {state['batch']} batches of epoch {state['epoch']} again to restore the position."
        )
        for rewind in self._epoch_rewinds(state):
            rewind()
            if self._reaches(state):
                return True
        return False

    def _epoch_rewinds(self, state: State) -> Iterator[Callable[[], None]]:
        origin = state["origin"]
        yield functools.partial(self._rewind, state, origin)
        if origin["saved"] != self._initial["saved"]:  # it may mean "at the end of the previous epoch"
            yield functools.partial(self._rewind, state, {**origin, "saved": self._initial["saved"]})
        if state["first_origin"] is not None:
            yield functools.partial(self._replay_earlier_epochs, state)

    def _rewind(self, state: State, origin: State, snapshot: State | None = None) -> None:
        self._touch()
        self._iterator = None
        self.source.close()
        self.source.reset_counters()
        self._reopen(state, origin, snapshot)

    def _reopen(self, state: State, origin: State, snapshot: State | None = None) -> None:
        self._set_epoch(state["epoch"])
        self.source.load_epoch_state(origin if snapshot is None else {**origin, "saved": None})
        self._rng.load(origin["rng"], state["private_from"])
        self._open(state["epoch"], snapshot)

    def _replay_earlier_epochs(self, state: State) -> None:
        """Replay all earlier epochs, because persistent workers keep their generators and dataset across
        epochs.
        """
        self._log(f"Reading {state['epoch']} earlier epochs again to restore the persistent loader workers.")
        self._rewind({"epoch": 0, "private_from": {}}, state["first_origin"])
        for epoch in range(state["epoch"]):
            if epoch:
                self._set_epoch(epoch)
                self._open(epoch)
            assert self._iterator is not None
            deque(self._iterator, maxlen=0)
        self._reopen(state, {**state["origin"], "saved": None})

    def _reaches(self, state: State) -> bool:
        self._skip_to(state["batch"])
        return (self.batch, self._checksum.value) == (state["batch"], state["checksum"])

    def _skip_to(self, batch: int) -> None:
        with contextlib.suppress(StopIteration):
            while self.batch < batch:
                self._fetch()

    def _touch(self) -> None:
        if self._untouched:
            self._untouched = False
            self.source.accept_attributes()
