"""How long a GPU computed in each step, without its waits for other ranks: by events on its stream. NEVER RUN on a GPU.

The host runs ahead of a GPU, so the host's clock tells neither computing nor waiting. A stream passes an event when all
that was queued before it is done: between one event ahead of a wait and one behind it the stream had nothing of its own to
do. All events lie on the one stream that the script computes on. So a collective beside which it computes on costs nothing,
whatever stream it runs on itself, and the events are passed in their order. Nobody waits for them: they are read steps later.

The stream waits for a collective either directly, or through an event of another stream, as with FSDP2. Both count.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

import torch

from keepstep.trainer.distributed.work import Waits

if TYPE_CHECKING:
    from keepstep.trainer.loop.commit_barrier import Gate
    from keepstep.trainer.runtime.session import Session

P = ParamSpec("P")
T = TypeVar("T")

MOST_WAITS = 2048  # of one step; later ones count as computing, on all ranks alike
MOST_STEPS = 8  # that the host is ahead of the GPU; older ones are forgotten


class _Step:
    """The events of one step: where it begins and ends, and around each wait."""

    __slots__ = ("began", "ended", "generation", "waits")

    def __init__(self, began: Any, generation: int) -> None:
        self.began, self.generation = began, generation
        self.ended: Any = None
        self.waits: list[tuple[Any, Any]] = []


class DeviceWaits(Waits):
    """`Waits` by the clock of `device`, which is `torch.cuda` or has the same Event and streams."""

    def __init__(self, device: Any, generation: Callable[[], int]) -> None:
        self._device, self._generation = device, generation
        self._stream: Any = None
        self._step: _Step | None = None  # under way; None until a first one has ended
        self._ahead: deque[_Step] = deque(maxlen=MOST_STEPS)
        self._free: list[Any] = []
        self._bucket: Any = None  # behind the newest bucket that C++ got, until a wait is seen
        self._waiting = False
        self._computed_ns = 0
        super().__init__()

    def around(self, wait: Callable[P, T]) -> Callable[P, T]:
        """`wait`, with the time in which the device stands still for it noted. Of nested ones the outermost counts."""

        def noted(*args: P.args, **kwargs: P.kwargs) -> T:
            step = self._step
            if self._waiting or step is None or not self._may_note(step):
                return wait(*args, **kwargs)
            self._waiting = True
            began, self._bucket = self._bucket or self._mark(), None
            try:
                return wait(*args, **kwargs)
            finally:
                self._waiting = False
                step.waits.append((began, self._mark()))

        return noted

    def on_stream(self, wait: Callable[[], None], stream: Any = None) -> None:
        """Call `wait`, and note it if it blocks the compute stream. `stream` defaults to the current one."""
        if self._stream is not None and self._stream == (stream or self._device.current_stream()):
            wait = self.around(wait)
        wait()

    @property
    def handed_ns(self) -> int:
        """Whether C++ has a bucket behind which no wait was seen yet: 1 or 0. Setting it marks the newest one."""
        return int(self._bucket is not None)

    @handed_ns.setter
    def handed_ns(self, when_ns: int) -> None:
        if when_ns and self._step is not None and self._may_note(self._step):
            self._bucket = self._mark(self._bucket)

    def end(self, began_ns: int) -> None:
        """A wait is over. What `around` saw is noted already; here ends what C++ waited for, behind its newest bucket."""
        if self._bucket is not None and self._step is not None:
            self._step.waits.append((self._bucket, self._mark()))
            self._bucket = None

    def take(self, spent_ns: int) -> int:
        """A step has ended. How long the device computed in the newest one that it is through with, in ns; 0: none yet.

        A step with a recovery in it tells nothing, nor do those before it that were not read yet.
        """
        if self._stream is None:
            self._stream = self._device.current_stream()
        generation, now, step = self._generation(), self._mark(), self._step
        if step is not None and step.generation == generation:
            step.ended = now
            self._ahead.append(step)
        else:
            self._ahead.clear()
        self._step, self._bucket = _Step(now, generation), None
        while self._ahead and self._ahead[0].ended.query():
            self._computed_ns = self._read(self._ahead.popleft())
        return self._computed_ns

    def _may_note(self, step: _Step) -> bool:
        # An event in the midst of a capture would break the script's CUDA graph.
        return len(step.waits) < MOST_WAITS and not self._device.is_current_stream_capturing()

    def _mark(self, event: Any = None) -> Any:
        """An event, this one or one that is free, behind all that is queued now."""
        if event is None:
            event = self._free.pop() if self._free else self._device.Event(enable_timing=True)
        event.record(self._stream)
        return event

    def _read(self, step: _Step) -> int:
        """Own time of a step that the device is through with, in ns. Its events are free again."""
        own_ms = step.began.elapsed_time(step.ended)
        self._free.append(step.began)  # the last one begins the next step
        for began, ended in step.waits:
            own_ms -= began.elapsed_time(ended)
            self._free += began, ended
        return max(0, round(own_ms * 1e6))


def install(session: Session, gate: Gate, device: Any = torch.cuda) -> None:
    """From now on the device's clock tells computing from waiting, wherever this rank waits for others."""
    waits = DeviceWaits(device, lambda: session.generation_number)
    session.groups.waits = waits
    gate._reduce = waits.around(gate._reduce)  # type: ignore[method-assign]
    if device is torch.cuda:
        wait_event = device.Stream.wait_event
        device.Stream.wait_event = lambda stream, event: waits.on_stream(
            lambda: wait_event(stream, event), stream
        )
    for group in session.groups:
        group.wait_for = waits.around(group.wait_for)  # type: ignore[method-assign]
