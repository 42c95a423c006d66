"""An inner group on `ProcessGroupNCCL2`, the backend that "nccl" selects since PyTorch 2.15.

It differs from the earlier backend in these ways:

- The constructor creates the communicator, on one GPU and within the timeout of an operation.
- Single sends use the communicator of all ranks. Only "nccl-lazy" has one for each pair.
- After an error, waiting for an operation no longer makes the stream wait, although its kernel is still running.
- Every call of NCCL takes the backend's lock, so its communicator may be nonblocking.
- An operation has a plain pointer to its backend.
- A launch has no timeout of its own, only that of its operation.

Its `reconfigure()` is not used. That mode makes the watchdog revoke a communicator at the first error, which would
release invalid data to the script and to the peers before Keepstep has marked the generation as failed. Its abort
hooks only announce what `get_error()` returns, and the monitor polls that four times as often as they can run.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from keepstep import clock
from keepstep.worker.groups.backend_names import NcclRequest
from keepstep.worker.groups.cuda_group import CommunicatorSetupError, Meet, NcclCall, NcclGroup
from keepstep.worker.groups.cuda_work import ASYNCHRONOUS_ERROR, Communicators, DeviceWork
from keepstep.worker.groups.late_gloo import LateGlooGroup
from keepstep.worker.process.cuda_graphs import relaxed_capture_mode
from keepstep.worker.process.devices import without_error_handling
from keepstep.worker.process.errors.error_origin import describe_setup_failure
from keepstep.worker.process.forked_children import never_free


class Nccl2Work(DeviceWork):
    """An operation that notices when PyTorch has not made a stream wait for it."""

    def _order_stream(self, native: Any) -> None:
        # In PyTorch 2.15, `block_current_stream` launches a spinning kernel. This backend's `wait` never aborts.
        try:
            native.wait()
        except RuntimeError as error:
            self._fail_unordered(error)
            raise

    def native_future(self) -> Any:
        native = self.native  # another thread may drop it
        future = super().native_future()
        if future is not None and self._has_failed(native):
            self._fail_unordered(RuntimeError(ASYNCHRONOUS_ERROR))
        return future

    def _has_failed(self, native: Any) -> bool:
        # The watchdog marks an operation as ended before it completes the future that tells why.
        return self.backend.get_error().name != "SUCCESS" or super()._has_failed(native)

    def _fail_unordered(self, error: RuntimeError) -> None:
        """Report an operation whose kernel may write to its outputs until the abort, unordered with any stream."""
        self._fabric.fail(error)
        if self._fabric.retries_steps:  # the script continues, and will reuse that memory
            self._fabric.wait_aborted()


class Nccl2Group(NcclGroup):
    """Creates each backend at its first use, when the GPU is known and the peers have met in the store."""

    _work_type = Nccl2Work

    def __init__(
        self,
        fabric: Communicators,
        gloo: dist.ProcessGroup | LateGlooGroup,
        request: NcclRequest,
        store: dist.Store,
        meet: Meet,
    ) -> None:
        super().__init__(fabric, gloo, request, store, meet)
        # PyTorch's own wrapper for this name cannot be used. It names a pair's communicator by how many the
        # process has created so far, on which a survivor and a replacement disagree.
        self.has_pair_communicators = request.name == "nccl-lazy"
        self._pairs: dict[int, Any] = {}  # backends by peer

    def attach_backend(self) -> None:
        """Do nothing: the backend's constructor would wait for the peers."""

    @property
    def backends(self) -> list[Any]:
        return [*super().backends, *self._pairs.copy().values()]

    def _backend_options(self) -> Any:
        options = super()._backend_options()
        # Only a nonblocking setup times out. A rank that retries steps needs that, since it cannot stash its state.
        if self._fabric.retries_steps and not self._request.is_blocking:
            options.config.blocking = 0
        return options

    def _prepare_capture(self) -> None:
        """Create the communicator without the send of `create_communicator`, which would enter the graph.

        Under torchrun it may exist already, since a barrier creates it there.
        """
        if self.backend is not None:
            return
        self._rendezvous([("communicator", self.gloo.size())])
        with self._launching, relaxed_capture_mode():
            self._fabric.check()
            if self.backend is None:
                self._create_shared_backend()

    def _enqueue_calls(self, calls: list[NcclCall], *, grouped: bool) -> Any:
        if self._uses_pair_communicator(calls[0], grouped):
            return self._enqueue_on_pair(calls[0])
        if self.backend is None:
            self._create_shared_backend()
        self._assign(calls, self.backend)
        if self.connecting:
            with self._launch_timeout(self.backend):
                return super()._enqueue_calls(calls, grouped=grouped)
        return super()._enqueue_calls(calls, grouped=grouped)

    @contextlib.contextmanager
    def _launch_timeout(self, backend: Any) -> Iterator[None]:
        """Give a nonblocking launch that connects the setup timeout. An extension applies only to its operation."""
        extend = getattr(backend, "_add_ephemeral_timeout", None)
        if extend is None or not (self.connecting and self._fabric.retries_steps):
            yield
            return
        self.setup_began_s = clock.running_s()
        backend.set_timeout(timedelta(seconds=self._fabric.setup_timeout_s(self._request.timeout_s)))
        extend(self._timeout)
        try:
            yield
        finally:
            backend.set_timeout(self._timeout)

    def _enqueue_on_pair(self, call: NcclCall) -> Any:
        tensors, peer, tag = call.arguments
        rank = self.gloo.rank()
        members = sorted({rank, peer})
        if peer not in self._pairs:
            name = f"nccl/{members[0]}-{members[-1]}"
            self._pairs[peer] = self._create_backend(name, members.index(rank), len(members))
        self._assign([call], self._pairs[peer])
        with self._launch_timeout(self._pairs[peer]):
            return getattr(self._pairs[peer], call.name)(tensors, members.index(peer), tag)

    def _assign(self, calls: list[NcclCall], backend: Any) -> None:
        """Give the calls their backend. Raises RuntimeError if an abort has begun, which may have missed it."""
        self._fabric.check()
        for call in calls:
            call.work.backend = backend

    def _create_shared_backend(self) -> None:
        rank = self.gloo.rank()
        size = self.gloo.size()
        self.backend = self._create_backend("nccl", rank, size)
        self._group.bound_device_id = self._fabric.device
        self.register_nccl()

    def _create_backend(self, name: str, rank: int, size: int) -> Any:
        """Return a connected backend. Raises RuntimeError if the setup fails, or a nonblocking one times out."""
        store = dist.PrefixStore(name, self._store)
        try:
            options = self._backend_options()
            options._timeout = timedelta(seconds=self._fabric.setup_timeout_s(self._request.timeout_s))
            with without_error_handling():
                backend = dist.ProcessGroupNCCL2(store, rank, size, options, self._fabric.device)
            backend.set_timeout(self._timeout)
        except Exception as error:  # also those of the store
            raise CommunicatorSetupError(describe_setup_failure(error)) from error
        return backend

    def keep_until_exit(self) -> None:
        """Never destroy the backends: after an abort, each would warn of a resource leak, even in a healthy job.

        `shutdown()` is no remedy. It logs a stack trace unless the watchdog has seen every operation complete.
        """
        for backend in self.backends:
            never_free(backend)
