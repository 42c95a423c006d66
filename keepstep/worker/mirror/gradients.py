"""Send each group's gradients as soon as backward has produced them.

The script may change them before the update. At the commit barrier, what was sent is multiplied by the factor
that clipping or unscaling appears to have applied, and compared with the final gradients by checksum. A group
that differs is sent again.
"""

from __future__ import annotations

import ctypes
import functools
import threading
from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from keepstep.worker.mirror.fingerprints import Checksums
from keepstep.worker.mirror.layout import MirrorLayout
from keepstep.worker.mirror.scaling import find_factor, scaled
from keepstep.worker.mirror.shard.shard import Shard, plain
from keepstep.worker.mirror.transport.entries import TensorPart, placed
from keepstep.worker.mirror.transport.staging import gains_from_early_copy
from keepstep.worker.mirror.transport.uplink import Uplink
from keepstep.worker.tensors.device_budget import budget_of

_memcmp = ctypes.PYFUNCTYPE(ctypes.c_int, *[ctypes.c_size_t] * 3)(("memcmp", ctypes.pythonapi))

MAX_MISSES = 3  # consecutive steps in which a group was sent in vain, before it waits for the barrier


@dataclass(frozen=True, slots=True)
class _Sent:
    key: str
    parts: list[TensorPart]  # copies, on the gradients' device


class GradientLog:
    """Sends the gradients of one layout.

    Args:
        guarded: Runs a function and handles its errors, which must not reach backward.
    """

    def __init__(
        self, layout: MirrorLayout, uplink: Uplink, guarded: Callable[[Callable[[], None]], None]
    ) -> None:
        self._layout = layout
        self._uplink = uplink
        self._guarded = guarded
        self._hooks: dict[str, tuple[Tensor, Callable[[Tensor], None]]] = {}
        self._key = f"keepstep mirror {id(self)}"  # a number from PyTorch's counter would shift the script's
        self._calls: Counter[str] = Counter()  # backward passes that reached each parameter in this step
        self._last_calls: dict[str, int] = {}  # the same in the last step that updated it
        self._ready: dict[str, Tensor] = {}
        self._sent: dict[int, _Sent] = {}
        self._misses: Counter[int] = Counter()
        self._open = False
        self._lock = threading.Lock()

    def watch(self, shard: Shard) -> None:
        """Send during the backward passes of the step that begins now."""
        self._calls.clear()
        self._ready, self._sent, self._open = {}, {}, True
        for name in self._layout.trained:
            parameter = shard.tensors[name]
            if self._hooks.get(name, (None,))[0] is not parameter:
                if not parameter.requires_grad or _is_offloaded(parameter):
                    continue
                if name in self._hooks:
                    _hooks_of(self._hooks[name][0]).pop(self._key, None)
                self._hooks[name] = parameter, functools.partial(self._accumulated, name)
            _hooks_of(parameter)[self._key] = self._hooks[name][1]

    def remove_hooks(self) -> None:
        """Take the hooks off the parameters until the next `watch`. Do not call this during backward."""
        for parameter, _ in self._hooks.values():
            _hooks_of(parameter).pop(self._key, None)

    def pause(self) -> None:
        """Stop sending. Unlike `close`, this is safe while backward iterates over a parameter's hooks."""
        self._ready, self._sent, self._open = {}, {}, False

    def close(self) -> None:
        self.pause()
        self.remove_hooks()
        self._hooks = {}

    def sent_keys(self) -> list[str]:
        """Return the keys of what was sent in this step."""
        return [sent.key for sent in self._sent.values()]

    def forget(self) -> None:
        """Forget what was sent in this step, because it went to another mirror."""
        self._sent = {}

    def finish(
        self, gradients: Mapping[str, Tensor]
    ) -> tuple[dict[int, tuple[str, float]], dict[int, list[TensorPart]]]:
        """Return the key and factor of each group that was sent correctly, and the parts of the other groups."""
        final = {g: self._layout.gradient_parts(g, gradients) for g in self._layout.groups_of(gradients)}
        sent, self._sent, self._ready, self._open = self._sent, {}, {}, False
        for name in gradients.keys() & self._calls.keys():
            self._last_calls[name] = self._calls[name]
        self._calls.clear()
        comparable = {
            group: (one.parts, final[group])
            for group, one in sent.items()
            if group in final and list(map(_place, one.parts)) == list(map(_place, final[group]))
        }
        factors = _verified_factors(comparable)
        for group in sent if gradients else ():  # a skipped update says nothing about later ones
            self._misses[group] = 0 if group in factors else self._misses[group] + 1
        return (
            {group: (sent[group].key, factor) for group, factor in factors.items()},
            {group: parts for group, parts in final.items() if group not in factors},
        )

    def _accumulated(self, name: str, parameter: Tensor) -> None:
        # A copy would enter the graph. Replays run no hooks, so `finish` finds their gradients unsent or changed.
        if parameter.is_cuda and torch.cuda.is_current_stream_capturing():
            return
        with self._lock:  # backward has a thread per device
            self._calls[name] += 1
            if self._open and self._calls[name] == self._last_calls.get(name):
                self._guarded(functools.partial(self._send, name, parameter))

    def _send(self, name: str, parameter: Tensor) -> None:
        gradient = parameter.grad
        if gradient is None or gradient.layout is not torch.strided or not self._uplink.is_open:
            return
        self._ready[name] = parameter
        for group in self._layout.groups_of([name]):
            names = [piece.name for piece in self._layout.groups[group] if piece.name in self._last_calls]
            if self._misses[group] >= MAX_MISSES or not all(map(self._ready.__contains__, names)):
                continue
            present = {one: found for one in names if (found := self._ready[one].grad) is not None}
            parts = self._layout.gradient_parts(group, {one: plain(g, one) for one, g in present.items()})
            if not gains_from_early_copy(parts, avoids_host_copies=self._uplink.avoids_host_copies):
                continue
            key, payload = self._uplink.put_copy(parts)
            copies = zip(parts, placed(parts, payload), strict=True)
            self._sent[group] = _Sent(
                key, [TensorPart(part.address, part.start, copy) for part, copy in copies]
            )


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


