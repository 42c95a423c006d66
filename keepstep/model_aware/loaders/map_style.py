"""A cursor over a map-style DataLoader that another process can resume in the middle of an epoch.

It yields the same batches as `for batch in loader`, epoch after epoch. To resume, it reruns the samplers with
the random state from the start of the epoch and skips indices without loading their data. The caller is
responsible for saving the position and for restoring the current random state.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from keepstep.core.text import counted
from keepstep.errors import UsageError
from keepstep.model_aware import script_files
from keepstep.model_aware.loaders.base import DataCursor
from keepstep.model_aware.loaders.components import epoch_setter
from keepstep.model_aware.loaders.epoch_split import (
    RESIZABLE,
    EpochResize,
    EpochSplit,
    epoch_order,
    sharding_sampler,
    split_of,
)
from keepstep.model_aware.loaders.generators import with_pipeline_generators
from keepstep.model_aware.loaders.indices import IndexSource, digest_of
from keepstep.model_aware.loaders.loader_workers import (
    LoaderWorkerDeath,
    WatchedIterator,
    children_ended,
    install_sigchld_handler,
)
from keepstep.model_aware.loaders.samplers import (
    NO_BATCH,
    batch_size_of,
    changed_batch_size,
    own_generators,
    sampler_chain,
    unsharded_warning,
)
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
        self._split: tuple[Any, ...] | None = None  # the EpochSplit of the batches that `batch` counts
        self._batch_size: int | None = None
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
            if self._view.num_workers:
                script_files.note_delivery(self._source.name_of(self.batch))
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
        if self.batch == 0 and not self._source.offset:
            raise UsageError(NO_BATCH)
        self.epoch += 1
        self.batch = self._source.offset = 0
        self._started = False
        if self._view._iterator is None:
            self._iterator = None

    # ---- restoring ------------------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        """Return the position as plain data. Takes under 10 us if the loader has no generators."""
        return {
            "epoch": self.epoch,
            "batch": self.batch,
            "served": self.batches_served,
            "started": self._started,
            "seed": self._seed,
            "seed_is_older": self._reuses_seed,
            "trail": self._digest,
            "offset": self._source.offset,
            "split": self._split,
            "batch_size": self._batch_size,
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
        self._source.offset, self._split = state.get("offset", 0), state.get("split")
        if self._started:
            try:
                self._rebuild(verify)
            except UsageError:
                if change := changed_batch_size(state.get("batch_size"), self.loader):
                    raise UsageError(
                        f"{change}. Change it back: another size requires {RESIZABLE}."
                    ) from None
                raise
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
        self.epoch = self.batch = self.batches_served = self._digest = self._source.offset = 0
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
        split = split_of(source.sampler)
        self._split, self._batch_size = split and tuple(split), batch_size_of(self.loader)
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
            view.__dict__["collate_fn"] = functools.partial(script_files.collate_and_flush, view.collate_fn)
        return view

    # ---- another world size or batch size -------------------------------------------------------

    def why_not_resizable(self) -> str | None:
        if split_of(self._source.sampler) is not None:
            return None
        name = type(sharding_sampler(self._source.sampler)).__name__
        return f"the position of the {name} cannot be divided among other ranks. That requires {RESIZABLE}"

    def resized(
        self, state: dict[str, Any], saved_ranks: int, ranks: int, log: Callable[[str], None]
    ) -> dict[str, Any]:
        if "trail" not in state:
            raise UsageError("the saved data position is not that of a DataLoader over a map-style dataset")
        offset = state.get("offset", 0)
        if split_of(self._source.sampler) is not None:
            self._set_epoch(state["epoch"])  # it may also set the batch size
        if (split := split_of(self._source.sampler)) is None:
            if offset:
                raise UsageError(
                    f"epoch {state['epoch']} was resized, so the rest of it requires {RESIZABLE}"
                )
            return state
        saved = EpochSplit(*state["split"]) if state.get("split") else None
        if saved_ranks == ranks and (saved is None or saved.global_batch == split.global_batch):
            return state
        shards, uneven = divmod(split.shards * saved_ranks, ranks)
        if uneven or (saved is not None and saved.shards != shards):
            raise UsageError(
                f"the sampler's num_replicas is {split.shards}, but it must change in proportion to the world size"
            )
        if saved is not None and saved.samples != split.samples:
            raise UsageError(f"the dataset had {saved.samples} samples, but now has {split.samples}")
        saved = self._verified_split(state, [saved] if saved else _likely_splits(split, shards))
        offset = min(offset + state["batch"] * saved.global_batch, split.samples)
        log(_describe_rest(state["epoch"], split.samples - offset, saved, split))
        self.epoch_resize = EpochResize.between(
            saved, split, epoch=state["epoch"], offset=offset, epochs=self.epochs
        )
        fresh = {"batch": 0, "trail": 0, "started": False, "seed": None, "seed_is_older": False}
        return state | fresh | {"offset": offset, "split": tuple(split)}

    def _verified_split(self, state: Mapping[str, Any], candidates: list[EpochSplit]) -> EpochSplit:
        """Return the candidate with which this loader's order gives a rank the batches that `state` has seen."""
        order = epoch_order(self._source.sampler)[state.get("offset", 0) :]
        for split in candidates:
            consumed = order[: state["batch"] * split.global_batch]
            digests = (digest_of(split.batches(consumed, shard)) for shard in range(split.shards))
            if not state["batch"] or state["trail"] in digests:
                return split
        unchanged = "seed" if state.get("split") else "seed, and the batch size per rank or in total"
        raise UsageError(
            f"{self._source.name} does not repeat the saved batches of epoch {state['epoch']}, so the remaining "
            f"samples are unknown. Keep the dataset, the sampler and its {unchanged}"
        )


def _likely_splits(split: EpochSplit, shards: int) -> list[EpochSplit]:
    """Guess the split of a checkpoint from release 0.2.0, which lacks it: the local or global batch was kept."""
    total = split.global_batch
    sizes = {
        total // split.shards,
        *range((total - split.shards) // shards, (total + split.shards) // shards + 1),
    }
    return [
        split._replace(shards=shards, global_batch=size * shards, equalize=split.equalize or "pad")
        for size in sorted(sizes)
        if size > 0
    ]


def _describe_rest(epoch: int, rest: int, saved: EpochSplit, split: EpochSplit) -> str:
    text = f"epoch {epoch} continues with its remaining {counted(rest, 'sample')}"
    if extra := split.length(rest) - rest:
        text += f", of which padding repeats {extra}" if extra > 0 else f", of which drop_last omits {-extra}"
    if saved.global_batch == split.global_batch:
        return text
    return (
        f"warning: the global batch changes from {saved.global_batch} to {split.global_batch} samples; {text}"
    )


def _check_reiterable(samplers: list[Any]) -> None:
    for sampler in samplers:
        if hasattr(sampler, "__next__"):
            raise UsageError(
                f"The DataLoader's sampler is a {type(sampler).__name__}, which can be read only once. "
                "Pass an object whose __iter__ starts from the beginning."
            )
