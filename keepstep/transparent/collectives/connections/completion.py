"""Learn, without blocking the caller, when operations of an inner group have ended."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any

import torch

from keepstep import clock
from keepstep.worker.groups.cuda_work import DeviceWork
from keepstep.worker.groups.gloo import OPERATION_TIMEOUT
from keepstep.worker.groups.nccl import NcclFabric, poll_interval_s
from keepstep.worker.groups.p2p import ThreadedWork
from keepstep.worker.process.cuda_graphs import select_gpu, side_stream

OnEnd = Callable[[Exception | None], None]


def _error_of(wait: Callable[..., Any], *arguments: Any) -> Exception | None:
    try:
        wait(*arguments)
    except Exception as error:
        return error
    return None


class HostWatcher:
    """Watches gloo's operations. Those without a future take a helper thread, one for each channel."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: dict[str, deque[tuple[Any, OnEnd]]] = {}
        self._without_future = {"send", "recv"}

    def watch(self, work: Any, name: str, channel: str, on_end: OnEnd) -> None:
        """Call `on_end` with the error of operation `name`, or None."""
        if name not in self._without_future:
            try:
                future = work.get_future()
            except RuntimeError:
                self._without_future.add(name)
            else:
                if torch.autograd._profiler_enabled():
                    # gloo writes to the profiler's record after the future's callbacks, but before `wait` returns.
                    # A script that went on earlier could stop the profiler, which frees that record.
                    waiter = ThreadedWork(lambda: on_end(_error_of(work.wait, OPERATION_TIMEOUT)))
                    future.add_done_callback(lambda done: waiter.start())
                else:
                    future.add_done_callback(lambda done: on_end(_error_of(done.value)))
                return
        with self._lock:
            queue = self._waiting.setdefault(channel, deque())
            queue.append((work, on_end))
            is_first = len(queue) == 1
        if is_first:
            ThreadedWork(lambda: self._serve(channel, queue)).start()

    def _serve(self, channel: str, queue: deque[tuple[Any, OnEnd]]) -> None:
        more = True
        while more:
            work, on_end = queue[0]
            error = _error_of(work.wait, OPERATION_TIMEOUT)
            with self._lock:
                queue.popleft()
                if not (more := bool(queue)):
                    del self._waiting[channel]
            on_end(error)


class DeviceWatcher:
    """Polls NCCL's operations. One has only succeeded if it was seen complete before any abort began."""

    def __init__(self, fabric: NcclFabric) -> None:
        self._fabric = fabric
        self._changed = threading.Condition()
        self._waiting: list[tuple[DeviceWork, OnEnd]] = []
        self._busy_since_s = 0.0
        self._is_stopped = False
        self._thread = threading.Thread(target=self._run, name="keepstep-nccl", daemon=True)
        self._thread.start()

    def watch(self, work: DeviceWork, on_end: OnEnd) -> None:
        """Call `on_end` with the operation's error or None, on a stream of its own."""
        with self._changed:
            if not self._is_stopped:
                self._waiting.append((work, on_end))
                self._busy_since_s = clock.running_s()
                self._changed.notify()
                return
        on_end(RuntimeError("the communicator was aborted"))

    def stop(self) -> None:
        """Let the thread exit after the operations that it is watching, which an abort ends."""
        with self._changed:
            self._is_stopped = True
            self._changed.notify()

    def _run(self) -> None:
        try:
            select_gpu(self._fabric.device)
            # The training stream may be busy with kernels that the result's copy must not wait for.
            with torch.cuda.stream(side_stream()):
                while self._await_work():
                    if not self._poll():
                        time.sleep(poll_interval_s(self._busy_since_s))
        except RuntimeError:
            self._fabric.check_device()  # a broken GPU is reported as the script's error
            raise

    def _await_work(self) -> bool:
        with self._changed:
            self._changed.wait_for(lambda: self._waiting or self._is_stopped)
            return bool(self._waiting)

    def _poll(self) -> bool:
        ended = [one for one in self._waiting.copy() if one[0].is_completed()]
        if ended:
            self._fabric.collect_errors()
        for one in ended:
            with self._changed:
                self._waiting.remove(one)
                self._busy_since_s = clock.running_s()
            work, on_end = one
            on_end(_error_of(work.wait))
        return bool(ended)
