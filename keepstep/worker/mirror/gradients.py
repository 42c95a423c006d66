"""Send each group's gradients as soon as backward has produced them.

The script may change them before the update. At the commit barrier, what was sent is multiplied by the factor
that clipping or unscaling appears to have applied, and compared with the final gradients. A group that differs is
sent again.
"""

from __future__ import annotations

import functools
import operator
import threading
from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping
from itertools import repeat
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from keepstep.worker.mirror.gradient_comparison import SentGroup, verified_factors
from keepstep.worker.mirror.gradient_entries import GradientEntries, GroupPlan
from keepstep.worker.mirror.layout import MirrorLayout
from keepstep.worker.mirror.shard.shard import Shard, dense_gradients
from keepstep.worker.mirror.transport.entries import EntryFormat, EntryTensors
from keepstep.worker.mirror.transport.staging import gains_from_early_copy
from keepstep.worker.mirror.transport.uplink import Uplink
from keepstep.worker.process.columns import run_all

_HOOK_TABLE = operator.attrgetter("_post_accumulate_grad_hooks")
_REQUIRES_GRAD = operator.attrgetter("requires_grad")
_IS_CPU = operator.attrgetter("is_cpu")

MAX_MISSES = 3  # consecutive steps in which a group was sent in vain, before it waits for the barrier


class _Sent(NamedTuple):
    key: str
    format: EntryFormat
    payload: Tensor  # a copy, on the gradients' device if that had room


class FinishedGradients(NamedTuple):
    """The gradients of an update, by group.

    Attributes:
        logged: The key and factor of those that backward has sent correctly.
        missing: The entries of the others.
    """

    logged: dict[int, tuple[str, float]]
    missing: dict[int, EntryTensors]


class _Hooks:
    """The hooks for the parameters that a shard has now. They go onto all of them, and off again, in bulk."""

    def __init__(self, parameters: Mapping[str, Tensor], callback: Callable[[str, Tensor], None]) -> None:
        self._candidates = list(parameters.values())
        self._conditions = self._current_conditions()
        self.parameters = {
            name: parameter
            for name, parameter in parameters.items()
            if parameter.requires_grad and not _is_offloaded(parameter)
        }
        self._functions = [functools.partial(callback, name) for name in self.parameters]
        self._key = f"keepstep mirror {id(self)}"  # a number from PyTorch's counter would shift the script's

    def fit(self, parameters: list[Tensor]) -> bool:
        is_same = all(map(operator.is_, parameters, self._candidates))
        return is_same and self._current_conditions() == self._conditions

    def add(self) -> None:
        tables = list(map(_HOOK_TABLE, self.parameters.values()))
        if None in tables:
            tables = list(map(_hooks_of, self.parameters.values()))
        run_all(map(operator.setitem, tables, repeat(self._key), self._functions))

    def remove(self) -> None:
        tables = filter(None, map(_HOOK_TABLE, self.parameters.values()))
        run_all(map(operator.methodcaller("pop", self._key, None), tables))

    def _current_conditions(self) -> list[bool]:
        return [*map(_REQUIRES_GRAD, self._candidates), *map(_IS_CPU, self._candidates)]


