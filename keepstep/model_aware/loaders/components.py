"""Find the objects that make up a data pipeline, without importing the libraries that define them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, IterableDataset

from keepstep.model_aware.loaders.samplers import sampler_chain, set_epoch

MAX_COMPONENTS = 4096
MAX_CONTAINER_ITEMS = 256  # a longer list holds samples, not datasets


def is_instance(value: Any, package: str, name: str) -> bool:
    """Return whether `value` is an instance of the class `name` of `package`."""
    return any(
        kind.__name__ == name and kind.__module__.partition(".")[0] == package for kind in type(value).__mro__
    )


def is_torch_loader(value: Any) -> bool:
    """Like isinstance, but false for Accelerate's wrappers, which override `__class__`."""
    return issubclass(type(value), DataLoader)


def is_map_loader(value: Any) -> bool:
    """Return whether `value` is a DataLoader over a map-style dataset."""
    return is_torch_loader(value) and not isinstance(value.dataset, IterableDataset)


def is_prepared(value: Any) -> bool:
    """Return whether `value` is a loader returned by `Accelerator.prepare`."""
    return is_instance(value, "accelerate", "DataLoaderAdapter")


def is_hf_stream(value: Any) -> bool:
    """Return whether `value` is a Hugging Face streaming dataset."""
    return is_instance(value, "datasets", "IterableDataset")


def is_stateful(value: Any) -> bool:
    """Return whether `value` has `state_dict` and `load_state_dict`."""
    return all(callable(getattr(value, name, None)) for name in ("state_dict", "load_state_dict"))


def attributes(value: Any) -> dict[str, Any]:
    """Return the instance dictionary, or an empty one. A proxy gives that of the object behind it."""
    found = getattr(value, "__dict__", None)
    return found if isinstance(found, dict) else {}


def components(loader: Any) -> list[Any]:
    """Return `loader` and the loaders, datasets, samplers and collators that it holds, outermost first."""
    found, seen = [loader], {id(loader)}
    for owner in found:
        for name, value in attributes(owner).items():
            if name == "_iterator":
                continue
            for item in _items(value):
                wanted = name == "collate_fn" or _is_pipeline_stage(item)
                if wanted and id(item) not in seen and len(found) < MAX_COMPONENTS:
                    seen.add(id(item))
                    found.append(item)
    return found


def _items(value: Any) -> list[Any]:
    if type(value) in (list, tuple, dict) and len(value) <= MAX_CONTAINER_ITEMS:
        return list(value.values() if type(value) is dict else value)
    return [value]


def _is_pipeline_stage(value: Any) -> bool:
    kind = type(value)
    if issubclass(kind, (Tensor, nn.Module, type)):
        return False
    return (issubclass(kind, Dataset) or hasattr(kind, "__iter__")) and bool(attributes(value))


def epoch_setter(loader: Any) -> Callable[[int], None]:
    """Return a function that calls `set_epoch` where a training loop would.

    Prepared loaders and Hugging Face streams count on from the epoch that the script gave them.
    """
    if is_instance(loader, "tqdm", "tqdm"):
        return epoch_setter(loader.iterable)
    targets = [loader]
    if is_torch_loader(loader):
        if type(loader).__iter__ is DataLoader.__iter__ or not hasattr(loader, "set_epoch"):
            targets = [loader.dataset] if isinstance(loader.dataset, IterableDataset) else []
        targets += sampler_chain(loader)
    elif not is_prepared(loader) and hasattr(loader, "sampler") and hasattr(loader, "batch_sampler"):
        targets += sampler_chain(loader)
    first = max(map(_first_epoch, targets), default=0)
    return lambda epoch: set_epoch(targets, first + epoch)


def _first_epoch(target: Any) -> int:
    if is_prepared(target):
        return int(target.iteration)
    return int(target.epoch) if is_hf_stream(target) else 0