def _place(part: TensorPart) -> tuple[object, ...]:
    return part.address, part.start, part.values.shape, part.values.dtype, part.values.device


def _runs(early: list[Tensor], final: list[Tensor]) -> list[tuple[list[Tensor], list[Tensor]]]:
    """Divide a group's parts into runs that are each compared as one tensor. On a GPU, that is a temporary."""
    pairs = zip(early, final, strict=True)
    if not (early and early[0].is_cuda):
        return [([sent], [current]) for sent, current in pairs]
    piece_bytes = budget_of(early[0].device).piece_bytes
    if len({part.dtype for part in early}) == 1 and sum(part.nbytes for part in early) <= piece_bytes:
        return [(early, final)]
    runs = []
    for sent, current in pairs:
        elements = (piece_bytes - piece_bytes % 8) // sent.itemsize  # a checksum copies unaligned words
        runs += [([a], [b]) for a, b in zip(sent.split(elements), current.split(elements), strict=True)]
    return runs


def _has_same_bytes(first: Tensor, second: Tensor) -> bool:
    """Compare two flat CPU tensors of one size. Checksums would take a dozen operators each."""
    first, second = first.contiguous(), second.contiguous()
    return not _memcmp(first.data_ptr(), second.data_ptr(), first.nbytes)


def _verified_factors(
    groups: Mapping[int, tuple[Sequence[TensorPart], Sequence[TensorPart]]],
) -> dict[int, float]:
    """Return the factor of each group whose early parts, multiplied by it, equal the final parts."""
    runs: list[tuple[int, list[Tensor], list[Tensor]]] = []  # each is compared as one tensor
    for group, sides in groups.items():
        early, final = ([part.values for part in parts] for parts in sides)
        if early and early[0].is_cuda:  # FSDP produces gradients on its own stream
            early[0].record_stream(torch.cuda.current_stream(early[0].device))
        runs += [(group, *run) for run in _runs(early, final)]
    pairs = [pair for _, early, final in runs for pair in zip(early, final, strict=True)]
    if not pairs:
        return {}
    if all(early.is_cpu and _has_same_bytes(early, final) for early, final in pairs):
        return dict.fromkeys(groups, 1.0)
    largest = max((early for early, _ in pairs), key=Tensor.numel)
    alike = [(a, b) for a, b in pairs if (a.dtype, a.device) == (largest.dtype, largest.device)]
    factor = find_factor(alike) if largest.numel() else 1.0
    if all(early.is_cpu for early, _ in pairs):
        different = {group for group, (a,), (b,) in runs if not _has_same_bytes(scaled(a, factor), b)}
        return dict.fromkeys(groups.keys() - different, factor)
    count, pieces = len(runs), [early for _, early, _ in runs] + [final for _, _, final in runs]

    def compared(at: int) -> Tensor:
        whole = pieces[at][0] if len(pieces[at]) == 1 else torch.cat(pieces[at])
        return scaled(whole, factor) if at < count else whole

    sums = Checksums([tensors[0] for tensors in pieces], compared).read()
    different = {group for at, (group, _, _) in enumerate(runs) if sums[at] != sums[count + at]}
    return dict.fromkeys(groups.keys() - different, factor)
