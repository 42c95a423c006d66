"""Measure a GPU's compute time per step, excluding waits for other ranks.

The host runs ahead of the GPU, so its clock measures neither. Instead, CUDA events are recorded before and
after each wait; between them the stream had no work of its own. All events are on the script's compute
stream, so they complete in order, and a collective that overlaps with compute does not count as a wait.
Events are never waited for: they are read some steps later.

The stream waits for a collective either directly, or through an event of another stream, as with FSDP2. Both
count.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

import torch

from keepstep.patching.pytorch import torch_patches
from keepstep.worker.groups.work import WaitTimer

if TYPE_CHECKING:
    from keepstep.model_aware.loop.commit_barrier import CommitBarrier
    from keepstep.model_aware.session import ModelAwareSession

P = ParamSpec("P")
T = TypeVar("T")

MAX_WAITS = 2048  # per step; further waits count as compute time, on all ranks alike
MAX_UNREAD_STEPS = 8  # unread steps kept while the host is ahead of the GPU; older ones are dropped


class _Step:
    """The events of one step: at its start, at its end, and around each wait."""

    __slots__ = ("began", "ended", "generation", "waits")

    def __init__(self, began: Any, generation: int) -> None:
        self.began, self.generation = began, generation
        self.ended: Any = None
        self.waits: list[tuple[Any, Any]] = []


class DeviceWaitTimer(WaitTimer):
    """A `WaitTimer` that uses device events. `device` is `torch.cuda`, or an object with the same interface."""

    def __init__(self, device: Any, generation: Callable[[], int]) -> None:
        self._device, self._generation = device, generation
        self._stream: Any = None
        self._step: _Step | None = None  # the current step; None until the first one has ended
        self._unread: deque[_Step] = deque(maxlen=MAX_UNREAD_STEPS)
        self._free: list[Any] = []
        self._bucket: Any = None  # event after the latest bucket handed to C++, until the next wait
        self._waiting = False
        self._computed_ns = 0
        super().__init__()

    def around(self, wait: Callable[P, T]) -> Callable[P, T]:
        """Wrap `wait` to record how long it stalls the device. Only the outermost of nested waits counts."""

        def timed(*args: P.args, **kwargs: P.kwargs) -> T:
            step = self._step
            if self._waiting or step is None or not self._can_record(step):
                return wait(*args, **kwargs)
            self._waiting = True
            began, self._bucket = self._bucket or self._record_event(), None
            try:
                return wait(*args, **kwargs)
            finally:
                self._waiting = False
                step.waits.append((began, self._record_event()))

        return timed

    def on_stream(self, wait: Callable[[], None], stream: Any = None) -> None:
        """Call `wait`, and note it if it blocks the compute stream. `stream` defaults to the current one."""
        if self._stream is not None and self._stream == (stream or self._device.current_stream()):
            wait = self.around(wait)
        wait()

    @property
    def handed_ns(self) -> int:
        """1 if a bucket was handed to C++ since the last wait, else 0. Setting it records a new bucket."""
        return int(self._bucket is not None)

    @handed_ns.setter
    def handed_ns(self, when_ns: int) -> None:
        if when_ns and self._step is not None and self._can_record(self._step):
            self._bucket = self._record_event(self._bucket)

    def end(self, began_ns: int) -> None:
        """End the wait in C++ that follows the latest bucket. `around` has already recorded other waits."""
        if self._bucket is not None and self._step is not None:
            self._step.waits.append((self._bucket, self._record_event()))
            self._bucket = None

    def take(self, spent_ns: int) -> int:
        """End a step. Return the compute time in ns of the latest step that the device has finished, or 0.

        A step that includes a recovery is discarded, along with earlier steps that were not read yet.
        """
        if self._stream is None:
            self._stream = self._device.current_stream()
        generation, now, step = self._generation(), self._record_event(), self._step
        if step is not None and step.generation == generation:
            step.ended = now
            self._unread.append(step)
        else:
            self._unread.clear()
        self._step, self._bucket = _Step(now, generation), None
        while self._unread and self._unread[0].ended.query():
            self._computed_ns = self._read(self._unread.popleft())
        return self._computed_ns

    def _can_record(self, step: _Step) -> bool:
        # Recording an event during a capture would break the script's CUDA graph.
        return len(step.waits) < MAX_WAITS and not self._device.is_current_stream_capturing()

    def _record_event(self, event: Any = None) -> Any:
        """Record `event`, or one from the pool, after all queued work, and return it."""
        if event is None:
            event = self._free.pop() if self._free else self._device.Event(enable_timing=True)
        event.record(self._stream)
        return event

    def _read(self, step: _Step) -> int:
        """Return the compute time of a finished step in ns, and return its events to the pool."""
        own_ms = step.began.elapsed_time(step.ended)
        self._free.append(step.began)  # the end event is the next step's start event
        for began, ended in step.waits:
            own_ms -= began.elapsed_time(ended)
            self._free += began, ended
        return max(0, round(own_ms * 1e6))


def install(session: ModelAwareSession, barrier: CommitBarrier, device: Any = torch.cuda) -> None:
    """Measure all waits of this rank with device events from now on."""
    waits = DeviceWaitTimer(device, lambda: session.generation_number)
    session.groups.waits = waits
    barrier._reduce = waits.around(barrier._reduce)  # type: ignore[method-assign]
    if device is torch.cuda:
        wait_event = device.Stream.wait_event
        torch_patches.assign(
            device.Stream,
            "wait_event",
            lambda stream, event: waits.on_stream(lambda: wait_event(stream, event), stream),
        )
    for group in session.groups:
        group.wait_for = waits.around(group.wait_for)  # type: ignore[method-assign]
