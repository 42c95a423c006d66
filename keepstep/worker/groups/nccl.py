"""The NCCL communicators of one generation: creating, checking and aborting them.

An abort releases NCCL's kernels with invalid data in their outputs, and PyTorch then reports success. The fabric is
therefore marked as aborting before any abort, and only work that was seen complete before that mark has succeeded.
"""

from __future__ import annotations

import contextlib
import functools
import threading
import time
import weakref
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist

from keepstep import clock
from keepstep.core.worker.standstill import quiet_period_s
from keepstep.errors import ProtectionError
from keepstep.worker.groups.backend_names import NcclRequest
from keepstep.worker.groups.cuda_group import Meet, NcclGroup, run_concurrently
from keepstep.worker.groups.cuda_work import ASYNCHRONOUS_ERROR, DeviceWork
from keepstep.worker.groups.gloo import GlooFabric
from keepstep.worker.groups.late_gloo import LateGlooGroup
from keepstep.worker.groups.nccl2 import Nccl2Group
from keepstep.worker.groups.store import AgentStore
from keepstep.worker.process.cuda_graphs import may_hold_communicators, select_gpu
from keepstep.worker.process.standstill import CollectiveSample

# Must be set before the first group is created. No variable of NCCL itself belongs here: it would apply to every
# communicator of the process, and one that is shared with another program hangs unless both have the same value.
ENVIRONMENT = {
    # PyTorch's watchdog must record errors, but neither abort communicators nor exit a surviving rank.
    # `without_error_handling` sets the main variable for that, only for Keepstep's own backends.
    "TORCH_NCCL_BLOCKING_WAIT": "0",
    # The rewritten backend ignores the next four.
    "TORCH_NCCL_ENABLE_MONITORING": "0",
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
    "TORCH_NCCL_RETHROW_CUDA_ERRORS": "0",
    # After an error the watchdog sleeps four times this long, and the group's destructor joins it.
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "0",
}
POLL_S, _MAX_POLL_S = 0.0001, 0.005
# An aborted kernel can pass invalid data to its peers, so they get this long to learn of the failure first.
ABORT_DELAY_S = 0.05
# A launch that is still running this long after a failure is taken to wait for a lost rank.
BLOCKED_LAUNCH_S = 5.0
EXIT_POLL_S = 0.25
_EXITED_RANKS = "exited-ranks"


def poll_interval_s(since_s: float) -> float:
    """Return a pause that makes a wait, which began at `since_s`, at most half a percent longer."""
    return min(_MAX_POLL_S, POLL_S + (clock.running_s() - since_s) / 200)


