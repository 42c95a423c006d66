"""What samplers have in common under the names people give it: parts, epochs, ranks, generators.

Duck typing on purpose: many projects write their own DistributedSampler with the same attributes.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from typing import Any

from torch.utils.data import DataLoader, IterableDataset, RandomSampler, Sampler

from keepstep.errors import UsageError
from keepstep.trainer.state.generators import is_generator

NO_BATCH = "the data loader yields no batch at all: is the dataset empty, or drop_last too strict?"
_PART_NAMES = ("batch_sampler", "sampler", "_sampler", "base_sampler", "data_source")
# Library classes that store the rank, by module.
_RANK_HOLDERS = {
    "accelerate.data_loader": ("BatchSamplerShard",),
    "accelerate.state": ("AcceleratorState", "PartialState"),
    "datasets.iterable_dataset": ("DistributedConfig",),
}


def sampler_chain(loader: Any) -> list[Any]:
    """Batch sampler, sampler and the samplers they wrap, outermost first, each once."""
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


def own_generators(loader: Any, samplers: Sequence[Any]) -> list[Any]:
    """Random generators that the loader or its samplers hold as attributes, each once."""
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
    """True when the sampler serves one rank's share."""
    return type(getattr(sampler, _rank_attribute(sampler), None)) is int and _shares(sampler) is not None


def _rank_attribute(sampler: Any) -> str:
    return "process_index" if "process_index" in getattr(sampler, "__dict__", ()) else "rank"


def _shares(sampler: Any) -> int | None:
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
        if issubclass(type(one), DataLoader):  # `type`, since isinstance wakes up lazy modules and proxies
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
    """Give each of these sharding samplers the share of rank `new`.

    Raises UsageError when that cannot be told from the share of rank `old`, unless a hook of the script follows.
    """
    for sampler in samplers:
        try:
            setattr(sampler, _rank_attribute(sampler), _share_of(sampler, old, new, world))
        except UsageError:
            if not hooked:
                raise


def _share_of(sampler: Any, old: int, new: int, world: int) -> int:
    """Ranks of one data-parallel share are either neighbours or a stride apart."""
    share, shares = getattr(sampler, _rank_attribute(sampler)), _shares(sampler) or 1
    guesses = set()
    if shares <= world and world % shares == 0:
        if old // (world // shares) == share:
            guesses.add(new // (world // shares))
        if old % shares == share:
            guesses.add(new % shares)
    if len(guesses) != 1:
        raise UsageError(
            f"{type(sampler).__name__} serves share {share} of {shares} at rank {old} of {world}; which one rank "
            f"{new} needs cannot be told: set it in the function given to init(on_rank_change=...)"
        )
    return int(guesses.pop())


def lone_sampler_warning(samplers: Sequence[Any], world_size: int) -> str | None:
    """One sentence when several ranks would be served the same data."""
    if world_size < 2 or any(shards_by_rank(sampler) for sampler in samplers):
        return None
    order = "in an order of its own" if any(isinstance(part, RandomSampler) for part in samplers) else "alike"
    return (
        f"the data loader does not shard by rank: every one of the {world_size} ranks goes through all samples, "
        f"{order}; use torch.utils.data.DistributedSampler unless that is meant"
    )
