"""Work handles for collectives. In a step, a failure poisons the groups instead of raising.

gloo never completes an operation whose connection ended in the middle of a message (see
`keepstep.worker.groups.gloo`). So `wait_for_completion` polls, and `Operation.free` releases waiters in
C++.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Protocol

import torch
import torch.distributed as dist

from keepstep.model_aware.collectives.interrupt import StepStatus, interrupt_if_aborted
from keepstep.worker.groups.cuda_work import DeviceWork

if TYPE_CHECKING:
    from keepstep.model_aware.collectives.replay_log import LogEntry
    from keepstep.wire.flight_recorder import GroupRecorder
    from keepstep.worker.groups.gloo import GlooFabric

_Work = dist.distributed_c10d.Work
POLL_INTERVAL, ABORTED_POLL_INTERVAL = (
    timedelta(seconds=0.05),
    timedelta(seconds=0.005),
)  # the faster one after an abort


class AbandonedError(RuntimeError):
    """An operation that gloo will never complete, because its connection ended in the middle of a message."""


def wait_for_completion(work: Any, fabric: GlooFabric | None, others: deque[Operation]) -> None:
    """Wait for an operation on `fabric`. Raises its error, or `AbandonedError` if it can never complete.

    Those of `others` that complete meanwhile are marked in the flight recorder. Otherwise they would look slow, and
    hide a deadlock.
    """
    while True:
        try:
            work.wait(POLL_INTERVAL if fabric is None or not fabric.is_aborted else ABORTED_POLL_INTERVAL)
            return
        except RuntimeError:
            if work.is_completed():
                work.wait()  # raises the real error, unless it has just succeeded
                return
            if fabric is not None and fabric.is_quiesced:
                raise AbandonedError("its connection ended in the middle of a message") from None
        for operation in others.copy():
            if (other := operation.work) is not None and other.is_completed():
                operation.note_end()


def result_of(arguments: tuple[Any, ...]) -> Any:
    """Return the value for a collective's future: its outputs as a list, which DDP's reducer expects."""
    if not arguments:
        return []
    return [arguments[0]] if isinstance(arguments[0], torch.Tensor) else arguments[0]


def _flattened(result: Any) -> list[torch.Tensor]:
    if isinstance(result, list | tuple):
        return [tensor for item in result for tensor in _flattened(item)]
    return [result] if isinstance(result, torch.Tensor) else []


def completed_future(result: Any) -> torch.futures.Future[Any]:
    """Return a completed future of `result`. Waiting for it orders CUDA streams after the current one."""
    tensors = _flattened(result)
    devices: list[Any] = list({tensor.device for tensor in tensors if tensor.is_cuda})
    future: torch.futures.Future[Any] = torch.futures.Future(devices=devices)
    future.set_result(tensors)
    return future


class WaitTimer:
    """Measures how long the training thread waits for other ranks.

    DDP waits in C++ after its last bucket, where no Python runs. So all time from the latest bucket to the
    end of the next observed wait counts as waiting.
    """

    __slots__ = ("handed_ns", "spent_ns")

    def __init__(self) -> None:
        self.spent_ns = 0
        self.handed_ns = 0  # when the latest bucket was handed to C++; 0 after an observed wait

    def end(self, began_ns: int) -> None:
        """Record the end of a wait that began at `began_ns` on CLOCK_MONOTONIC."""
        self.spent_ns += time.monotonic_ns() - (self.handed_ns or began_ns)
        self.handed_ns = 0

    def on_stream(self, wait: Callable[[], None]) -> None:
        """Call `wait`, which blocks the current CUDA stream but not the host."""
        wait()

    def take(self, spent_ns: int) -> int:
        """Return the part of `spent_ns` not spent waiting, and reset the counter."""
        waited_ns, self.spent_ns = self.spent_ns, 0
        return max(0, spent_ns - waited_ns)


class OperationContext(StepStatus, Protocol):
    """The registry of process groups, as a running collective uses it."""

    waits: WaitTimer

    @property
    def in_step(self) -> bool: ...

    @property
    def in_aside(self) -> bool: ...


class OperationOwner(Protocol):
    """The process group that started a collective."""

    flight_recorder: GroupRecorder | None

    @property
    def registry(self) -> OperationContext: ...

    def wait_for(self, work: Any) -> None: ...

    def record_failure(self, position: int) -> None: ...

    def collective_failed(self, name: str, arguments: tuple[Any, ...], error: Exception) -> None: ...

    def save_in_replay_log(self, entry: LogEntry, name: str, arguments: tuple[Any, ...]) -> None: ...


class DoneWork(_Work):
    """A collective that was faked locally, in a warm-up or a poisoned step."""

    def __init__(self, result: Any) -> None:
        super().__init__()
        self._future: torch.futures.Future[Any] = torch.futures.Future()
        self._future.set_result(result)

    def wait(self, timeout: Any = None) -> bool:
        return True

    def is_completed(self) -> bool:
        return True

    def is_success(self) -> bool:
        return True

    def get_future(self) -> torch.futures.Future[Any]:
        return self._future

    def result(self) -> list[torch.Tensor]:
        return _flattened(self._future.value())


class Operation:
    """A running collective of an inner group, tracked by the registry until it completes.

    `awaited_in_cpp` means that C++ code holds its future, and only completing that future can unblock it.
    """

    __slots__ = ("_arguments", "_entry", "_group", "_name", "_position", "awaited_in_cpp", "work")

    def __init__(
        self,
        work: Any,
        group: OperationOwner,
        name: str,
        arguments: tuple[Any, ...],
        position: int,
        *,
        entry: LogEntry | None = None,
        awaited_in_cpp: bool = False,
    ) -> None:
        self.work = work  # None once it has completed
        self._group = group
        self._name = name
        self._arguments = arguments
        self._position = position  # in the group's flight recorder
        self._entry = entry  # its entry in the replay log
        self.awaited_in_cpp = awaited_in_cpp

    def wait(self) -> None:
        """Wait for completion. In a step, a failure poisons the groups instead of raising."""
        work, group = self.work, self._group
        if work is None:
            return
        try:
            if work.is_completed():
                work.wait()  # raises if it failed
            else:
                group.wait_for(work)
        except Exception as error:
            arguments = self._arguments
            self._forget()
            group.record_failure(self._position)
            group.collective_failed(self._name, arguments, error)
            return
        if (flight_recorder := group.flight_recorder) is not None:
            flight_recorder.ended(self._position)
        if self._entry is not None:
            group.save_in_replay_log(self._entry, self._name, self._arguments)
        self._forget()

    def wait_for_result(self) -> None:
        """Wait on behalf of the script. In a step, a GPU operation only blocks the stream: the barrier checks
        it.
        """
        work, registry = self.work, self._group.registry
        if not isinstance(work, DeviceWork):
            self.wait()
        elif registry.in_step and self._entry is None and not work.needs_host_wait:
            try:
                registry.waits.on_stream(work.block_stream)
            except RuntimeError:
                self.wait()  # handles the failure
            self._arguments = ()
        else:
            self.wait()
            interrupt_if_aborted(registry)

    def future(self) -> Any:
        """Return the inner group's future, or None if the caller must wait instead."""
        work = self.work
        if isinstance(work, DeviceWork):
            # NCCL's future completes at the launch, and no commit barrier checks an aside's results.
            unchecked = self._group.registry.in_aside and self._name not in ("send", "recv")
            work = None if unchecked else work.native
        elif work is not None:
            self.awaited_in_cpp = True
        return None if work is None else work.get_future()

    def note_end(self) -> None:
        """Mark it as complete in the flight recorder."""
        if (flight_recorder := self._group.flight_recorder) is not None:
            flight_recorder.ended(self._position)

    def _forget(self) -> None:
        # Tensors must not outlive the collective: FSDP relies on their memory being freed.
        self.work = None
        self._arguments = ()

    def is_completed(self) -> bool:
        """Return whether it has succeeded or failed."""
        return self.work is None or bool(self.work.is_completed())

    def failure(self) -> str | None:
        """Return the error message if it has failed, or None if it is running or has succeeded."""
        work = self.work
        if work is None or not work.is_completed():
            return None
        try:
            work.wait()
        except Exception as error:
            self._group.record_failure(self._position)
            return f"{self._name}: {error}"
        self.note_end()
        return None

    def drain(self) -> None:
        """Wait for an aborted collective to end, ignoring errors."""
        work = self.work
        self._forget()
        if work is not None:
            try:
                self._group.wait_for(work)
            except Exception:
                pass

    def free(self) -> None:
        """Unblock a waiter in C++ after the fabric has quiesced. The step is already poisoned."""
        work = self.work
        if work is not None and self.awaited_in_cpp and not work.is_completed():
            work.get_future().set_result(result_of(self._arguments))


