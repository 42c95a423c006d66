"""Elastic process groups: a permanent outer group around an inner group that lasts one generation.

The script, DDP, FSDP2, DeviceMesh and DTensor hold an `ElasticGroup`, which forwards collectives to its inner
group. A failure aborts all groups (`GroupRegistry.abort`). The failed collective returns placeholder
values, and the next one on the main thread interrupts the step. Other collectives return at once without
communicating. Voting and state are handled by the session.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import threading
import warnings
from contextvars import ContextVar
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.distributed_c10d as c10d

from keepstep import clock
from keepstep.errors import StepInterrupted, UsageError
from keepstep.model_aware.collectives.interrupt import interrupt_if_aborted
from keepstep.model_aware.collectives.registry import GroupRegistry
from keepstep.model_aware.collectives.replay_log import (
    LogEntry,
    ReplayLog,
    patch_broadcast_object_list,
    with_aliased_outputs,
)
from keepstep.model_aware.collectives.work import (
    AbandonedError,
    BackgroundWork,
    GuardedWork,
    Operation,
    result_of,
    wait_for_completion,
)
from keepstep.patching.pytorch import torch_patches
from keepstep.wire.memory.flight_recorder import CODES, FIRST_P2P_CODE, GroupRecorder, group_label
from keepstep.worker.groups import c10d_compat, fake_collectives
from keepstep.worker.groups.backend_names import SUPPORTED_BACKENDS, NcclRequest, names_in, nccl_name_among
from keepstep.worker.groups.barriers import BARRIER_TAG, NetworkBarrier
from keepstep.worker.groups.call_forms import is_synchronous
from keepstep.worker.groups.cuda_group import NcclGroup, first_tensor
from keepstep.worker.groups.forwarding import (
    BACKEND_NAME,
    IN_LOADER_WORKER,
    ForwardingGroup,
    register_backend,
)
from keepstep.worker.groups.p2p import wrap_p2p
from keepstep.worker.groups.rejections import is_rejection
from keepstep.worker.groups.status import ScriptPlace
from keepstep.worker.groups.work import POLL_INTERVAL, BatchWork, DoneWork, outputs_of
from keepstep.worker.process.forked_children import never_free

MAX_ABORTED_COLLECTIVES = 100_000
_MAIN = threading.main_thread().ident
# The NCCL backend that the running call of `new_group` has named, which PyTorch does not get to see.
_named_nccl: ContextVar[str | None] = ContextVar("named_nccl", default=None)


IGNORED_TIMEOUT = "Keepstep ignores a process group's timeout: set --hang-timeout instead."
RECOVERING = "{name}: the job is recovering from a failure; discard this thread's work."

MISPLACED_MESSAGES = {
    ScriptPlace.AFTER_BARRIER: (
        "{name} after optimizer.step() in the same block: a failure between the two could not be "
        "recovered exactly. Move it before optimizer.step(), or into `with step.aside():` of the next "
        "iteration. A second update with its own forward and backward needs its own block."
    ),
    ScriptPlace.OUTSIDE: (
        "{name} outside a step: it could not be retried after a failure. Move it into `with step:` "
        "before optimizer.step(), or into `with step.aside():` at the start of the iteration "
        "(evaluation, logging, checkpoints; every forward of an FSDP model communicates)."
    ),
    ScriptPlace.FINISH: (
        "{name} inside run.finish(): only rank 0 runs that function. Move code that needs all ranks, "
        "such as gathering a sharded model's state dict, into `with step.aside():` of one extra step "
        "(docs/guides/model-aware/training-script.md#saving-a-sharded-model)."
    ),
}


class ElasticGroup(ForwardingGroup):
    """The process group that the script holds. `ranks` are its global ranks; `key` is equal on all members."""

    def __init__(
        self, registry: GroupRegistry[ElasticGroup], name: str, ranks: list[int], group_rank: int, size: int
    ) -> None:
        super().__init__(name, group_rank, size)
        self.registry = registry
        self.ranks = list(ranks) if ranks else list(range(size))
        self.ordinal = registry.ordinal(self.ranks)
        self.inner: dist.ProcessGroup | None = None
        # Over the inner group, if ranks span several nodes.
        self.network_barrier: NetworkBarrier | None = None
        self.flight_recorder: GroupRecorder | None = None
        # The main thread, or a GPU's backward thread, is blocked on one of its operations.
        self.waiting = False

    @property
    def key(self) -> str:
        return f"{'-'.join(map(str, self.ranks))}#{self.ordinal}"

    @property
    def short_key(self) -> str:
        """A hash of `key` for use in a store, since `key` may list thousands of ranks."""
        return hashlib.sha256(self.key.encode()).hexdigest()

    def set_rank(self, group_rank: int, ranks: list[int]) -> None:
        """Change this process's rank in the group, when a hot spare is promoted."""
        self._own_rank = group_rank
        self.ranks = list(ranks)

    def connected(self, inner: dist.ProcessGroup, generation: int) -> None:
        """Switch to the inner group `inner`, and restart collective numbering at 1."""
        if self.flight_recorder is not None:
            label = group_label(self.ranks, self.ordinal)
            self.flight_recorder.begin(generation, self.key, label, self.size(), self.getRank())
        self.inner, self.network_barrier = inner, None
        self._batches.clear()

    def wait_for(self, work: Any) -> None:
        """Wait for an operation of the inner group. Raises RuntimeError if it failed or can never complete."""
        self.waiting = threading.get_ident() == _MAIN or torch._C._current_graph_task_id() >= 0
        try:
            wait_for_completion(work, self.registry.fabric, self.registry.outstanding)
        except AbandonedError:
            # Leak the inner group: its destructor would wait for the operation forever.
            never_free(self.inner)
            raise
        finally:
            self.waiting = False

    # ---- ProcessGroup interface -----------------------------------------------------------------

    def shutdown(self) -> None:
        self.inner = None

    def abort(self) -> None:
        self.inner = None

    def monitored_barrier(self, timeout: timedelta | None = None, wait_all_ranks: bool = False) -> None:
        if not (self.registry.open or _is_background_thread()):
            self._admit("barrier")  # unlike its messages, it shows that all ranks have left the loop
        super().monitored_barrier(timeout, wait_all_ranks)

    def ends_within(self, work: Any, timeout: timedelta) -> bool:
        deadline_s = clock.running_s() + timeout.total_seconds()
        while not (work.is_completed() or self.registry.aborted):
            if clock.running_s() > deadline_s:
                return False
            with contextlib.suppress(RuntimeError):  # the last wait handles a failure
                work.inner_work.wait(POLL_INTERVAL)
        work.wait()
        return True

    def _end_coalescing(self, device: torch.device | None = None) -> BatchWork:
        calls, _ = self._batches.pop(threading.get_ident())
        with self.inner.batch() if isinstance(self.inner, NcclGroup) else contextlib.nullcontext():
            works = [self.collective(*call) for call in calls]
        return BatchWork(works)

    # ---- collective dispatch --------------------------------------------------------------------

    def collective(self, name: str, arguments: tuple[Any, ...]) -> Any:
        """Run collective `name` on the inner group, or fake it locally. In a step, a lost peer aborts the
        groups.
        """
        if self._batches and (batch := self._batches.get(threading.get_ident())):
            calls, count = batch
            calls.append((name, arguments))
            return self._end_coalescing() if len(calls) == count else None
        registry = self.registry
        if (
            threading.get_ident() != _MAIN
            and _is_background_thread()
            and not (registry.warming_up or registry.aborted)
        ):
            return self._in_background(name, arguments)
        if not (registry.open or self._admit(name)) or self.inner is None:
            return self._slow_path(name, arguments)
        code = CODES.get(name, 0)
        on_gpu = False
        if isinstance(self.inner, NcclGroup):
            on_gpu = (tensor := first_tensor(arguments)) is not None and tensor.is_cuda
            if not on_gpu and code < FIRST_P2P_CODE:
                self._order_stream()
        replay_log = registry.replay_log
        place = self.record_start(
            code, byte_count(arguments), _peer(arguments) if code >= FIRST_P2P_CODE else 0
        )
        try:
            in_setup = replay_log is not None and not replay_log.setup_over
            work = self._begin(name, with_aliased_outputs(arguments) if in_setup else arguments)
        except RuntimeError as error:
            return self.start_failed(name, arguments, place, error)
        entry = None if replay_log is None else replay_log.begin(self.key, name, outputs_of(name, arguments))
        operation = Operation(work, self, name, arguments, place, entry=entry)
        registry.track(operation)
        handle = GuardedWork(operation, registry.waits, result_of(arguments))
        if on_gpu and is_synchronous(arguments) and work.native is not None:  # that of a batch comes later
            handle.wait()
        return handle

    def _order_stream(self) -> None:
        """Wait for the group's NCCL collectives. Under torchrun, barriers and objects would follow them on NCCL."""
        for operation in reversed(self.registry.outstanding.copy()):
            if operation.is_device_collective_of(self):
                operation.wait_for_result()
                return

    def _admit(self, name: str) -> bool:
        """Return whether a collective may run outside a step or an aside. Raises UsageError."""
        registry = self.registry
        if registry.forked or registry.warming_up:
            return False
        if registry.place is ScriptPlace.AFTER_BREAK:
            all_ranks = self.size() == registry.world_size and CODES.get(name, 0) < FIRST_P2P_CODE
            if all_ranks and threading.get_ident() == _MAIN:
                registry.close_loop()
        elif registry.place in (ScriptPlace.AFTER_BARRIER, ScriptPlace.OUTSIDE) and not registry.aborted:
            registry.on_misplaced(name, MISPLACED_MESSAGES[registry.place].format(name=name))
        else:
            return False
        return not registry.aborted

    def _in_background(self, name: str, arguments: tuple[Any, ...]) -> Any:
        """Run a collective for a thread that the script started, such as an asynchronous checkpoint.

        No step waits for it, and the thread must handle its own failures.
        """
        if self.registry.forked:
            raise UsageError(IN_LOADER_WORKER.format(name=name))
        if self.inner is None:
            raise ConnectionError(RECOVERING.format(name=name))
        return BackgroundWork(self._begin(name, arguments), self, name, result_of(arguments))

    def _begin(self, name: str, arguments: tuple[Any, ...]) -> Any:
        """Start the operation on the inner group, and return a work that supports a timeout."""
        if CODES.get(name, 0) < FIRST_P2P_CODE:
            return getattr(self.inner, name)(*arguments)
        if arguments[-1] == BARRIER_TAG:
            raise UsageError(f"{name}: tag {BARRIER_TAG} is reserved by Keepstep. Use a smaller one.")
        work = getattr(self.inner, name)(*arguments)
        return wrap_p2p(work) if isinstance(work, c10d.Work) else work  # GPU works need no wrapper

    def record_start(self, code: int, byte_count: int, peer: int = 0) -> int:
        """Record the start of a collective for diagnostics, and return its flight recorder position."""
        registry, flight_recorder = self.registry, self.flight_recorder
        registry.collectives += 1
        if registry.segment is not None:
            registry.segment.collectives = registry.collectives  # shows which rank is missing in a hang
        return 0 if flight_recorder is None else flight_recorder.enter(code, byte_count, peer)

    def start_failed(self, name: str, arguments: tuple[Any, ...], place: int, error: Exception) -> DoneWork:
        """Handle a collective that the inner group failed to start."""
        self.record_failure(place)
        self.collective_failed(name, arguments, error)
        return DoneWork(result_of(arguments))

    def _slow_path(self, name: str, arguments: tuple[Any, ...]) -> Any:
        registry = self.registry
        if registry.forked:
            raise UsageError(IN_LOADER_WORKER.format(name=name))
        if registry.warming_up:
            outputs = outputs_of(name, arguments)
            if registry.replay_log is None or not registry.replay_log.replay(self.key, name, outputs):
                fake_collectives.fill_outputs(name, self.size(), self.getRank(), arguments)
            return DoneWork(result_of(arguments))
        if registry.aborted:
            interrupt_if_aborted(registry)
            self._fake_aborted(name, arguments)
            return DoneWork(result_of(arguments))
        if registry.place is ScriptPlace.FINISH and self.size() == 1:
            fake_collectives.fill_outputs(name, 1, 0, arguments)  # no other rank is involved
            return DoneWork(result_of(arguments))
        if registry.place in MISPLACED_MESSAGES:
            raise UsageError(MISPLACED_MESSAGES[registry.place].format(name=name))
        raise UsageError(
            f"{name}: the group of ranks {self.ranks} is not connected. If the script destroyed it, "
            "call dist.destroy_process_group() only after the loop."
        )

    def collective_failed(self, name: str, arguments: tuple[Any, ...], error: Exception) -> None:
        """Abort the groups, notify the session and fill the outputs with placeholder values.

        The error is raised instead if the job is only observed, or if the arguments were invalid, which no
        recovery would fix.
        """
        if self.has_rejected(arguments, error):
            raise error
        self.registry.abort(f"{name} on ranks {self.ranks}: {_first_line(error)}")
        if self.registry.observing:
            raise error
        self._fake_aborted(name, arguments)

    def has_rejected(self, arguments: tuple[Any, ...], error: Exception) -> bool:
        """Return whether the arguments have caused a collective's error. They are empty once a stream has waited."""
        if self.registry.aborted or isinstance(error, AbandonedError):
            return False
        tensor = first_tensor(arguments)
        return tensor is not None and is_rejection(error, self.inner, on_gpu=tensor.is_cuda)

    def _fake_aborted(self, name: str, arguments: tuple[Any, ...]) -> None:
        registry = self.registry
        registry.aborted_collectives += 1
        if _is_background_thread():
            raise ConnectionError(RECOVERING.format(name=name))
        if registry.place is ScriptPlace.SETUP:
            registry.on_setup_failure()  # setup is never recovered: all ranks restart
        if registry.place is not ScriptPlace.STEP and registry.place is not ScriptPlace.AFTER_BARRIER:
            raise StepInterrupted(f"{name} was interrupted by a recovery ({registry.place.value})")
        if registry.aborted_collectives > MAX_ABORTED_COLLECTIVES:
            raise StepInterrupted(
                f"{MAX_ABORTED_COLLECTIVES} collectives in one aborted step: the script is probably looping on "
                "a reduced flag"
            )
        if arguments:  # released once a stream has waited for the result
            fake_collectives.fill_outputs(name, self.size(), self.getRank(), arguments)

    def record_failure(self, place: int) -> None:
        """Mark the collective at this flight recorder position as failed."""
        if self.flight_recorder is not None:
            self.flight_recorder.failed(place)

    def save_in_replay_log(self, entry: LogEntry, name: str, arguments: tuple[Any, ...]) -> None:
        """Save a completed collective's outputs in the replay log, for a later replacement of this rank."""
        if self.registry.replay_log is not None:
            self.registry.replay_log.keep(entry, name, outputs_of(name, arguments))


