"""`HostCopy` and `AfterCopies`, which read small results of a GPU without stalling the training thread."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from keepstep.worker.process.cuda_graphs import select_gpu
from keepstep.worker.transfer.pinned import await_event

_POLL_LIMIT_S = 600.0  # after that, the work is left to the training thread


class HostCopy:
    """Brings a tensor that nothing writes any more to the host.

    Attributes:
        arrived: Follows the copy, if `start` has enqueued it.
    """

    def __init__(self, tensor: Tensor) -> None:
        self._tensor = tensor
        self.arrived: torch.cuda.Event | None = None

    @property
    def is_on_gpu(self) -> bool:
        return self._tensor.is_cuda

    def start(self) -> None:
        """Enqueue the copy on the current stream."""
        if self.is_on_gpu:
            stream = torch.cuda.current_stream(self._tensor.device)
            self._tensor = self._tensor.to("cpu", non_blocking=True)
            self.arrived = stream.record_event()

    def read(self) -> Tensor:
        """Return the values on the host. It waits for the GPU unless they have arrived."""
        if self.arrived is not None and not self.arrived.query():
            self.arrived.synchronize()
        self._tensor = self._tensor.cpu()
        return self._tensor


class AfterCopies:
    """Starts `copies`, and runs `work` once: on a thread as soon as they have arrived, or else in `finish`.

    `work` runs under `lock`, which the callers of `finish` and `cancel` must hold.
    """

    def __init__(self, copies: Sequence[HostCopy], work: Callable[[], None], lock: threading.RLock) -> None:
        self._copies = copies
        self._work = work
        self._lock = lock
        self._error: Exception | None = None
        self.ended = threading.Event()
        for copy in copies:
            copy.start()
        with contextlib.suppress(RuntimeError):  # the process has reached its limit of threads
            threading.Thread(target=self._await_copies, name="keepstep-mirror-check", daemon=True).start()

    def finish(self) -> None:
        """Run the work unless it has run. Raises what it has raised."""
        self._run_once()
        if self._error is not None:
            raise self._error

    def cancel(self) -> None:
        self.ended.set()

    def _run_once(self) -> None:
        if self.ended.is_set():
            return
        try:
            self._work()
        except Exception as error:
            self._error = error
        finally:
            self.ended.set()

    def _await_copies(self) -> None:
        try:
            for event in [copy.arrived for copy in self._copies if copy.arrived is not None]:
                select_gpu(event.device)
                await_event(event, _POLL_LIMIT_S, self.ended.is_set)
        except RuntimeError:  # a GPU's error persists, so `finish` gets it too
            return
        with self._lock:
            self._run_once()
