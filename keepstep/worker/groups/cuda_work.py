"""The handle of one NCCL operation, which a stream or the host can wait for."""

from __future__ import annotations

import functools
from collections.abc import Callable, Hashable, Iterable
from typing import Any, Protocol

import torch

from keepstep.worker.process.standstill import SampledCommunicators

ASYNCHRONOUS_ERROR = "NCCL reported an asynchronous error"
# The public wrappers of these take longer than CUDA itself, and each collective needs both twice.
PlainEvent: Any = getattr(torch._C, "_CudaEventBase", torch.cuda.Event)
_identify_current_stream = getattr(torch._C, "_cuda_getCurrentStream", torch.cuda.current_stream)


def current_stream(gpu: int) -> torch.cuda.Stream:
    """Return the current stream, as the same object each time. CUDA must be initialized."""
    return _cached_stream(gpu, _identify_current_stream(gpu))


@functools.lru_cache(maxsize=256)
def _cached_stream(gpu: int, identity: Hashable) -> torch.cuda.Stream:
    return torch.cuda.current_stream(gpu)


class Communicators(SampledCommunicators, Protocol):
    """The NCCL communicators of one generation (`NcclFabric`), as their groups and operations use them."""

    device: torch.device
    failure: str
    may_hold_unsent_data: bool
    retries_steps: bool
    setup_timeout_s: Callable[[float], float]
    on_setup: Callable[[float], None]

    def note_launch(self, work: DeviceWork, group_id: int) -> None: ...

    def check(self) -> None: ...

    def fail(self, error: Exception) -> None: ...

    def check_device(self) -> None: ...

    def collect_errors(self) -> None: ...

    def wait_aborted(self) -> None: ...

    def aborted_on_device(self) -> torch.Tensor: ...

    def wait_for_event(self, event: Any) -> None: ...

    def synchronize(self, works: Iterable[Any]) -> None: ...


class DeviceWork:
    """Unlike PyTorch's handle, it never reports an aborted operation as successful.

    Args:
        needs_host_wait: The result must be known to be valid before any kernel reads it.
        preserved: An output that gets its present contents back if the operation is aborted.
    """

    def __init__(
        self, fabric: Communicators, *, needs_host_wait: bool = False, preserved: torch.Tensor | None = None
    ) -> None:
        self._fabric = fabric
        self.needs_host_wait = needs_host_wait
        self._preserved = None if preserved is None else (preserved.data, preserved.data.clone())
        self.native: Any = None  # PyTorch's handle, until a stream waits: it keeps the tensors alive
        self.event: Any = None  # follows the operation on the first stream that waited
        self._event_stream: torch.cuda.Stream | None = None
        self.backend: Any = None  # must outlive an operation of the rewritten backend
        self.reached: Any = None  # an event that precedes the operation on the stream that launched it
        self.is_message = False
        self._outcome: Any = None  # a future that PyTorch's watchdog completes; it holds no tensors
        self._succeeded = False

    def block_stream(self) -> None:
        """Make the current stream wait for the result. Raises RuntimeError if a failure is already known."""
        if self._succeeded:
            return
        try:
            stream = current_stream(self._fabric.device.index)
            if self.event is not None:
                if stream is not self._event_stream:
                    self.event.wait(stream)
            elif (native := self.native) is not None:
                self._order_stream(native)
                if self._preserved is not None:
                    self._restore_if_aborted()
                self._outcome = native.get_future_result()
                self.note_ordered(stream)
        except RuntimeError as error:
            self._fabric.fail(error)
            self._restore_if_aborted()
        self._fabric.check()

    def note_ordered(self, stream: torch.cuda.Stream) -> None:
        """Track the operation by an event on `stream`, which runs it or waits for it."""
        event = PlainEvent()
        event.record(stream)
        self.event = event
        self._event_stream = stream
        self.native = None

    def _order_stream(self, native: Any) -> None:
        native.block_current_stream()  # after an error, `wait` would abort the communicator

    def native_future(self) -> Any:
        """Return PyTorch's future of the outputs, or None once a stream has waited. It completes at the launch."""
        native = self.native
        return None if native is None else native.get_future()

    def _restore_if_aborted(self) -> None:
        if self._preserved is not None:
            (output, before), self._preserved = self._preserved, None
            output.copy_(torch.where(self._fabric.aborted_on_device(), before, output))

    def wait(self, timeout: Any = None) -> None:
        """Block the host until the result is valid. Raises RuntimeError on a failure or an abort."""
        completed = self.is_completed()
        self.block_stream()
        if not completed:
            try:
                self._fabric.wait_for_event(self.event)
            except RuntimeError as error:
                self._fabric.fail(error)
                raise
        self._succeeded = True

    def is_completed(self) -> bool:
        """Whether `wait` would return or raise at once."""
        fabric = self._fabric
        if self._succeeded or fabric.failure or fabric.aborting.is_set():
            return True
        try:
            if (native := self.native) is not None:
                completed = bool(native.is_completed())
                if completed and self._has_failed(native):
                    fabric.fail(RuntimeError(ASYNCHRONOUS_ERROR))
                return completed
            return self.event is not None and bool(self.event.query())
        except RuntimeError as error:
            fabric.fail(error)
            return True

    def has_ended(self) -> bool:
        """Like `is_completed`, but also true if only other kernels keep the waiting stream from the result."""
        return self.is_completed() or (self._outcome is not None and self._outcome.done())

    def has_left_gpu(self) -> bool:
        """Like `has_ended`, but a failure of the generation ends nothing. Raises RuntimeError if the GPU has failed."""
        if self._succeeded or (self._outcome is not None and self._outcome.done()):
            return True
        if (native := self.native) is not None:
            return bool(native.is_completed())
        return self.event is not None and bool(self.event.query())

    def _has_failed(self, native: Any) -> bool:
        """Return whether PyTorch has completed the operation with an error, while its kernel still waits."""
        outcome = native.get_future_result()
        return bool(outcome.done() and outcome.value())

    def confirm(self) -> bool:
        """Return whether the result is known to be valid, without waiting. No stream has to wait for it then."""
        if self.is_completed() and self.is_success():
            self._succeeded, self.native = True, None
        return self._succeeded

    def is_success(self) -> bool:
        return self._succeeded or not (self._fabric.failure or self._fabric.aborting.is_set())
