"""Work handles that both modes return to the script, and the timer of its waits for other ranks."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
from torch.distributed import Work

POLL_INTERVAL = timedelta(seconds=0.05)
ABORTED_POLL_INTERVAL = timedelta(seconds=0.005)
_SUCCESS = 0  # of PyTorch's `WorkResult`


def flattened(result: Any) -> list[torch.Tensor]:
    """Return the tensors in `result`, which may be nested in lists."""
    match result:
        case [torch.Tensor() as tensor] | (torch.Tensor() as tensor):
            return [tensor]
        case list() | tuple():
            return [tensor for item in result for tensor in flattened(item)]
    return []


def completed_future(result: Any) -> torch.futures.Future[Any]:
    """Return a completed future of `result`. Waiting for it orders CUDA streams after the current one."""
    tensors = flattened(result)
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


class ScriptWork(Work):
    """The base of the handles that a script gets."""

    def synchronize(self) -> None:
        self.wait()

    def block_current_stream(self) -> None:
        self.wait()

    def get_future_result(self) -> torch.futures.Future[Any]:
        """Wait for the operation, and return a future of its success. Keepstep handles a failure itself."""
        self.wait()
        while not self.is_completed():
            time.sleep(ABORTED_POLL_INTERVAL.total_seconds())
        future: torch.futures.Future[Any] = torch.futures.Future()
        future.set_result(_SUCCESS)
        return future


class DoneWork(ScriptWork):
    """A collective that was faked locally, in a warm-up or an aborted step."""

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
        return flattened(self._future.value())


class BatchWork(ScriptWork):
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


def outputs_of(name: str, arguments: Sequence[Any]) -> list[torch.Tensor]:
    """Return the tensors that collective `name` writes, flattened in argument order."""
    if not arguments or name in ("send", "barrier"):
        return []
    first = arguments[0]
    if isinstance(first, torch.Tensor):
        return [first]
    flat: list[torch.Tensor] = []
    for item in first or []:
        flat.extend([item] if isinstance(item, torch.Tensor) else item)
    return flat
