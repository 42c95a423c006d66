"""A cursor over a map-style DataLoader that another process can resume in the middle of an epoch.

It yields the same batches as `for batch in loader`, epoch after epoch. To resume, it reruns the samplers with
the random state from the start of the epoch and skips indices without loading their data. The caller is
responsible for saving the position and for restoring the current random state.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from keepstep.errors import UsageError
from keepstep.model_aware.loaders.base import DataCursor
from keepstep.model_aware.loaders.components import epoch_setter
from keepstep.model_aware.loaders.generators import with_pipeline_generators
from keepstep.model_aware.loaders.indices import IndexSource
from keepstep.model_aware.loaders.loader_workers import (
    LoaderWorkerDeath,
    WatchedIterator,
    children_ended,
    install_sigchld_handler,
)
from keepstep.model_aware.loaders.samplers import NO_BATCH, own_generators, sampler_chain, unsharded_warning
from keepstep.worker.tensors import generators

MAX_REBUILDS = 3  # per batch, after DataLoader workers die


class Cursor(DataCursor):
    """Iterates over a map-style DataLoader for `epochs` epochs (None: no limit).

    Args:
        on_worker_death: Receives a message when a DataLoader worker dies and is restarted.

    Raises:
        UsageError: If another process could not repeat the data.
    """

    def __init__(
        self,
        loader: Any,
        epochs: int | None = 1,
        *,
        on_worker_death: Callable[[str], None] | None = None,
        set_epoch: Callable[[int], None] | None = None,
    ) -> None:
        self.loader = loader
        self.epochs = epochs
        self.epoch = 0
        self.batch = 0
        self.batches_served = 0
        self._on_worker_death = on_worker_death or (lambda text: None)
        self._set_epoch = set_epoch or epoch_setter(loader)
        self._samplers = sampler_chain(loader)
        _check_reiterable(self._samplers)
        self._generators = with_pipeline_generators(own_generators(loader, self._samplers), loader)
        self.generators = self._generators
        self._initial = generators.capture_each(self._generators)
        self._source = IndexSource(loader._index_sampler, type((self._samplers or [loader])[-1]).__name__)
        self._view = self._make_view()
        self._iterator: Any = None
        self._started = False  # the iterator of `epoch` exists and has made its random draws
        self._origin = b""  # random state at the epoch's start, before iter()
        self._digest = 0
        self._seed: int | None = None
        self._reuses_seed = False  # persistent workers: no seed was drawn at this epoch's start
        self._deaths_seen = children_ended()

    # ---- iterating ------------------------------------------------------------------------------

    def next_batch(self) -> Any:
        """Return the next batch, blocking as long as the loader does. Raises StopIteration after the last
        epoch.
        """
        rebuilds = 0
        while True:
            try:
                if not self._started:
                    self._start_epoch()
                batch = self._fetch()
            except StopIteration:
                if self._ended():
                    raise
                self._end_epoch()
                continue
            except LoaderWorkerDeath as death:
                rebuilds += 1
                if rebuilds > MAX_REBUILDS:
                    self.close()
                    self._source.last_allowed = None
                    raise
                self._on_worker_death(
                    f"{death}; restarting the workers and reloading from batch {self.batch}"
                )
                self._rebuild_in_place()
                continue
            if rebuilds:
                self._prefetch_again()
            self._digest = self._source.digests.popleft()
            self.batch += 1
            self.batches_served += 1
            return batch

    def _ended(self) -> bool:
        return self.epochs is not None and self.epoch >= self.epochs

    def _fetch(self) -> Any:
        if self._deaths_seen != children_ended() and isinstance(self._iterator, WatchedIterator):
            self._deaths_seen = children_ended()
            self._iterator.raise_if_dead()
        return next(self._iterator)

    def _start_epoch(self) -> None:
        if self._ended():
            raise StopIteration
        self._set_epoch(self.epoch)
        self._origin = generators.capture(self._generators)
        self._digest = 0
        self._source.skip = 0
        self._source.expected_digest = None
        self._reuses_seed = self._view.persistent_workers and self._seed is not None
        self._make_iterator()
        self._started = True

    def _end_epoch(self) -> None:
        if self.batch == 0:
            raise UsageError(NO_BATCH)
        self.epoch += 1
        self.batch = 0
        self._started = False
        if self._view._iterator is None:
            self._iterator = None

    # ---- restoring ------------------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        """Return the position as ints, bools and bytes. Takes under 10 us if the loader has no generators."""
        return {
            "epoch": self.epoch,
            "batch": self.batch,
            "served": self.batches_served,
            "started": self._started,
            "seed": self._seed,
            "seed_is_older": self._reuses_seed,
            "trail": self._digest,
            "origin": self._origin,
            "generators": generators.capture_each(self._generators),
        }

    def restore(self, state: Mapping[str, Any], *, verify: bool = True) -> None:
        """Move to the position in `state` without loading the earlier batches.

        This overwrites the global random state, so the caller must restore it afterwards.

        Args:
            verify: False to accept another rank's state, when this rank has no state record.

        Raises:
            UsageError: If the samplers do not repeat their order.
        """
        self.close()
        self.epoch, self.batch = state["epoch"], state["batch"]
        self.batches_served = state["served"]
        self._origin = state["origin"]
        self._seed, self._reuses_seed = state["seed"], state["seed_is_older"]
        self._digest = state["trail"]
        self._started = state["started"]
        if self._started:
            self._rebuild(verify)
        # Code other than the samplers may also draw from these generators, so rerunning the samplers is not
        # enough.
        generators.restore_each(state["generators"], self._generators)

    def reread(self, state: Mapping[str, Any], count: int) -> Iterator[list[Any]]:
        """Yield the first `count` batches of the epoch of `state`, as one list. Call `restore` afterwards."""
        self.restore({**state, "batch": 0, "started": False})
        self._rebuild(verify=False)
        yield [self._fetch() for _ in range(count)]

    def restart(self) -> None:
        """Move to the start of the first epoch, as after a warm-up. The global random state is unchanged."""
        self.close()
        self.epoch = self.batch = self.batches_served = self._digest = 0
        self._seed, self._origin = None, b""
        generators.restore_each(self._initial, self._generators)

    def warnings(self, world_size: int) -> tuple[str, ...]:
        """Return warnings about a loader configuration that is allowed but probably unintended."""
        text = unsharded_warning(self._samplers, world_size)
        return (text,) if text else ()

    def close(self) -> None:
        """Stop the loader's workers. Idempotent. The next use starts new ones."""
        if isinstance(self._iterator, WatchedIterator):
            self._iterator.discard()
        self._iterator = None
        self._view._iterator = None
        self._started = False

    def _rebuild(self, verify: bool) -> None:
        """Recreate the current epoch's iterator and skip `batch` batches. Overwrites all random state."""
        self._set_epoch(self.epoch)
        generators.restore(self._origin, self._generators)
        self._source.skip = self.batch
        self._source.expected_digest = self._digest if verify else None
        self._make_iterator()
        if self._source.current is not None:
            self._source.current.prime()  # without workers, it would not run until the next fetch
        self._source.skip = 0
        self._started = True

    def _rebuild_in_place(self) -> None:
        """Recreate the iterator during a step, without applying the epoch's initial random draws twice."""
        started, current = self._started, generators.capture(self._generators)
        self.close()
        # Load one batch at a time, so that a sample that kills its worker counts against its own batch.
        self._source.last_allowed = self.batch
        self._rebuild(verify=True)
        if started:
            generators.restore(current, self._generators)

    def _prefetch_again(self) -> None:
        self._source.last_allowed = None
        iterator = self._iterator
        ahead = iterator._send_idx - iterator._rcvd_idx
        for _ in range(iterator._prefetch_factor * iterator._num_workers - ahead):
            iterator._try_put_index()

    def _make_iterator(self) -> None:
        """Call `iter(loader)` with exactly the random draws that a failure-free run makes at this point."""
        view, source = self._view, self._source
        source.current = None
        source.epoch = self.epoch
        if view.num_workers == 0:
            self._iterator = iter(view)
            return
        install_sigchld_handler()
        self._deaths_seen = children_ended()
        generator = view.generator
        if self._reuses_seed and view._iterator is None:
            # In a failure-free run, persistent workers were started and seeded in an earlier epoch. PyTorch
            # also iterates the sampler twice when it starts workers, but only once when it reuses them.
            source.idle_iters = 1
            view.generator = torch.Generator()
        source.fixed_seed = self._seed if view.persistent_workers else None
        try:
            self._iterator = iter(view)
        finally:
            view.generator = generator
        self._seed = source.seed

    def _make_view(self) -> Any:
        """Return a shallow copy of the user's loader that uses the index source. The original is not
        modified.
        """
        view = copy.copy(self.loader)
        name = "batch_sampler" if self.loader.batch_sampler is not None else "sampler"
        view.__dict__[name] = self._source
        view.__dict__["_iterator"] = None
        if self.loader.num_workers > 0:
            view.__dict__["_get_iterator"] = lambda: WatchedIterator(view)
        return view


def _check_reiterable(samplers: list[Any]) -> None:
    for sampler in samplers:
        if hasattr(sampler, "__next__"):
            raise UsageError(
                f"The DataLoader's sampler is a {type(sampler).__name__}, which can be read only once. "
                "Pass an object whose __iter__ starts from the beginning."
            )
