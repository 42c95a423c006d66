"""Find the modules and the collections of tensors that a script's variables lead to, such as weight averages.

Both modes search once for each save, so a step costs nothing. The search runs none of the script's code.
"""

from __future__ import annotations

import functools
import gc
import re
import sys
import traceback
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import islice
from types import CellType, FrameType, FunctionType, MethodType, ModuleType
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from keepstep.system.attributes import attributes_of
from keepstep.system.code_origin import CodeOrigin, origin_of

MAX_REFERENCES = 500_000
MAX_ITEMS = 256  # that are searched in a list or dict. A longer one holds data.
MAX_TENSORS = 100_000  # in a collection of weights
_MAX_NAME_CHARS = 100  # a name becomes that of a file

_MODULE_INTERNALS = frozenset(vars(nn.Module())) - {"_forward_hooks", "_forward_pre_hooks"}
# Only their names tell the gradients that a library keeps, such as DeepSpeed's `all_grad_tensors`, from weights.
_GRADIENTS = re.compile(r"(?<![a-z])grad(ient)?s?(?![a-z])\w*[.\d]*$")
_SKIPPED_PACKAGES = ("keepstep.", "logging.", "torch._", "torch.distributed.", "torch.fx.")

_Variable = tuple[str, Any]


class WeightSearch:
    """A breadth-first search. Its results keep the script's objects alive, so do not store it.

    Attributes:
        modules: The modules that are part of no other, by a path such as "trainer.callbacks.0.ema".
        collections: The tensors of each list, tuple or dict that has some, by its path and then by their keys.
        is_complete: False if the search has stopped at `MAX_REFERENCES`, or within a container of modules.
    """

    def __init__(self) -> None:
        self.modules: dict[str, nn.Module] = {}
        self.collections: dict[str, dict[str, Tensor]] = {}
        self.is_complete = True
        self._seen: dict[int, object] = {}
        self._submodules: set[int] = set()
        self._references = 0

    def search_thread(self, thread_id: int, variables_of: Callable[[FrameType], Mapping[str, Any]]) -> None:
        """Search from the variables of a thread's frames, and from the globals of the script's modules."""
        # The first path to an object names it, and the script's own names say more than `self` or a library's.
        # Outer frames come first, because they are the same wherever a failure has stopped the script.
        others: list[_Variable] = []
        for frame in _frames(thread_id):
            is_script = _is_script(frame.f_globals)
            preferred = list(frame.f_globals.copy().items()) if is_script else []
            for name, value in variables_of(frame).items():
                (preferred if is_script and name != "self" else others).append((name, value))
            self.search(preferred)
        for module in list(sys.modules.values()):
            if type(module) is ModuleType and _is_script(vars(module)):
                others += vars(module).copy().items()
        self.search(others)

    def search(self, variables: Iterable[_Variable]) -> None:
        """Add what these names and values lead to."""
        pending = deque((name, value) for name, value in variables if not name.startswith("__"))
        while pending:
            path, value = pending.popleft()
            if id(value) in self._seen:
                continue
            self._seen[id(value)] = value
            self._collect(path, value)
            if _hides_modules(value):
                self.is_complete = False
            if self._references > MAX_REFERENCES:
                self.is_complete = False
                continue
            for key, child in _children(value):
                self._references += 1
                if gc.is_tracked(child) and id(child) not in self._seen:
                    pending.append((path if key is None else f"{path}.{key}"[-_MAX_NAME_CHARS:], child))
        self.modules = {
            path: module for path, module in self.modules.items() if id(module) not in self._submodules
        }

    def copies_of(self, weights: Collection[Tensor]) -> dict[str, dict[str, Tensor]]:
        """Return the collections whose tensors have the shapes of some of the `weights`, or of their shards."""
        weights = [tensor for tensor in weights if _has_shape(tensor)]
        shapes = Counter(tensor.shape for tensor in weights)
        shapes |= Counter(getattr(tensor, "_local_tensor", tensor).shape for tensor in weights)
        copies = {}
        for path, tensors in self.collections.items():
            own = Counter(
                tensor.shape for tensor in tensors.values() if tensor.ndim and tensor.is_floating_point()
            )
            # A single tensor often has a weight's shape by chance.
            if own and own <= shapes and own.total() >= min(2, len(weights)) and not _GRADIENTS.search(path):
                copies[path] = tensors
        return copies

    def _collect(self, path: str, value: Any) -> None:
        while path in self.modules or path in self.collections:
            path += "_"
        if issubclass(type(value), nn.Module):
            self.modules[path] = value
            self._submodules.update(id(child) for _, child in _submodules_of(value))
        elif any(issubclass(type(item), Tensor) for _, item in _items(value, MAX_ITEMS)):
            items = _items(value, MAX_TENSORS)
            self.collections[path] = {key: item for key, item in items if _has_shape(item)}


