"""`UnobservedResults`: the direct collectives whose results are yet to be recorded, for a warm-up or a drill.

A result is recorded when the script waits for it, because the script may overwrite it from then on. But a script may
also wait only for a later collective of the group, or for none.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Sequence

from torch import Tensor

from keepstep.transparent.collectives import channels
from keepstep.transparent.collectives.connections.direct import DirectRoute, DirectWork
from keepstep.transparent.collectives.operations.calls import CallSummary
from keepstep.transparent.collectives.operations.ordering import uses_memory_of
from keepstep.worker.groups.cuda_work import DeviceWork


class UnobservedResults:
    """Used by the thread that trains.

    Attributes:
        handles: By channel and number, in the order of their launches. A channel without any is left out.
    """

    def __init__(self) -> None:
        self.handles: dict[str, dict[int, DirectWork]] = {}
        self._numbers = itertools.count()

    def handle_of(
        self,
        route: DirectRoute,
        work: DeviceWork,
        outputs: list[Tensor],
        observers: list[Callable[[], object]],
        *,
        is_async: bool,
    ) -> DirectWork:
        """Return a handle whose observers run even if the script never waits for it."""
        channel = route.channel
        number = next(self._numbers)
        follows_others = is_async and channel in self.handles and not channels.is_message_channel(channel)
        handle = DirectWork(work, outputs, observers, route.block_caller)
        if observers:
            self.handles.setdefault(channel, {})[number] = handle
            observers.append(functools.partial(self._forget, channel, number))
        if follows_others:
            observers.append(functools.partial(self._observe_before, channel, number))
        return handle

    def _forget(self, channel: str, number: int) -> None:
        handles = self.handles.get(channel, {})
        handles.pop(number, None)
        if not handles:
            self.handles.pop(channel, None)

    def _observe_before(self, channel: str, number: int) -> None:
        """The current stream has waited for collective `number`, and thereby for the earlier ones."""
        handles = self.handles.get(channel, {})
        while (oldest := next(iter(handles), number)) < number:
            handles.pop(oldest).observe()

    def observe(self, channel: str | None = None) -> None:
        """Make the current stream wait for the results of one channel or all, and record them."""
        for name, handles in list(self.handles.items()):
            if channel in (None, name):
                for handle in list(handles.values()):
                    handle.wait()

    def observe_used_by(self, channel: str, calls: Sequence[CallSummary]) -> None:
        """Like `observe`, for the results that `calls` are about to read or overwrite."""
        for handle in list(self.handles.get(channel, {}).values()):
            if any(uses_memory_of(call, handle.result()) for call in calls):
                handle.wait()
