"""Inspect and update samplers: nested samplers, epochs, ranks and random generators.

This uses duck typing, because many projects write their own DistributedSampler with the same attributes.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from typing import Any

from torch.utils.data import DataLoader, IterableDataset, RandomSampler, Sampler

from keepstep.errors import UsageError
from keepstep.worker.tensors.generators import is_generator

NO_BATCH = (
    "The data loader yields no batches. Check whether the dataset is empty or drop_last=True drops the "
    "only batch."
)
_PART_NAMES = ("batch_sampler", "sampler", "_sampler", "base_sampler", "data_source")
# Library classes that store the rank, by module.
_RANK_HOLDERS = {
    "accelerate.data_loader": ("BatchSamplerShard",),
    "accelerate.state": ("AcceleratorState", "PartialState"),
    "datasets.iterable_dataset": ("DistributedConfig",),
}


def sampler_chain(loader: Any) -> list[Any]:
    """Return the loader's batch sampler, its sampler and the samplers that they wrap, outermost first."""
    found: list[Any] = []
    queue = [loader.batch_sampler, loader.sampler]
    while queue:
        part = queue.pop(0)
        if part is None or isinstance(part, (list, tuple, range)) or any(part is other for other in found):
            continue
        if hasattr(part, "__getitem__"):  # a dataset, not a sampler
            continue
        found.append(part)
        queue += [getattr(part, name, None) for name in _PART_NAMES]
    return found


def batch_size_of(loader: Any) -> int | None:
    """Return the batch size that a loader's batch sampler declares, if any."""
    size = getattr(getattr(loader, "batch_sampler", None), "batch_size", None)
    return size if type(size) is int else None


def changed_batch_size(saved: int | None, loader: Any) -> str | None:
    """Describe how the loader's batch size differs from that of a saved position, if it is known to."""
    size = batch_size_of(loader)
    return f"the batch size changed from {saved} to {size}" if saved and size and saved != size else None


def own_generators(loader: Any, samplers: Sequence[Any]) -> list[Any]:
    """Return the distinct random generators that are attributes of the loader or its samplers."""
    found: list[Any] = []
    for owner in (loader, *samplers):
        for value in getattr(owner, "__dict__", {}).values():
            if is_generator(value) and not any(value is other for other in found):
                found.append(value)
    return found


def set_epoch(samplers: Sequence[Any], epoch: int) -> None:
    """Call `set_epoch(epoch)` on every sampler that has it."""
    for sampler in samplers:
        if callable(getattr(sampler, "set_epoch", None)):
            sampler.set_epoch(epoch)


def shards_by_rank(sampler: Any) -> bool:
    """Return whether `sampler` selects one rank's shard of the data."""
    return type(getattr(sampler, _rank_attribute(sampler), None)) is int and _num_shards(sampler) is not None


def _rank_attribute(sampler: Any) -> str:
    return "process_index" if "process_index" in getattr(sampler, "__dict__", ()) else "rank"


def _num_shards(sampler: Any) -> int | None:
    for name in ("num_replicas", "world_size", "num_processes"):
        if type(value := getattr(sampler, name, None)) is int:
            return value
    return None


def sharding_samplers(objects: Iterable[Any]) -> list[Any]:
    """Return the samplers, iterable datasets and library state among `objects` that select data by rank."""
    holders = tuple(
        getattr(sys.modules[module], name)
        for module, names in _RANK_HOLDERS.items()
        for name in names
        if hasattr(sys.modules.get(module), name)
    )
    # Accelerate keeps this state in the class, even while no instance exists.
    found = [kind() for kind in holders if kind.__name__ == "PartialState" and kind._shared_state]
    for one in objects:
        if issubclass(type(one), DataLoader):  # `type`, since isinstance triggers lazy modules and proxies
            found += sampler_chain(one)
        elif issubclass(type(one), Sampler):
            found.append(one)
        elif issubclass(type(one), holders) or IterableDataset in type(one).__mro__:
            found += [one] if _rank_attribute(one) in vars(one) else []
    # Accelerate's state objects share one __dict__, which must be changed only once.
    return list({id(getattr(one, "__dict__", one)): one for one in found if shards_by_rank(one)}.values())


def set_sampler_rank(
    samplers: Iterable[Any], old: int, new: int, world: int, *, hooked: bool = False
) -> None:
    """Switch each sampler from the data shard of rank `old` to that of rank `new`.

    Raises:
        UsageError: If the new shard cannot be inferred, unless `hooked` indicates that a user hook will set
            it.
    """
    for sampler in samplers:
        try:
            setattr(sampler, _rank_attribute(sampler), _infer_shard(sampler, old, new, world))
        except UsageError:
            if not hooked:
                raise


def _infer_shard(sampler: Any, old: int, new: int, world: int) -> int:
    """Infer the data shard of rank `new`. Ranks that share a shard are either consecutive or strided."""
    shard, num_shards = getattr(sampler, _rank_attribute(sampler)), _num_shards(sampler) or 1
    candidates = set()
    if num_shards <= world and world % num_shards == 0:
        if old // (world // num_shards) == shard:
            candidates.add(new // (world // num_shards))
        if old % num_shards == shard:
            candidates.add(new % num_shards)
    if len(candidates) != 1:
        raise UsageError(
            f"cannot infer the data shard of rank {new}: {type(sampler).__name__} uses shard {shard} "
            f"of {num_shards} on rank {old} of {world}. Set the sampler's rank in the function passed to "
            "init(on_rank_change=...)."
        )
    return int(candidates.pop())


def unsharded_warning(samplers: Sequence[Any], world_size: int) -> str | None:
    """Return a warning if several ranks would read the same data."""
    if world_size < 2 or any(shards_by_rank(sampler) for sampler in samplers):
        return None
    order = (
        "each in its own order"
        if any(isinstance(part, RandomSampler) for part in samplers)
        else "in the same order"
    )
    return (
        f"the data loader does not shard by rank, so all {world_size} ranks read every sample, "
        f"{order}. Use torch.utils.data.DistributedSampler unless this is intended."
    )