class BackgroundWork(_Work):
    """A collective of a thread that the script started. `wait` raises ConnectionError on a failure."""

    def __init__(self, work: Any, group: OperationOwner, name: str, result: Any = None) -> None:
        super().__init__()
        self._work, self._group, self._name, self._result = work, group, name, result

    def wait(self, timeout: Any = None) -> bool:
        try:
            self._group.wait_for(self._work)
        except RuntimeError as error:
            raise ConnectionError(f"{self._name}: {error}") from None
        return True

    def is_completed(self) -> bool:
        return bool(self._work.is_completed())

    def is_success(self) -> bool:
        return bool(self._work.is_success())

    def get_future(self) -> Any:
        if isinstance(self._work, DeviceWork):  # NCCL's future would hide an abort
            self.wait()
            return completed_future(self._result)
        return self._work.get_future()

    def result(self) -> list[torch.Tensor]:
        return _flattened(self._result)


class GuardedWork(_Work):
    """The script's handle of a running collective. In a step, `wait()` poisons the groups instead of raising."""

    def __init__(self, operation: Operation, waits: WaitTimer, result: Any = None) -> None:
        super().__init__()
        self._operation = operation
        self._waits = waits
        self._result = result

    def wait(self, timeout: Any = None) -> bool:
        if self._operation.work is not None:
            began_ns = time.monotonic_ns()
            self._operation.wait_for_result()
            self._waits.end(began_ns)
        return True

    def is_completed(self) -> bool:
        completed = self._operation.is_completed()
        if completed and isinstance(self._operation.work, DeviceWork):
            self.wait()  # a script that only polls must not miss an abort
        return completed

    def result(self) -> list[torch.Tensor]:
        return _flattened(self._result)

    def is_success(self) -> bool:
        return self._operation.failure() is None

    def get_future(self) -> Any:
        """Return the inner group's own future, so that no Python runs on gloo's thread.

        If it fails, DDP raises from backward. The step's block suppresses that error, and DDP is reset.
        """
        future = self._operation.future()
        if future is None:
            self.wait()
            return completed_future(self._result)
        self._waits.handed_ns = time.monotonic_ns()
        return future


class BatchWork(_Work):
    """The operations of one `batch_isend_irecv` or coalescing block."""

    def __init__(self, works: list[Any]) -> None:
        super().__init__()
        self._works = works

    def wait(self, timeout: Any = None) -> bool:
        for work in self._works:
            work.wait()
        return True

    def is_completed(self) -> bool:
        return all(work.is_completed() for work in self._works)

    def is_success(self) -> bool:
        return all(work.is_success() for work in self._works)

    def result(self) -> list[torch.Tensor]:
        return [tensor for work in self._works for tensor in work.result()]

    def get_future(self) -> Any:
        self.wait()
        return completed_future(self.result())
