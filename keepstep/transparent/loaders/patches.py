"""Makes new multi-process iterators start their workers through a `WorkerPool`."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.utils.data import _utils
from torch.utils.data.dataloader import _BaseDataLoaderIter

from keepstep.patching.pytorch import torch_patches
from keepstep.transparent.loaders import scope
from keepstep.transparent.loaders.handles import Handle, HandleContext
from keepstep.transparent.loaders.pool import WorkerPool
from keepstep.transparent.loaders.prefetching import discovery
from keepstep.transparent.loaders.rules import ContextRule, HandleRule, SourceRule
from keepstep.transparent.loaders.shared_values import SharedValue, SharedValueRule
from keepstep.transparent.loaders.worker import is_known_loop
from keepstep.transparent.snapshot import register_rule

ITERATORS = frozenset(
    {
        "torch.utils.data.dataloader._MultiProcessingDataLoaderIter",
        "torchdata.stateful_dataloader.stateful_dataloader._StatefulMultiProcessingDataLoaderIter",
    }
)


def install(applies: Callable[[], bool] = lambda: True) -> None:
    """Patch the iterators of PyTorch and, whenever it is imported, torchdata. `applies` is asked per iterator."""
    register_rule(WorkerPool, SourceRule())
    register_rule(Handle, HandleRule())
    register_rule("multiprocessing.context.BaseContext", ContextRule())
    register_rule(SharedValue, SharedValueRule())
    scope.in_rank = applies
    discovery.install()

    def on_subclass(cls: type, /, **options: Any) -> None:
        super(_BaseDataLoaderIter, cls).__init_subclass__(**options)  # type: ignore[misc]
        _patch(cls)

    torch_patches.assign(_BaseDataLoaderIter, "__init_subclass__", classmethod(on_subclass))
    for cls in _subclasses(_BaseDataLoaderIter):
        _patch(cls)


def _subclasses(cls: type) -> Iterator[type]:
    subclasses: list[type] = cls.__subclasses__()
    for subclass in subclasses:
        yield subclass
        yield from _subclasses(subclass)


def _patch(cls: Any) -> None:
    if f"{cls.__module__}.{cls.__qualname__}" not in ITERATORS:
        return
    # An iterator of an unknown version stays as it is, and snapshots report its processes as a problem.
    loop = getattr(sys.modules[cls.__module__], "_worker_loop", _utils.worker._worker_loop)
    if not is_known_loop(loop):
        return
    original = cls.__init__

    @functools.wraps(original)
    def init(self: Any, loader: Any, *args: Any, **kwargs: Any) -> None:
        context = loader.multiprocessing_context or torch.multiprocessing
        is_standard = (
            context is torch.multiprocessing or type(context).__module__ == "multiprocessing.context"
        )
        if not is_standard or not scope.in_rank():
            original(self, loader, *args, **kwargs)
            return
        device = _pin_device(loader)
        pool = WorkerPool(context.get_start_method(), device, in_order=loader.in_order)
        original(
            self, _LoaderView(loader, HandleContext(pool), pool_pins=device is not None), *args, **kwargs
        )
        # PyTorch registers the workers under the iterator's address, which a restore does not preserve.
        _utils.signal_handling._remove_worker_pids(id(self))
        self._worker_pids_set = False
        assert pool.processes is not None
        pool.processes.watch()

    torch_patches.assign(cls, "__init__", init)


def _pin_device(loader: Any) -> str | None:
    if not loader.pin_memory or not torch.accelerator.is_available():
        return None
    device = torch.accelerator.current_accelerator()
    return None if device is None or device.type == "mps" else device.type


class _LoaderView:
    """The loader as its iterator's constructor sees it."""

    def __init__(self, loader: Any, context: HandleContext, *, pool_pins: bool) -> None:
        self._loader = loader
        self.multiprocessing_context = context
        self.pin_memory = loader.pin_memory and not pool_pins

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)