def _first_line(error: Exception) -> str:
    lines = str(error).splitlines()
    return lines[0][:200] if lines else type(error).__name__


def byte_count(arguments: tuple[Any, ...]) -> int:
    """Return the size of the first tensor in bytes, for the flight recorder."""
    first = arguments[0] if arguments else None
    while type(first) is list and first:
        first = first[0]
    try:
        return first.nbytes  # type: ignore[union-attr]
    except (AttributeError, RuntimeError):  # no tensor, or a sparse one
        return 0


def _peer(arguments: tuple[Any, ...]) -> int:
    """Return the group rank of the peer of a send or receive, or -1 for any."""
    other = arguments[1] if len(arguments) > 1 else -1
    return other if isinstance(other, int) and 0 <= other < 1 << 20 else -1


def _is_background_thread() -> bool:
    """Return whether the script started this thread. Autograd's threads are dummy threads to Python."""
    thread = threading.current_thread()
    return thread is not threading.main_thread() and not isinstance(thread, threading._DummyThread)


def register(
    registry: GroupRegistry[ElasticGroup], *, devices: list[str], backend: str | None = None
) -> None:
    """Make torch build elastic groups for the backend name "keepstep". `backend` is the script's default."""
    default_nccl_name = nccl_name_among(names_in(backend)) or "nccl"
    uses_nccl = "cuda" in devices

    def create(options: Any, backend_options: Any = None) -> ElasticGroup:
        group = ElasticGroup(
            registry,
            options.group_id,
            list(options.global_ranks_in_group),
            options.group_rank,
            options.group_size,
        )
        group.nccl_request = NcclRequest.of(
            _named_nccl.get() or default_nccl_name, backend_options, options.timeout
        )
        group.backend_name = "nccl" if uses_nccl else "gloo"
        registry.add(group)
        return group

    register_backend(create, devices)
    _make_every_group_elastic()
    c10d_compat.install(ElasticGroup)

    def setup_log() -> ReplayLog | None:
        return registry.replay_log if registry.warming_up and registry.place is ScriptPlace.SETUP else None

    patch_broadcast_object_list(setup_log)


