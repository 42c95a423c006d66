"""An inner process group with gloo and NCCL: communicator setup, launches and grouped launches.

NCCL connects on first use, which blocks until the peers do the same. So the ranks first meet in the store, where
waiting can be interrupted. A later launch can block too: NCCL connects each algorithm when it first selects it, and
CUDA's queue can be full. PyTorch has no safe way to interrupt a launch, so after a failure such a rank restarts.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import itertools
import threading
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import timedelta
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from keepstep import clock
from keepstep.core.timeouts import MAX_TIMEOUT_S
from keepstep.errors import ProtectionError, UsageError
from keepstep.worker.groups.backend_names import NcclRequest
from keepstep.worker.groups.call_forms import RawCall, copy_of_options, is_synchronous
from keepstep.worker.groups.cuda_work import Communicators, DeviceWork, PlainEvent, current_stream
from keepstep.worker.groups.gloo import BACKEND, OPERATION_TIMEOUT, set_backend_timeout
from keepstep.worker.groups.late_gloo import LateGlooGroup
from keepstep.worker.groups.work import outputs_of
from keepstep.worker.process.devices import without_error_handling
from keepstep.worker.process.errors.error_classifier import NCCL_FAULT_TEXT
from keepstep.worker.process.forked_children import keep_in_forks
from keepstep.worker.process.standstill import sampler

CAPTURED = (
    "a collective is being captured in a CUDA graph, which could not be replayed after a recovery. "
    "Keep collectives outside the graph, or set KEEPSTEP_DISABLE=1."
)
SETUP_TIMEOUT = "TORCH_NCCL_NONBLOCKING_TIMEOUT"
_SCRIPT_OPTIONS = ("is_high_priority_stream", "config", "encryption_psk")
_MESSAGES = ("send", "recv")
_ROOTED = ("gather", "scatter")  # these need other connections for each root
_INDEX_TYPES = (torch.int32, torch.int64)
_ALL_TO_ALL = ("alltoall", "alltoall_base", "all_to_all_single")
_MADE_OF_MESSAGES = frozenset({*_MESSAGES, *_ALL_TO_ALL, *_ROOTED})
_SMALL_BYTES = 1024  # up to here, the size is taken not to change NCCL's choice of an algorithm
ALGORITHM_WAIT_S = 15.0
_JOIN_POLL_S = 0.05
_CALLER_DEPTH = 8  # stack frames between a launch and the caller of the outer group

# Waits until the given number of members has arrived at each key, for at most the given seconds.
Meet = Callable[[Mapping[str, int], float], None]


class CommunicatorSetupError(RuntimeError):
    """A communicator could not connect."""


class NcclCall(NamedTuple):
    """An operation to launch, and the handle that its caller has got."""

    name: str
    arguments: tuple[Any, ...]
    work: DeviceWork


class NcclGroup:
    """Has the collectives of a ProcessGroup. Those on CUDA tensors return a `DeviceWork`.

    This class uses PyTorch's earlier NCCL backend. `Nccl2Group` adapts it to the rewritten one.
    Never make the earlier one nonblocking: its all-to-all, gather and scatter then query NCCL without the lock
    that its other threads take, as all its operations do before PyTorch 2.10.

    Args:
        gloo: Runs the operations on CPU tensors.
    """

    _work_type = DeviceWork

    def __init__(
        self,
        fabric: Communicators,
        gloo: dist.ProcessGroup | LateGlooGroup,
        request: NcclRequest,
        store: dist.Store,
        meet: Meet,
    ) -> None:
        self._fabric = fabric
        self.gloo = gloo
        self._group = dist.ProcessGroup(store, gloo.rank(), gloo.size())
        keep_in_forks(self._group)
        self._request = request
        self._store = store
        self._meet = meet
        self._timeout = OPERATION_TIMEOUT
        self.has_pair_communicators = True
        self.backend: Any = None  # has the communicator of all ranks
        self._id = id(self)  # each launch needs it
        self.in_rendezvous = False
        self.rendezvous_count = 0
        self.in_launch = False
        self.connecting = False
        self.needs_eager_setup = request.needs_eager_setup(gloo.size())
        self.has_batched_sends = False  # or other sends on the communicator of all ranks
        self._connected: set[str] = set()
        self._connected_operations: set[str] = set()  # no call of these needs another rendezvous
        self.setup_began_s = 0.0
        self._launching = threading.Lock()
        self._is_aborted = False
        self._batch: list[NcclCall] | None = None
        self._setup_calls: list[NcclCall] = []  # keeps their tensors allocated

    def attach_backend(self) -> None:
        """Add NCCL to the group. Call once, before its first use. Creates no communicator."""
        store = dist.PrefixStore("nccl", self._store)
        with without_error_handling():
            self.backend = dist.ProcessGroupNCCL(
                store, self.gloo.rank(), self.gloo.size(), self._backend_options()
            )
        self.register_nccl()

    def register_nccl(self) -> None:
        """Make `backend` serve the group. Since PyTorch 2.15, a default backend must exist once it is named."""
        self._group._register_backend(self._fabric.device, BACKEND.NCCL, self.backend)
        self._group._set_default_backend(BACKEND.NCCL)

    def _backend_options(self) -> Any:
        options = dist.ProcessGroupNCCL.Options()
        if isinstance(requested := self._request.options, dist.ProcessGroupNCCL.Options):
            for name in _SCRIPT_OPTIONS:
                if hasattr(requested, name):
                    setattr(options, name, getattr(requested, name))
        options._timeout = self._timeout
        if self._request.is_blocking:
            options.config.blocking = 1
        return options

    @property
    def is_launching(self) -> bool:
        """Whether a thread is inside a call of PyTorch that launches an operation or creates a communicator."""
        return self._launching.locked() and not self._is_aborted

    @property
    def is_setup_awaited(self) -> bool:
        """Whether an abort waits for a running setup. A rank that retries steps would lose its state in a restart."""
        return self.connecting and self._fabric.retries_steps and not self.setup_overdue_s()

    def setup_overdue_s(self) -> float:
        """Return by how much a running setup has exceeded its timeout, or 0."""
        if not self.connecting:
            return 0.0
        limit_s = self._fabric.setup_timeout_s(self._request.timeout_s)
        return max(0.0, clock.running_s() - self.setup_began_s - limit_s)

    @property
    def backends(self) -> list[Any]:
        """The NCCL backends that exist so far."""
        return [] if self.backend is None else [self.backend]

    def set_timeout(self, timeout: timedelta) -> None:
        """Make gloo and NCCL apply `timeout` to later operations."""
        self._timeout = timeout
        if isinstance(self.gloo, LateGlooGroup):
            self.gloo.set_timeout(timeout)
        else:
            set_backend_timeout(self.gloo._get_backend(torch.device("cpu")), timeout)
        for backend in self.backends:
            set_backend_timeout(backend, timeout)

    def __getattr__(self, name: str) -> Any:
        return functools.partial(self._collective, name)

    def barrier(self, opts: Any = None) -> Any:
        """A gloo barrier. If it names a GPU, it first waits for the current stream, as NCCL's does."""
        if opts is not None and opts.device_ids:
            if self._fabric.device.index is None:
                self._fabric.device = torch.device("cuda", opts.device_ids[0])
            self.create_communicator()  # scripts rely on this before batched sends between some ranks
            self._fabric.synchronize(())
        on_cpu = dist.BarrierOptions()
        on_cpu.device = torch.device("cpu")
        return self.gloo.barrier(on_cpu)

    def create_communicator(self) -> None:
        """Create the communicator of all ranks, if necessary. Raises RuntimeError on a failure or an abort."""
        if "communicator" not in self._connected:
            self._send_to_self()

    def order_stream(self) -> None:
        """Make the current stream wait for the group's collectives, also for those whose handles are gone."""
        if "communicator" in self._connected:
            self._send_to_self().block_stream()

    def _send_to_self(self) -> DeviceWork:
        # A send to itself needs no matching operation: a peer's first call may be any collective.
        # `eager_connect_single_device` would also change which communicator unbatched sends use.
        rank, device = self.gloo.rank(), self._fabric.device
        self._setup_calls = [
            NcclCall(name, ([torch.zeros(1, device=device)], rank, 0), self._work_type(self._fabric))
            for name in _MESSAGES
        ]
        self._connect_and_enqueue(self._setup_calls, grouped=True)
        return self._setup_calls[-1].work

    def communicator_handle(self) -> int:
        """Create the communicator of all ranks, and return NCCL's handle once it is idle."""
        self.create_communicator()
        if self._setup_calls:  # a capture creates the communicator without them
            self._setup_calls[-1].work.wait()
        if not hasattr(self.backend, "_comm_ptr"):
            raise UsageError(
                f"_comm_ptr(): PyTorch {torch.__version__} does not give out NCCL's communicator"
            )
        with torch.cuda.device(self._fabric.device):
            return int(self.backend._comm_ptr())

    def launch(self, call: RawCall, device: torch.device) -> DeviceWork:
        """Launch an operation on tensors of a GPU by the shortest path. Not for a rank that retries steps.

        A synchronous one runs on the current stream, as under torchrun. That stream must not be capturing.
        Raises RuntimeError on a failure or an abort.
        """
        name, arguments = call
        fabric = self._fabric
        work: DeviceWork
        if name not in self._connected_operations:
            work = self._collective(name, *arguments)
            if is_synchronous(arguments):
                work.block_stream()
            return work
        fabric.device = device
        work = self._work_type(fabric)
        work.backend = self.backend
        try:
            stream = current_stream(device.index)
            work.reached = PlainEvent()
            work.reached.record(stream)
            work.native = self.launch_untracked(call)
            if work.native is None:
                work.note_ordered(stream)
        except RuntimeError:
            fabric.check_device()
            raise
        fabric.note_launch(work, self._id)
        return work

    def launch_untracked(self, call: RawCall) -> Any:
        """Like `launch`, but return PyTorch's handle. The earlier backend has none for a synchronous operation."""
        name, arguments = call
        if name not in self._connected_operations:
            return self.launch(call, self._fabric.device).native
        self._fabric.may_hold_unsent_data = True
        if sampler.is_paused:
            sampler.wait_while_paused(self._fabric)
        with self._launching:
            self._fabric.check()
            return getattr(self._group, name)(*arguments)

    def launch_batch(self, calls: Sequence[RawCall]) -> DeviceWork:
        """Launch operations on CUDA tensors as one. Its handle reports a failure of the launch."""
        with self.batch():
            works: list[DeviceWork] = [self._collective(name, *arguments) for name, arguments in calls]
        return works[-1]

    def launch_captured(self, calls: Sequence[RawCall], *, grouped: bool) -> Any:
        """Add operations to the CUDA graph that the current stream captures, and return PyTorch's handle."""
        if (tensor := first_tensor(calls)) is not None:
            self._fabric.device = tensor.device
        sampler.watch(self._fabric)
        self._prepare_capture()
        captured = [NcclCall(name, arguments, self._work_type(self._fabric)) for name, arguments in calls]
        return self._enqueue_group(captured) if grouped else self._enqueue(captured[0])

    def _prepare_capture(self) -> None:
        """Do nothing: the earlier backend creates its communicator itself."""

    def has_rejected(self, error: Exception) -> bool:
        """Return whether a launch has raised `error` although nothing has failed."""
        fabric = self._fabric
        fabric.check_device()
        fabric.collect_errors()
        if fabric.failure or fabric.aborting.is_set():
            return False
        failures = (CommunicatorSetupError, ProtectionError, dist.DistNetworkError, torch.AcceleratorError)
        return not (isinstance(error, failures) or NCCL_FAULT_TEXT.search(str(error)))

    def _collective(self, name: str, *arguments: Any) -> Any:
        tensor = first_tensor(arguments)
        if tensor is None or not tensor.is_cuda:
            return getattr(self.gloo, name)(*arguments)
        if torch.cuda.is_current_stream_capturing():
            raise UsageError(CAPTURED)
        self._fabric.device = tensor.device
        if is_synchronous(arguments):  # such a collective would return no handle
            arguments = (*arguments[:-1], copy_of_options(arguments[-1]))
            arguments[-1].asyncOp = True
        try:
            call = NcclCall(name, arguments, self._new_work(name, arguments, tensor))
            if self._batch is None:
                self._launch([call], grouped=False)
            else:
                self._batch.append(call)
        except RuntimeError:
            self._fabric.check_device()
            raise
        return call.work

    def _new_work(self, name: str, arguments: tuple[Any, ...], tensor: torch.Tensor) -> DeviceWork:
        if not self._fabric.retries_steps:
            return self._work_type(self._fabric)
        if name == "broadcast" and _is_ddp_broadcast():
            # DDP copies the result into the model's buffers, which a replacement may copy from this rank.
            return self._work_type(self._fabric, preserved=tensor)
        # An invalid index would trip a device assert, which no process survives.
        indices = not name.startswith("allreduce") and any(
            output.dtype in _INDEX_TYPES for output in outputs_of(name, arguments)
        )
        return self._work_type(self._fabric, needs_host_wait=indices)

    @contextlib.contextmanager
    def batch(self) -> Iterator[None]:
        """Launch the operations of the block as one NCCL group, so that they progress together."""
        calls: list[Any] = []
        self._batch = calls
        launching = False
        try:
            yield
            if launching := bool(calls):
                self._launch(calls, grouped=True)
        except Exception as error:
            if launching and self.has_rejected(error):
                for call in calls:
                    call.work.note_ordered(current_stream(self._fabric.device.index))
                raise
            if calls:
                self._fabric.fail(error)  # the handles of the batch report it
            if not (launching and isinstance(error, RuntimeError)):
                raise
        finally:
            self._batch = None

    def _launch(self, calls: list[NcclCall], *, grouped: bool) -> None:
        self._fabric.may_hold_unsent_data = True
        if any(call.name in _MESSAGES and not self._uses_pair_communicator(call, grouped) for call in calls):
            self.has_batched_sends = True
            if self.gloo.size() > 2:
                # The batch may wait for a neighbor that first needs the communicator for another batch.
                self.create_communicator()
        self._connect_and_enqueue(calls, grouped=grouped)

    def _connect_and_enqueue(self, calls: list[NcclCall], *, grouped: bool) -> None:
        needed = {one for call in calls for one in self._connections(call, grouped)}
        if new := [one for one in needed if one[0] not in self._connected]:
            self._rendezvous(new)
            sampler.watch(self._fabric)
        may_connect = (self._fabric.retries_steps and self._meet_for_algorithm(calls[0])) or bool(new)
        if sampler.is_paused:
            sampler.wait_while_paused(self._fabric)
        # This blocks on a full queue, which an abort can release as long as the lock is free.
        reached = torch.cuda.current_stream(self._fabric.device).record_event()
        started_s = clock.running_s()
        with self._launching:
            self.setup_began_s = started_s
            self.connecting = may_connect
            self.in_launch = True
            try:
                self._fabric.check()
                native = self._enqueue_calls(calls, grouped=grouped)
            except RuntimeError as error:
                if may_connect and (isinstance(error, dist.DistError) or self.setup_overdue_s()):
                    raise CommunicatorSetupError(str(error)) from None
                raise
            finally:
                self.in_launch = False
                self.connecting = False
        for call in calls:
            call.work.native, call.work.reached = native, reached
            call.work.is_message = call.name in _MESSAGES
            self._fabric.note_launch(call.work, self._id)
            if call.name not in (*_MESSAGES, *_ROOTED):
                self._connected_operations.add(call.name)
        if may_connect:
            self._fabric.on_setup(clock.running_s() - started_s)

    def _uses_pair_communicator(self, call: NcclCall, grouped: bool) -> bool:
        return call.name in _MESSAGES and not grouped and self.has_pair_communicators

    def _enqueue_calls(self, calls: list[NcclCall], *, grouped: bool) -> Any:
        """Launch the calls, and return PyTorch's handle. The caller holds `_launching`."""
        return self._enqueue_group(calls) if grouped else self._enqueue(calls[0])

    def _enqueue(self, call: NcclCall) -> Any:
        return getattr(self._group, call.name)(*call.arguments)

    def _enqueue_group(self, calls: list[NcclCall]) -> Any:
        self._group._start_coalescing(self._fabric.device)
        try:
            for call in calls:
                self._enqueue(call)
        finally:  # an open NCCL group would capture this thread's calls in later generations too
            native = self._group._end_coalescing(self._fabric.device)
        return native

    def _connections(self, call: NcclCall, grouped: bool) -> Iterator[tuple[str, int]]:
        """Yield what NCCL must have connected for `call`, each with the number of ranks that take part."""
        rank, size = self.gloo.rank(), self.gloo.size()
        if call.name in _MESSAGES:
            pair = (rank, call.arguments[1]) if call.name == "send" else (call.arguments[1], rank)
            is_on_pair = self._uses_pair_communicator(call, grouped)
            yield f"{'pair' if is_on_pair else 'shared'}/{pair[0]}-{pair[1]}", len(set(pair))
            if is_on_pair:
                return
        elif call.name in _ALL_TO_ALL:
            yield "all-to-all", size
        elif call.name in _ROOTED:
            yield f"{call.name}/{getattr(call.arguments[-1], 'rootRank', '')}", size
        yield "communicator", size

    def _meet_for_algorithm(self, call: NcclCall) -> bool:
        """Wait for the peers before the first collective of a kind and size. Returns whether all have just met.

        NCCL may connect another algorithm for it, and a lost peer would then block all survivors in the launch.
        The wait is short, because NCCL may also need no peer, and the script may rely on the launch returning.
        """
        if call.name in _MADE_OF_MESSAGES:
            return False
        key = f"{call.name}/{_size_class(call)}"
        if key in self._connected:
            return False
        self._connected.add(key)
        deadline_s = clock.running_s() + ALGORITHM_WAIT_S
        try:
            self._rendezvous([(key, self.gloo.size())], ALGORITHM_WAIT_S)
        except RuntimeError:
            # The store may have been lost with a peer's node. The launch checks whether a failure is known by then.
            clock.wait(self._fabric.aborting.wait, max(0.0, deadline_s - clock.running_s()))
            return False
        return True

    def _rendezvous(self, connections: list[tuple[str, int]], timeout_s: float = MAX_TIMEOUT_S) -> None:
        """Wait for the peers, like a collective: until they arrive or the generation is aborted."""
        self.rendezvous_count += 1
        self.in_rendezvous = True
        try:
            self._meet(dict(connections), timeout_s)
            self._connected.update(key for key, _ in connections)
        except (ProtectionError, TimeoutError) as error:
            raise CommunicatorSetupError(f"communicator setup: {error}") from None
        finally:
            self.in_rendezvous = False

    def abort(self) -> None:
        """Wait for a concurrent launch, and abort the communicators. Mark the fabric as aborting first.

        An abort frees the communicator, to which a launch has a plain pointer in both backends.
        """
        with self._launching:
            if self._is_aborted:
                return
            self._is_aborted = True
            run_concurrently([functools.partial(self._abort_backend, backend) for backend in self.backends])

    def _abort_backend(self, backend: Any) -> None:
        torch.cuda.set_device(self._fabric.device)
        backend.abort()


