"""Direct collectives: NCCL runs them on the script's own tensors, and waiting for one only orders streams.

They cost no memory and never block the host, but cannot be replayed. After a failure, a rank that has launched one
in the current segment restarts from its snapshot. It aborts its communicators only while its script is held, so
the script never sees the garbage that an abort leaves behind.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, NoReturn

import torch
from torch import Tensor

from keepstep import clock
from keepstep.transparent.collectives.connections.link import GenerationGroups
from keepstep.wire.memory.flight_recorder import GroupRecorder
from keepstep.worker.groups.cuda_group import NcclGroup
from keepstep.worker.groups.cuda_work import DeviceWork
from keepstep.worker.groups.nccl import POLL_S
from keepstep.worker.groups.operators import hidden_from_modes
from keepstep.worker.groups.work import ScriptWork, completed_future


class DirectWork(ScriptWork):
    """The script's handle of a direct collective, or of a batch of them.

    Args:
        observers: Called once, on the first stream that waits for the result.
        on_failure: Gets a known failure of the generation. It only returns by raising.
    """

    def __init__(
        self,
        work: DeviceWork,
        outputs: list[Tensor],
        observers: Sequence[Callable[[], object]],
        on_failure: Callable[[RuntimeError], None],
    ) -> None:
        super().__init__()
        self._work, self._outputs, self._observers, self._on_failure = work, outputs, observers, on_failure

    def wait(self, timeout: timedelta | None = None) -> bool:
        try:
            self._work.block_stream()
        except RuntimeError as error:
            self._on_failure(error)
        if self._observers:
            self.observe()
        if timeout:  # as in PyTorch, this blocks the host
            deadline_s = clock.running_s() + timeout.total_seconds()
            while not self.is_completed():
                if clock.running_s() > deadline_s:
                    raise RuntimeError(f"Operation timed out after {timeout.total_seconds():g} s")
                time.sleep(POLL_S)
        return True

    def is_completed(self) -> bool:
        """Whether the result is valid. A failure counts as complete too, but `wait` then holds the script."""
        return self._work.is_completed() and self.wait()

    def is_success(self) -> bool:
        return True

    def result(self) -> list[Tensor]:
        return self._outputs

    def get_future(self) -> torch.futures.Future[Any]:
        with contextlib.suppress(RuntimeError):  # a batch may have none
            future: torch.futures.Future[Any] | None = self._work.native_future()
            if future is not None and self._work.is_success():
                return future.then(self._observed) if self._observers else future
        self.wait()
        return completed_future(self._outputs)

    def _observed(self, future: torch.futures.Future[Any]) -> Any:
        """Run the observers on a callback's stream, so that the script's own does not wait yet."""
        self.observe()
        return future.value()

    def observe(self) -> None:
        """Run the observers, unless they have run. The current stream must follow the collective."""
        observers, self._observers = self._observers, ()
        with hidden_from_modes():
            for observer in observers:
                observer()


@dataclass(frozen=True, slots=True)
class DirectRoute:
    """What a direct launch on one channel needs.

    Attributes:
        block_caller: Gets a failure of the generation. It only returns by raising.
    """

    link: GenerationGroups
    group: str
    channel: str
    inner: NcclGroup
    recorder: GroupRecorder | None
    block_caller: Callable[[RuntimeError], NoReturn]

    def on_launch_error(self, error: RuntimeError) -> NoReturn:
        """Raise an error that the script's arguments have caused, and hold the script after any other."""
        if not self.link.is_broken and self.inner.has_rejected(error):
            raise error
        self.block_caller(error)


@dataclass(slots=True)
class Running:
    """A launch that has not been seen complete. `positions` are those of its calls in the flight recorder."""

    work: DeviceWork
    group: str
    name: str
    number: int
    positions: Sequence[int]


class DirectOperations:
    """The direct collectives that may still be running, by channel. Any thread may use it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._running: defaultdict[str, deque[Running]] = defaultdict(deque)
        self._count = 0

    @property
    def any_running(self) -> bool:
        """Whether some had not been seen complete at the last `poll`."""
        return bool(self._running)

    def add(self, route: DirectRoute, work: DeviceWork, name: str, positions: Sequence[int]) -> None:
        """Track a launch."""
        with self._lock:
            self._count += 1
            self._running[route.channel].append(Running(work, route.group, name, self._count, positions))

    def block_stream(self, channel: str) -> None:
        """Make the current stream wait for a channel's launches. A failure is left to the next wait of the script."""
        with self._lock:
            latest = self._running[channel][-1] if channel in self._running else None
        if latest is not None:
            with contextlib.suppress(RuntimeError):
                latest.work.block_stream()

    def poll(self, link: GenerationGroups | None, channel: str | None = None) -> list[Running]:
        """Drop the launches that have succeeded, and return the oldest other one of a channel, or of each.

        Nothing succeeds once the link is broken or gone.
        """
        with self._lock:
            names = [name for name in self._running if channel in (None, name)]
            if link is not None:
                for name in names:
                    self._drop_completed(link, name)
            return [self._running[name][0] for name in names if name in self._running]

    def _drop_completed(self, link: GenerationGroups, channel: str) -> None:
        queue = self._running[channel]
        while queue and not link.is_broken and queue[0].work.confirm():
            running = queue.popleft()
            if (recorder := link.recorders.get(running.group)) is not None:
                for position in running.positions:
                    recorder.ended(position)
        if not queue:
            del self._running[channel]