def _make_every_group_elastic() -> None:
    """Patch `new_group` to ignore an explicit backend.

    Such a group would be a plain PyTorch group, whose members could neither rendezvous nor reconnect.
    """
    original = c10d._new_group_with_tag
    if hasattr(original, "__wrapped__"):
        return

    @functools.wraps(original)
    def new_group(
        ranks: Any = None, timeout: Any = None, backend: Any = None, *more: Any, **options: Any
    ) -> Any:
        named = names_in(backend or BACKEND_NAME)
        if dist.get_backend() == BACKEND_NAME:
            if unsupported := named - SUPPORTED_BACKENDS - {BACKEND_NAME}:
                raise UsageError(
                    f"dist.new_group(backend={backend!r}): Keepstep cannot reconnect {unsupported.pop()} "
                    "after a failure. Omit the backend argument."
                )
            backend = None
            if timeout is not None and isinstance(getattr(dist.group.WORLD, "inner", None), NcclGroup):
                warnings.warn(IGNORED_TIMEOUT, stacklevel=3)
        token = _named_nccl.set(nccl_name_among(named))
        try:
            return original(ranks, timeout, backend, *more, **options)
        finally:
            _named_nccl.reset(token)

    torch_patches.assign(c10d, "_new_group_with_tag", new_group)