def run_concurrently(calls: list[Callable[[], None]], gives_up: Callable[[], bool] = lambda: False) -> bool:
    """Give each call a thread, since an abort can block behind another communicator's kernels.

    Returns True when all have ended, or False once `gives_up()`.
    """

    def run(call: Callable[[], None]) -> None:
        with contextlib.suppress(RuntimeError):  # the caller checks the device afterwards
            call()

    threads = [
        threading.Thread(target=run, args=(call,), name="keepstep-abort", daemon=True) for call in calls
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        while thread.is_alive():
            if gives_up():
                return False
            thread.join(_JOIN_POLL_S)
    return True


def first_tensor(value: Any) -> torch.Tensor | None:
    """Return the first tensor in nested arguments. A gather has no outputs except on its root."""
    match value:
        case [[torch.Tensor() as tensor, *_], *_] | [torch.Tensor() as tensor, *_]:
            return tensor
        case list() | tuple():
            return next((found for item in value if (found := first_tensor(item)) is not None), None)
    return value if isinstance(value, torch.Tensor) else None


def _size_class(call: NcclCall) -> int:
    """Return the binary logarithm of a size that all ranks share. The outputs of a reduce-scatter may differ."""
    tensor = first_tensor(call.arguments[1:] if "reduce_scatter" in call.name else call.arguments)
    size_bytes = 0 if tensor is None else tensor.numel() * tensor.element_size()
    return max(size_bytes, _SMALL_BYTES).bit_length()


def _is_ddp_broadcast() -> bool:
    frames = itertools.islice(traceback.walk_stack(inspect.currentframe()), _CALLER_DEPTH)
    return any(frame.f_code.co_name == "_distributed_broadcast_coalesced" for frame, _ in frames)