def _frames(thread_id: int) -> list[FrameType]:
    """Return a thread's frames from the outermost on, without those of Keepstep and of Python's library."""
    return [
        frame
        for frame, _ in traceback.walk_stack(sys._current_frames()[thread_id])
        if origin_of(frame.f_code.co_filename) in (CodeOrigin.SCRIPT, CodeOrigin.INSTALLED)
    ][::-1]


def _is_script(namespace: Mapping[str, Any]) -> bool:
    file = namespace.get("__file__")
    return namespace.get("__name__") == "__main__" or (
        type(file) is str and origin_of(file) is CodeOrigin.SCRIPT
    )


def _has_shape(value: Any) -> bool:
    return issubclass(type(value), Tensor) and not nn.parameter.is_lazy(value) and not value.is_nested


def _submodules_of(module: nn.Module) -> list[_Variable]:
    return list(attributes_of(module).get("_modules", {}).items())


def _items(value: Any, limit: int) -> list[_Variable]:
    """Return the first items of a container with their keys. Other objects have none."""
    kind = type(value)
    if issubclass(kind, dict):
        items = enumerate(list(islice(dict.items(value), limit)))
        return [(key if type(key) is str else str(index), item) for index, (key, item) in items]
    base: Any
    for base in (list, tuple, deque, set):
        if issubclass(kind, base):
            return [
                (str(index), item) for index, item in enumerate(list(islice(base.__iter__(value), limit)))
            ]
    return []


def _hides_modules(value: Any) -> bool:
    """Return whether a container has modules among its first items, and more items than are searched."""
    items = _items(value, MAX_ITEMS + 1)
    return len(items) > MAX_ITEMS and any(issubclass(type(item), nn.Module) for _, item in items)


def _children(value: Any) -> Iterator[tuple[str | None, Any]]:
    """Yield what an object refers to. A key of None adds nothing to the path."""
    kind = type(value)
    if kind is CellType:
        yield from ((None, content) for content in gc.get_referents(value))
    elif kind is MethodType:
        yield None, value.__self__
    elif kind is FunctionType:
        yield from zip(value.__code__.co_freevars, value.__closure__ or (), strict=True)
        yield "defaults", value.__defaults__
    elif kind is functools.partial:
        yield from ((None, part) for part in (value.func, value.args, value.keywords))
    elif issubclass(kind, type):
        if _is_script(attributes_of(sys.modules.get(str(vars(value).get("__module__"))))):
            yield from list(vars(value).items())
    elif issubclass(kind, nn.Module):
        yield from _submodules_of(value)
        yield from (item for item in attributes_of(value).items() if item[0] not in _MODULE_INTERNALS)
    elif issubclass(kind, Optimizer):
        yield from (item for item in attributes_of(value).items() if item[0] not in ("state", "param_groups"))
    elif not issubclass(kind, Tensor | ModuleType) and not f"{kind.__module__}.".startswith(
        _SKIPPED_PACKAGES
    ):
        yield from _items(value, MAX_ITEMS)
        yield from attributes_of(value).items()
