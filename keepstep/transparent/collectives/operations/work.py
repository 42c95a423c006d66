"""The script's handle of a logged collective. It stays pending through any number of recoveries."""

from __future__ import annotations

import math
import sys
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from types import FrameType
from typing import Any

import torch
from torch import Tensor

from keepstep import clock
from keepstep.worker.groups.work import ScriptWork, WaitTimer

_TIMEOUT_POLL_S = 0.05
# Their callbacks only convert the result, so it does not matter when they run.
_SIMPLE_HOOKS = "torch.distributed.algorithms.ddp_comm_hooks.default_hooks"
_state_lock = threading.Lock()


class PendingWork(ScriptWork):
    """Completes once the result is known to be valid, and has been copied to the script's tensors.

    Args:
        is_recovering: Tells when a timeout must not run.
        device: The GPU of the result, if any.
        early_future: `get_future` may return before the collective is complete.
        for_reducer: DDP's C++ code reads the future.

    Attributes:
        timeout_s: The call's own timeout, which takes the place of its group's. 0 if it has none.
        source: The sender's rank in the group, if this is a receive.
    """

    def __init__(
        self,
        outputs: list[Tensor],
        waits: WaitTimer,
        is_recovering: Callable[[], bool],
        *,
        device: torch.device | None,
        early_future: bool,
        for_reducer: bool = False,
    ) -> None:
        super().__init__()
        self._outputs = outputs
        self._waits = waits
        self._is_recovering = is_recovering
        self._device = device
        self._early_future = early_future
        self._for_reducer = for_reducer
        self.timeout_s = 0.0
        self.source: int | None = None
        self.is_awaited = self._done = False
        self._error: Exception | None = None
        self._future: torch.futures.Future[Any] | None = None
        self._running = threading.Lock()
        self._running.acquire()

    @property
    def has_future(self) -> bool:
        """Whether completing it may run callbacks."""
        return self._future is not None

    def finish(self, error: Exception | None = None, outputs: list[Tensor] | None = None) -> None:
        """Wake the waiters and run the future's callbacks. `outputs` replaces the result."""
        with _state_lock:
            self._error, self._done, future = error, True, self._future
            self._outputs = self._outputs if outputs is None else outputs
        self._running.release()
        if future is not None:
            self._resolve(future)

    def _resolve(self, future: torch.futures.Future[Any]) -> None:
        if self._error is None:
            future.set_result(self._outputs)
        else:
            future.set_exception(self._error)

    def wait(self, timeout: timedelta | None = None) -> bool:
        if not self._done:
            began_ns, self.is_awaited = time.monotonic_ns(), True
            if timeout:
                self.timeout_s = math.inf
                self._wait_at_most(timeout.total_seconds())
            else:
                with self._running:
                    pass
            self._waits.end(began_ns)
        if self._error is not None:
            raise self._error
        return True

    def wait_quietly(self) -> None:
        """Wait on behalf of a later collective. An error is left to the script's own wait for this one."""
        try:
            self.wait()
        except Exception as error:
            if error is not self._error:
                raise

    def _wait_at_most(self, limit_s: float) -> None:
        deadline_s = clock.running_s() + limit_s
        while not self._running.acquire(timeout=min(limit_s, _TIMEOUT_POLL_S)):
            if self._is_recovering():
                deadline_s = clock.running_s() + limit_s
            elif clock.running_s() >= deadline_s:
                raise RuntimeError(f"Operation timed out: not all ranks arrived within {limit_s:g} s")
        self._running.release()

    def get_future(self) -> torch.futures.Future[Any]:
        # NCCL runs a future's callbacks at once. Callbacks that start collectives rely on that for their order.
        if not (self._early_future or _is_for_simple_hook(sys._getframe().f_back)):
            self.wait()
        with _state_lock:
            if self._future is not None:
                return self._handed_out(self._future)
            future: torch.futures.Future[Any] = torch.futures.Future(devices=self._devices())
            self._future, done = future, self._done
        if done:
            self._resolve(future)
        else:
            self._waits.handed_ns = time.monotonic_ns()
        return self._handed_out(future)

    def _handed_out(self, future: torch.futures.Future[Any]) -> torch.futures.Future[Any]:
        """To C++ code, an exception set in Python is a result, which crashes it. That of a callback is an error."""
        return future.then(lambda done: done.value()) if self._for_reducer else future

    def _devices(self) -> list[Any]:
        return [] if self._device is None else [self._device]

    def is_completed(self) -> bool:
        return self._done

    def is_success(self) -> bool:
        return self._error is None

    def exception(self) -> Exception | None:
        return self._error

    def result(self) -> list[Tensor]:
        return self._outputs

    def _source_rank(self) -> int:
        return super()._source_rank() if self.source is None else self.source


def _is_for_simple_hook(caller: FrameType | None) -> bool:
    """Return whether a future goes from one of PyTorch's simple hooks to DDP, with no callback of the script's."""
    if caller is None or caller.f_globals.get("__name__") != _SIMPLE_HOOKS:
        return False
    while caller is not None and caller.f_globals.get("__name__") == _SIMPLE_HOOKS:
        caller = caller.f_back
    return caller is None or caller.f_globals.get("__name__", "").startswith("torch.")