class NcclFabric(GlooFabric):
    """Gloo for CPU tensors and NCCL for CUDA tensors, both of one generation.

    Attributes:
        device: Has no index until the script has shown its GPU. Using another one would create a context there.
        retries_steps: The script continues after an abort, as in model-aware mode.
        graph_destroyers: By CUDA graph that uses the communicators, the function that destroys it.
    """

    def __init__(self, hostname: str, device: torch.device) -> None:
        super().__init__(hostname)
        self.device = device
        self.retries_steps = True
        self.stream: Any = None  # the training stream, once a commit barrier has shown it
        self.groups: list[NcclGroup] = []
        self.failure = ""  # the first error of any communicator
        self.may_hold_unsent_data = False  # an operation was launched since the last barrier
        self.aborting = threading.Event()
        self.monitor: threading.Thread | None = None  # carries out the abort
        self.may_abort: Callable[[], bool] = lambda: True  # polled before the communicators are aborted
        self.on_device_error: Callable[[Exception], None] = lambda error: None
        self.setup_timeout_s: Callable[[float], float] = lambda group_timeout_s: group_timeout_s
        self.on_setup: Callable[[float], None] = lambda setup_s: None  # a communicator has connected
        self.graph_destroyers: weakref.WeakKeyDictionary[object, Callable[[], None]] = (
            weakref.WeakKeyDictionary()
        )
        self._connecting_gloo: set[str] = set()  # the names of those groups
        self._aborted_flag: torch.Tensor | None = None
        # In order, each with the id of its group. A reference would delay the group's destructor.
        self._launched: weakref.WeakKeyDictionary[DeviceWork, int] = weakref.WeakKeyDictionary()
        self._blocking_groups: set[int] = set()  # the ids of those whose operations the GPU was last seen in

    def add_group(
        self,
        store: AgentStore,
        name: str,
        ranks: Sequence[int],
        rank: int,
        connect_timeout_s: float,
        request: NcclRequest | None,
    ) -> NcclGroup:
        """Return an inner group with both backends, which connect on first use.

        The first group must be the world. Only its gloo connects at once, so all ranks must have arrived.

        Args:
            name: The prefix of the group's keys in the store.
            ranks: The members' ranks in the world.
            rank: This member's index in `ranks`.
        """
        size = len(ranks)

        def connect_gloo() -> dist.ProcessGroup:
            self._connecting_gloo.add(name)
            try:
                with store.connecting(name, size) as prefixed:
                    return self.connect(prefixed, rank, size, connect_timeout_s)
            finally:
                self._connecting_gloo.discard(name)

        def connect_gloo_late(arrival_timeout_s: float) -> dist.ProcessGroup:
            store.meet({f"{name}/first-use/gloo": size}, arrival_timeout_s, self.check, discard=True)
            return connect_gloo()

        def meet(counts: Mapping[str, int], timeout_s: float) -> None:
            keys = {f"{name}/first-use/{key}": count for key, count in counts.items()}
            store.meet(keys, timeout_s, self.check)

        gloo: dist.ProcessGroup | LateGlooGroup
        if groups := self.groups[:1]:
            world = groups[0].gloo
            assert isinstance(world, dist.ProcessGroup)
            gloo = LateGlooGroup(self, world, name, ranks, connect_gloo_late)
        else:
            gloo = connect_gloo()
        return self.add_nccl(gloo, request or NcclRequest(), store.of_group(name, size), meet)

    def add_nccl(
        self, gloo: dist.ProcessGroup | LateGlooGroup, request: NcclRequest, store: dist.Store, meet: Meet
    ) -> NcclGroup:
        """Return an inner group that has NCCL for the members of `gloo`."""
        group_type = Nccl2Group if request.selects_nccl2 else NcclGroup
        inner = group_type(self, gloo, request, store, meet)
        inner.attach_backend()
        self.groups.append(inner)
        return inner

    # ---- errors ---------------------------------------------------------------------------------

    def check(self) -> None:
        """Raise RuntimeError if results of this generation can no longer be trusted."""
        if self.failure or self.aborting.is_set():
            raise RuntimeError(self.failure or "the communicator was aborted")

    def fail(self, error: Exception) -> None:
        """Record an error. Does not return if this worker's own device has failed."""
        self.check_device()
        self.failure = self.failure or str(error) or type(error).__name__

    def check_device(self) -> None:
        """Call `on_device_error` if the CUDA context has a persistent error."""
        if (error := self.device_error()) is not None:
            self.on_device_error(error)

    def device_error(self) -> RuntimeError | None:
        """Return the persistent error of the CUDA context, if it has one. Does not wait for the device."""
        try:
            if self.device.index is not None:
                torch.cuda.default_stream(self.device).query()
        except RuntimeError as error:
            return error
        return None

    def collect_errors(self) -> None:
        """Record what PyTorch's watchdog has found. Makes no CUDA call."""
        backends = (backend for group in self.groups for backend in group.backends)
        if not self.failure and any(backend.get_error().name != "SUCCESS" for backend in backends):
            self.failure = ASYNCHRONOUS_ERROR

    def aborted_on_device(self) -> torch.Tensor:
        """Return whether an abort has begun by the time the current stream gets here, as a device tensor."""
        if self._aborted_flag is None:
            with torch.inference_mode(False):
                self._aborted_flag = torch.zeros((), dtype=torch.bool, device="cpu", pin_memory=True)
        if self.failure or self.aborting.is_set():
            self._aborted_flag.fill_(True)
        return self._aborted_flag.to(self.device, non_blocking=True)

    # ---- progress -------------------------------------------------------------------------------

    def note_launch(self, work: DeviceWork, group_id: int) -> None:
        self._launched[work] = group_id

    def is_connecting(self) -> bool:
        """Return whether a communicator is being created, or waits for its members."""
        return any(group.connecting or group.in_rendezvous for group in self.groups)

    def is_launching(self) -> bool:
        """Return whether a thread is inside a launch, whose communicator cannot be aborted meanwhile."""
        return any(group.is_launching for group in self.groups)

    def running(self) -> list[DeviceWork]:
        """Return the operations that have not ended, oldest first."""
        works = (reference() for reference in self._launched.keyrefs())
        return [work for work in works if work is not None and not work.has_ended()]

    def is_held_up_locally(self) -> bool:
        """Return whether a group is connecting, or the GPU has yet to reach the oldest collective. Selects the GPU."""
        if self.is_connecting() or self._connecting_gloo:
            return True
        if self._launched:
            torch.cuda.set_device(self.device)
        running = self.running()
        if not running:
            return self.is_launching()  # NCCL may be connecting another algorithm
        for work in running:
            if not work.reached.query():
                return True
            # Later ones may wait for this collective. A receive, however, may be posted long before its send.
            if not work.is_message:
                break
        return False

    def activity(self) -> Hashable:
        on_host = super().activity()
        return None if on_host is None else (on_host, len(self.running()))

    def sample_collectives(self) -> CollectiveSample:
        """Return what the GPU has yet to finish, also after a failure. Selects the GPU."""
        select_gpu(self.device)
        works = (reference() for reference in self._launched.keyrefs())
        # The sample keeps these handles alive, since the script may drop them after a failure.
        reached = {work: work.reached.query() for work in works if work and not work.has_left_gpu()}
        self._blocking_groups = {self._launched[work] for work, is_reached in reached.items() if is_reached}
        # A receive may be posted long before its send, while the GPU computes its way to other collectives.
        has_reached = any(is_reached and not work.is_message for work, is_reached in reached.items())
        has_reached |= bool(reached) and all(reached.values())
        is_launching = self.is_launching()
        # After an error, PyTorch shows an operation as ended while its kernel still runs.
        may_be_in_collective = not reached and (is_launching or bool(self.failure))
        # An unprotected job's collectives have no handles, but the default stream usually waits for them.
        has_work = bool(reached) or not torch.cuda.default_stream(self.device).query()
        return CollectiveSample(
            state=(reached, is_launching, has_work),
            quiet_s=quiet_period_s(
                is_in_collective=has_reached or may_be_in_collective,
                has_other_work=has_work,
                has_graphs=bool(self.graph_destroyers) or may_hold_communicators(),
            ),
        )

    # ---- waiting --------------------------------------------------------------------------------

    def wait_for_event(self, event: Any) -> None:
        """Block until the device passes `event`. Raises RuntimeError on any failure up to then."""
        while not event.query():
            self.check()
            time.sleep(POLL_S)
        self.collect_errors()
        self.check()

    def synchronize(self, works: Iterable[Any], enqueue: Callable[[], None] | None = None) -> None:
        """Wait once for the current stream and `works`. Raises RuntimeError unless all of them succeeded.

        `enqueue` may add work to the stream. That work runs after `works`, and the wait covers it.
        """
        try:
            self.stream = torch.cuda.current_stream(self.device)
            for work in works:
                if isinstance(work, DeviceWork):
                    work.block_stream()
            if enqueue is not None:
                enqueue()
            self.wait_for_event(self.stream.record_event())
            self.may_hold_unsent_data = False  # a barrier follows, which the receivers must reach too
        except RuntimeError as error:
            self.fail(error)
            raise

    def wait_for_peers_to_exit(self, store: dist.Store, world_size: int, timeout_s: float) -> None:
        """Delay the abort at exit: a send can complete before its data has left, and an abort discards that data.

        `ncclCommFinalize` would flush it, but PyTorch cannot interrupt that call if a peer has died.
        """
        deadline_s = clock.running_s() + timeout_s
        with contextlib.suppress(ProtectionError, TimeoutError):
            exited = store.add(_EXITED_RANKS, 1)
            while self.may_hold_unsent_data and exited < world_size and clock.running_s() < deadline_s:
                if self.aborting.wait(EXIT_POLL_S) or self.failure:
                    return
                exited = store.add(_EXITED_RANKS, 0)

    # ---- aborting -------------------------------------------------------------------------------

    def abort(self) -> int:
        """Shut the gloo connections, and have the monitor abort the communicators. Does not block."""
        self.aborting.set()
        return super().abort()

    def wait_for_launches(self) -> bool:
        """Return whether all launches end within BLOCKED_LAUNCH_S. Call after `abort`, when no other can begin."""
        deadline_s = clock.running_s() + BLOCKED_LAUNCH_S
        while self.is_launching():
            if clock.running_s() > deadline_s:
                return False
            time.sleep(_MAX_POLL_S)
        return True

    def abort_communicators(self, timeout_s: float, setup_timeout_s: float) -> bool:
        """Abort all communicators. False on timeout, or if a launch stays blocked when the others are aborted.

        A setup that is awaited postpones both limits, by at most `setup_timeout_s`.
        """
        if self._aborted_flag is not None:
            self._aborted_flag.fill_(True)
        if self.device.index is None:  # no communicator exists yet
            return True
        time.sleep(ABORT_DELAY_S)
        since_s = clock.running_s()
        setup_deadline_s = since_s + setup_timeout_s

        def gives_up() -> bool:
            nonlocal since_s
            now_s = clock.running_s()
            if any(group.is_setup_awaited for group in self.groups):
                since_s = min(now_s, setup_deadline_s)
            waited_s = now_s - since_s
            return waited_s > timeout_s or (waited_s > BLOCKED_LAUNCH_S and self.is_launching())

        def destroy_graphs() -> None:
            torch.cuda.set_device(self.device)
            for destroy in list(self.graph_destroyers.values()):
                destroy()

        def abort(group: NcclGroup) -> None:
            # This abort lets the GPU go on to the collectives of other groups. Unless those are aborted by then,
            # on all ranks, they begin a transfer that their own abort interrupts.
            if id(group) in self._blocking_groups and len(self.groups) > 1:
                time.sleep(ABORT_DELAY_S)
            group.abort()

        calls: list[Callable[[], None]] = [functools.partial(abort, group) for group in self.groups]
        # An abort waits until the graphs are destroyed. That waits for a blocked replay, which only the abort ends.
        if self.graph_destroyers:
            calls.append(destroy_graphs)
        return run_concurrently(calls, gives_up)

    def drain(self, timeout_s: float) -> bool:
        """After an abort, wait for all queued work on the device. False on timeout."""

        def synchronize() -> None:
            torch.cuda.set_device(self.device)
            torch.cuda.synchronize()

        deadline_s = clock.running_s() + timeout_s
        return self.device.index is None or run_concurrently(
            [synchronize], lambda: clock.running_s() > deadline_s
        )

    def wait_aborted(self) -> None:
        """The monitor exits the process if the abort misses its deadline."""
        if self.monitor is not None:
            self.monitor.join()

    def release_at_exit(self) -> None:
        """Drop the aborted groups before the interpreter's teardown."""
        for group in self.groups:
            if isinstance(group, Nccl2Group):
                group.keep_until_exit()
        self.groups.clear()

    def release(self) -> None:
        """Destroy the groups in the background: after an error, their destructors take seconds."""
        groups, self.groups = self.groups, []
        threading.Thread(target=groups.clear, name="keepstep-release", daemon=False).start()
