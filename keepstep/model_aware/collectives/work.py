"""Work handles for collectives. In a step, a failure aborts the groups instead of raising.

gloo never completes an operation whose connection ended in the middle of a message (see
`keepstep.worker.groups.gloo`). So `wait_for_completion` polls, and `Operation.free` releases waiters in
C++.
"""

from __future__ import annotations

import time
from collections import deque
from typing import TYPE_CHECKING, Any, Protocol

import torch

from keepstep.model_aware.collectives.interrupt import StepStatus, interrupt_if_aborted
from keepstep.worker.groups.cuda_work import DeviceWork
from keepstep.worker.groups.p2p import ThreadedWork
from keepstep.worker.groups.work import (
    ABORTED_POLL_INTERVAL,
    POLL_INTERVAL,
    ScriptWork,
    WaitTimer,
    completed_future,
    flattened,
)

if TYPE_CHECKING:
    from keepstep.model_aware.collectives.replay_log import LogEntry
    from keepstep.wire.memory.flight_recorder import GroupRecorder
    from keepstep.worker.groups.gloo import GlooFabric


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

    def has_rejected(self, arguments: tuple[Any, ...], error: Exception) -> bool: ...

    def save_in_replay_log(self, entry: LogEntry, name: str, arguments: tuple[Any, ...]) -> None: ...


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
        """Wait for completion. In a step, a failure aborts the groups instead of raising."""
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

    def is_device_collective_of(self, group: OperationOwner) -> bool:
        """Return whether this is one of the NCCL collectives that `group` runs in order."""
        return self._group is group and isinstance(self.work, DeviceWork) and not self.work.is_message

    def future(self) -> Any:
        """Return the inner group's future, or None if the caller must wait instead."""
        work = self.work
        if isinstance(work, DeviceWork):
            # NCCL's future completes at the launch, and no commit barrier checks an aside's results.
            unchecked = self._group.registry.in_aside and self._name not in ("send", "recv")
            return None if unchecked else work.native_future()
        if work is not None:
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
            if self._group.has_rejected(self._arguments, error):
                return None  # the script gets the error when it waits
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
        """Unblock a waiter in C++ after the fabric has quiesced. The step is already aborted."""
        work = self.work
        if work is not None and self.awaited_in_cpp and not work.is_completed():
            work.get_future().set_result(result_of(self._arguments))


class BackgroundWork(ScriptWork):
    """A collective of a thread that the script started. `wait` raises ConnectionError on a failure."""

    def __init__(self, work: Any, group: OperationOwner, name: str, result: Any = None) -> None:
        super().__init__()
        self.inner_work = work
        self._group = group
        self._name = name
        self._result = result

    def wait(self, timeout: Any = None) -> bool:
        try:
            self._group.wait_for(self.inner_work)
        except RuntimeError as error:
            raise ConnectionError(f"{self._name}: {error}") from None
        return True

    def is_completed(self) -> bool:
        return bool(self.inner_work.is_completed())

    def is_success(self) -> bool:
        return bool(self.inner_work.is_success())

    def get_future(self) -> Any:
        if isinstance(self.inner_work, DeviceWork):  # NCCL's future would hide an abort
            self.wait()
            return completed_future(self._result)
        return self.inner_work.get_future()

    def result(self) -> list[torch.Tensor]:
        return flattened(self._result)


class GuardedWork(ScriptWork):
    """The script's handle of a running collective. In a step, `wait()` aborts the groups instead of raising."""

    def __init__(self, operation: Operation, waits: WaitTimer, result: Any = None) -> None:
        super().__init__()
        self._operation = operation
        # Only gloo's sends and receives have this, for `monitored_barrier` to wait with a timeout.
        self.inner_work = operation.work if isinstance(operation.work, ThreadedWork) else None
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
        return flattened(self._result)

    def is_success(self) -> bool:
        work = self._operation.work
        return self._operation.failure() is None and (
            work is None or not work.is_completed() or work.is_success()
        )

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
