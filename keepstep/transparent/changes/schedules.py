"""Gives a merged snapshot the learning rates that its changed schedules have at the saved step.

Most schedulers derive each rate from the previous one, so new settings alone would continue from the old rate.
Copies of the warm-up's schedulers are therefore stepped to the saved position, with the old settings and with the new.
"""

from __future__ import annotations

import copy
import inspect
from collections import Counter
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

from torch import Tensor
from torch.optim.lr_scheduler import LambdaLR, LRScheduler

from keepstep.errors import UsageError
from keepstep.transparent.changes.merge import HeapMerge
from keepstep.transparent.changes.positions import attribute, reachable
from keepstep.transparent.changes.report import ChangeKind, plain_value
from keepstep.transparent.changes.review import SetupCauses
from keepstep.transparent.changes.usage import is_script_code, mentioned_names
from keepstep.transparent.changes.versions import ABSENT, HeapVersions, NodeVersions, node_of
from keepstep.transparent.snapshot.images.fields import BoxChildren, BoxMeta
from keepstep.transparent.snapshot.images.image import Image
from keepstep.transparent.snapshot.images.nodes import edges
from keepstep.worker.process.heap import tracked_objects
from keepstep.worker.tensors.schedules import position_of, step_to

_CONTAINERS = {
    "builtins.list": list,
    "builtins.tuple": tuple,
    "builtins.dict": dict,
    "collections.Counter": Counter,
}
_MAX_DEPTH = 3

# Groups and schedulers' attributes, by the `id()` of the warm-up's own dict.
States = dict[int, dict[str, Any]]


def replay_schedules(merge: HeapMerge, versions: HeapVersions, causes: SetupCauses, edited: set[str]) -> None:
    """Update the schedules that the merge has changed, or refuse. `edited` names the edited functions."""
    by_optimizer: dict[int, list[Any]] = {}
    for found in tracked_objects():
        if issubclass(type(found), LRScheduler) and id(vars(found)) in versions.saved_keys:
            groups = getattr(getattr(found, "optimizer", None), "param_groups", ())
            if (
                groups
                and all(id(group) in versions.saved_keys for group in groups)
                and not _needs_metric(found)
            ):
                by_optimizer.setdefault(id(groups[0]), []).append(found)
    order = {found.new: index for index, found in enumerate(versions.common.values())}
    for schedulers in by_optimizer.values():
        schedulers.sort(key=lambda scheduler: order[id(vars(scheduler))])  # equal on all ranks
        try:
            _ScheduleReplay(merge, versions, schedulers).run(causes, edited)
        except UsageError as error:
            merge.report.refuse(str(error))


def _needs_metric(scheduler: LRScheduler) -> bool:
    try:
        inspect.signature(scheduler.step).bind()
    except TypeError:
        return True
    return False