class GradientLog:
    """Sends the gradients of one layout.

    Args:
        guarded: Runs a function and handles its errors, which must not reach backward.

    Attributes:
        plans: By group, how the last `finish` has cut its gradients into entries.
    """

    def __init__(
        self, layout: MirrorLayout, uplink: Uplink, guarded: Callable[[Callable[[], None]], None]
    ) -> None:
        self._layout = layout
        self._uplink = uplink
        self._guarded = guarded
        self._entries = GradientEntries(layout)
        self.plans: Mapping[int, GroupPlan] = {}
        self._trained = sorted(layout.trained)
        self._groups_of = {name: sorted(layout.groups_of([name])) for name in self._trained}
        self._hooks = _Hooks({}, self._accumulated)
        self._is_hooked = False  # whether `_hooks` were made for the trained parameters
        self._calls: dict[str, int] = {}  # backward passes that reached each parameter in this step
        self._last_calls: dict[str, int] = {}  # the same in the last step that updated it
        self._awaited: list[list[str]] = [[] for _ in layout.groups]  # each group's names in `_last_calls`
        self._remaining: list[int] = []  # how many of those have yet to get their last call in this step
        self._sent: dict[int, _Sent] = {}
        self._misses: Counter[int] = Counter()
        self._open = False
        self._lock = threading.Lock()

    def watch(self, shard: Shard) -> None:
        """Send during the backward passes of the step that begins now."""
        self._calls.clear()
        self._remaining = list(map(len, self._awaited))
        self._sent = {}
        self._open = True
        parameters = list(map(shard.tensors.__getitem__, self._trained))
        if not (self._is_hooked and self._hooks.fit(parameters)):
            self._hooks.remove()
            self._hooks = _Hooks(dict(zip(self._trained, parameters, strict=True)), self._accumulated)
            self._is_hooked = True
        self._hooks.add()

    def remove_hooks(self) -> None:
        """Take the hooks off the parameters until the next `watch`. Do not call this during backward."""
        self._hooks.remove()

    def pause(self) -> None:
        """Stop sending. Unlike `close`, this is safe while backward iterates over a parameter's hooks."""
        self._sent = {}
        self._open = False

    def close(self) -> None:
        self.pause()
        self.remove_hooks()
        self._hooks = _Hooks({}, self._accumulated)
        self._is_hooked = False

    def sent_keys(self) -> list[str]:
        """Return the keys of what was sent in this step."""
        return [sent.key for sent in self._sent.values()]

    def forget(self) -> None:
        """Forget what was sent in this step, because it went to another mirror."""
        self._sent = {}

    def finish(self, gradients: Mapping[str, Tensor]) -> FinishedGradients:
        """Stop sending, and compare what was sent with the gradients that the update will get."""
        self.plans = self._entries.plans(gradients)
        final = {group: plan.entry(gradients) for group, plan in self.plans.items()}
        sent = self._sent
        self.pause()
        self._note_calls(gradients)
        factors = verified_factors(
            {
                group: SentGroup(sent[group].payload, entry)
                for group, entry in final.items()
                if group in sent and _is_comparable(sent[group], entry.format)
            }
        )
        for group in sent if gradients else ():  # a skipped update says nothing about later ones
            self._misses[group] = 0 if group in factors else self._misses[group] + 1
        return FinishedGradients(
            {group: (sent[group].key, factor) for group, factor in factors.items()},
            {group: entry for group, entry in final.items() if group not in factors},
        )

    def _note_calls(self, gradients: Mapping[str, Tensor]) -> None:
        """Expect as many backward passes for the updated parameters as this step has had."""
        known = len(self._last_calls)
        names = list(filter(gradients.__contains__, self._calls))
        self._last_calls.update(zip(names, map(self._calls.__getitem__, names), strict=True))
        self._calls.clear()
        if len(self._last_calls) != known:
            self._awaited = [
                [piece.name for piece in pieces if piece.name in self._last_calls]
                for pieces in self._layout.groups
            ]

    def _accumulated(self, name: str, parameter: Tensor) -> None:
        # A copy would enter the graph. Replays run no hooks, so `finish` finds their gradients unsent or changed.
        if parameter.is_cuda and torch.cuda.is_current_stream_capturing():
            return
        with self._lock:  # backward has a thread per device
            calls = self._calls[name] = self._calls.get(name, 0) + 1
            if not self._open or calls != self._last_calls.get(name):
                return
            for group in self._groups_of[name]:
                self._remaining[group] -= 1
                if not self._remaining[group] and self._misses[group] < MAX_MISSES:
                    self._guarded(functools.partial(self._send, group))

    def _send(self, group: int) -> None:
        if not (self._open and self._uplink.is_open):
            return
        gradients = dense_gradients(self._hooks.parameters, self._awaited[group])
        if len(gradients) < len(self._awaited[group]):
            return
        entry = self._entries.plan(group, gradients).entry(gradients)
        if gains_from_early_copy(entry.format, avoids_host_copies=self._uplink.avoids_host_copies):
            key, payload = self._uplink.put_copy(entry)
            self._sent[group] = _Sent(key, entry.format, payload)


def create_hook_tables(shard: Shard) -> None:
    """Give the parameters the empty tables that `GradientLog.remove_hooks` would leave behind."""
    for parameter in map(shard.tensors.__getitem__, shard.trained()):
        if not _is_offloaded(parameter):
            _hooks_of(parameter)


def _hooks_of(parameter: Tensor) -> dict[Any, Any]:
    if parameter._post_accumulate_grad_hooks is None:
        parameter._post_accumulate_grad_hooks = OrderedDict()
    return parameter._post_accumulate_grad_hooks


def _is_offloaded(parameter: Tensor) -> bool:
    """FSDP stops overlapping its copy of a gradient to the host if the parameter has a hook."""
    return isinstance(parameter, DTensor) and parameter.device.type != parameter.device_mesh.device_type


def _is_comparable(sent: _Sent, final: EntryFormat) -> bool:
    return sent.format.header == final.header and sent.payload.device == sent.format.device == final.device