class _ScheduleReplay:
    """The warm-up's schedulers of one optimizer, including those within others."""

    def __init__(self, merge: HeapMerge, versions: HeapVersions, schedulers: list[Any]) -> None:
        self._merge = merge
        self._versions = versions
        self._schedulers = schedulers
        inner = {id(part) for scheduler in schedulers for part in getattr(scheduler, "_schedulers", ())}
        self._outermost = [scheduler for scheduler in schedulers if id(scheduler) not in inner]
        self._groups = schedulers[0].optimizer.param_groups
        states = (*self._groups, *(scheduler.__dict__ for scheduler in schedulers))
        self._own: States = {id(state): state for state in states}

    def _found(self, key: int) -> NodeVersions:
        return self._versions.common[self._versions.saved_keys[key]]

    def run(self, causes: SetupCauses, edited: set[str]) -> None:
        """Raises UsageError."""
        versions = self._versions
        changes = [change for change in self._merge.changes.values() if change.kind is not ChangeKind.CLOCK]
        held = reachable(versions.saved, [[self._found(key).saved] for key in self._own])
        names = set(self._names_in_functions())
        has_new_values = any(
            change.holder.saved in held and change.name != "weight_decay" for change in changes
        )
        has_new_function = not names.isdisjoint({*edited, *(change.name for change in changes)})
        if not (has_new_values or has_new_function):
            return
        path = versions.path(self._found(id(vars(self._outermost[0]))))
        if any(isinstance(group["lr"], Tensor) for group in self._groups):
            if self._is_formula:  # its next step computes the rate anew
                return
            raise UsageError(
                f"{path} has changed, but a learning rate that is a tensor keeps its saved value"
            )
        # The warm-up has not trained, so a function that reads the script's progress would give a wrong rate here.
        # It is called again at the scheduler's next step.
        if (names & versions.counters) - {name for state in self._own.values() for name in state}:
            return
        if causes.own_files and not self._is_formula:
            raise UsageError(f"{path} has changed, but its state may come from {causes.own_files[0]}")
        saved = {key: _plain_items(versions.saved, self._found(key).saved) for key in self._own}
        first = {key: _plain_items(versions.first, self._found(key).first) for key in self._own}
        positions = list(map(position_of, self._copies(saved)[0]))
        new = self._stepped({key: _plain_items(versions.new, key) for key in self._own}, positions)
        # The old functions are gone. The saved rates are their results, unless something else has set those.
        last_rates = saved[id(vars(self._outermost[0]))].get("_last_lr")
        is_untouched = len(self._outermost) == 1 and last_rates == [
            saved[id(group)].get("lr") for group in self._groups
        ]
        old = saved if names and is_untouched else self._stepped(first, positions)
        for key, state in saved.items():
            for name, value in state.items():
                was, now = old[key].get(name, ABSENT), new[key].get(name, ABSENT)
                is_scheduled = was != first[key].get(name) or now != self._own[key].get(name)
                if is_scheduled and name in first[key] and now is not ABSENT:
                    self._resolve(self._found(key), name, value, was, now)

    @property
    def _is_formula(self) -> bool:
        """Whether the rate depends on the position alone."""
        return len(self._schedulers) == 1 and type(self._schedulers[0]) is LambdaLR

    def _names_in_functions(self) -> Iterator[str]:
        """Yield the names of and in the functions that the script has given to the schedulers."""
        for scheduler in self._schedulers:
            given = [*getattr(scheduler, "lr_lambdas", ()), getattr(scheduler, "_scale_fn_custom", None)]
            for function in filter(None, given):
                yield getattr(function, "__name__", "__call__")
            for function in filter(None, (*given, scheduler.get_lr)):
                function = getattr(function, "func", function)
                function = function if hasattr(function, "__code__") else function.__call__
                if hasattr(function, "__code__") and is_script_code(function.__code__):
                    yield function.__name__
                    yield from mentioned_names(function.__code__, function.__globals__)

    def _copies(self, values: States) -> tuple[list[Any], States]:
        """Return copies of the outermost schedulers that have `values`, and the states of all copies."""
        states = {key: state | copy.deepcopy(values[key]) for key, state in self._own.items()}
        original = self._schedulers[0].optimizer
        optimizer = SimpleNamespace(
            param_groups=[states[id(group)] for group in self._groups],
            defaults=getattr(original, "defaults", {}),
            step=None,
        )
        copies = {id(scheduler): object.__new__(type(scheduler)) for scheduler in self._schedulers}
        for scheduler in self._schedulers:
            state = copies[id(scheduler)].__dict__ = states[id(vars(scheduler))]
            state.update({name: copies[id(value)] for name, value in state.items() if id(value) in copies})
            state["optimizer"] = optimizer
            if not all(id(part) in copies for part in state.get("_schedulers", ())):
                raise UsageError(f"{type(scheduler).__name__} consists of other schedulers now")
            if "_schedulers" in state:
                state["_schedulers"] = [copies[id(part)] for part in state["_schedulers"]]
        return [copies[id(scheduler)] for scheduler in self._outermost], states

    def _stepped(self, values: States, positions: list[int]) -> States:
        schedulers, states = self._copies(values)
        if self._is_formula:
            skipped = positions[0] - 1 - schedulers[0].last_epoch
            schedulers[0].last_epoch += skipped
            schedulers[0]._step_count += skipped
        step_to(schedulers, positions)
        return states

    def _resolve(self, holder: NodeVersions, name: str, saved: Any, old: Any, new: Any) -> None:
        if old == new:
            value = saved
        elif saved in (old, new):
            value = new
        elif name == "lr" and old:
            value = saved * (new / old)  # keeps the reductions by a metric or by the script
        elif name in ("_last_lr", "_step_count", "T_cur"):  # they differ if the script calls `step(epoch)`
            value = saved
        else:
            path = self._versions.path(holder, ("key", name))
            raise UsageError(f"{path} follows a changed schedule, but the script has set it too")
        self._merge.set_scheduled(holder, name, saved, value)


def _plain_items(image: Image, key: int) -> dict[str, Any]:
    """Return the items of a dict that are numbers, texts or small containers of those."""
    labels = edges(image.table[key], image.table)
    items = {
        label[1]: _plain(image, attribute(image, [key], label[1])) for label in labels if label[0] == "key"
    }
    return {name: value for name, value in items.items() if value is not ABSENT}


def _plain(image: Image, child: Any, depth: int = 0) -> Any:
    node = node_of(image, child)
    if node is None or node.kind != "box" or node.name not in _CONTAINERS or depth == _MAX_DEPTH:
        return plain_value(image, child)
    items = [_plain(image, item, depth + 1) for item in BoxChildren.of(node).items]
    if any(item is ABSENT for item in items):
        return ABSENT
    is_mapping = BoxMeta.of(node).base == "dict"
    return _CONTAINERS[node.name](dict(zip(items[::2], items[1::2], strict=True)) if is_mapping else items)
