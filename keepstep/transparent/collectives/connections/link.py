"""The connections of one generation: an inner group for each of the script's groups, and the commit barrier."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from keepstep import clock
from keepstep.core.timeouts import MAX_TIMEOUT_S
from keepstep.core.types import Generation
from keepstep.errors import ProtectionError
from keepstep.transparent.collectives import channels
from keepstep.transparent.collectives.groups import GroupSpec
from keepstep.transparent.collectives.operations.calls import CallSummary
from keepstep.wire.memory.flight_recorder import GroupRecorder, group_label
from keepstep.worker.groups.barriers import NetworkBarrier
from keepstep.worker.groups.cuda_group import NcclGroup
from keepstep.worker.groups.gloo import BACKEND, GlooFabric, set_backend_timeout
from keepstep.worker.groups.nccl import NcclFabric
from keepstep.worker.groups.p2p import ThreadedWork
from keepstep.worker.groups.store import AgentStore, StoreAborted
from keepstep.worker.groups.work import POLL_INTERVAL
from keepstep.worker.process.errors.error_origin import describe_setup_failure
from keepstep.worker.process.forked_children import never_free
from keepstep.worker.session.session import Session
from keepstep.worker.session.timeouts import connect_timeout_s

LINK_ERRORS = (RuntimeError, OSError, ProtectionError)
_CPU = torch.device("cpu")
_MAX_EXIT_POLL_S = 0.25
_EXIT_WAIT_S = 5.0
_RANKS_PER_POLL = 500  # larger jobs poll the store proportionally less often


def poll_scale(world_size: int) -> float:
    """Return the factor by which intervals between store requests grow in a job of this size."""
    return max(1.0, world_size / _RANKS_PER_POLL)


class GenerationGroups:
    """This rank's connections in `generation`, whose store and fabric the session has opened.

    Attributes:
        barriers: The number of commit barriers passed in this generation.
        operations: Those that were launched and have not ended, with their groups' keys. gloo may never end one after a failure.
        has_dispatched: Collectives could start, so all ranks of the generation have connected.
        failed: Operations whose buffers NCCL may write to until it is aborted.
    """

    def __init__(
        self,
        session: Session,
        generation: Generation,
        changed: threading.Condition,
        recorders: dict[str, GroupRecorder | None],
    ) -> None:
        assert session.store is not None
        assert session.fabric is not None
        rank = generation.rank_of(session.worker)
        assert rank is not None
        self.session = session
        self.generation = generation
        self.rank = rank
        self.store: AgentStore = session.store
        self.fabric: GlooFabric = session.fabric
        self.recorders = recorders
        self.inners: dict[str, Any] = {}
        self.operations: dict[object, str] = {}
        self.failed: list[object] = []
        self.barriers = 0
        self.is_closed = False
        self.has_dispatched = False
        self._changed = changed
        self._native_timeouts_s: dict[str, float] = {}
        self._unlogged_positions: dict[str, list[int]] = {}  # by group, in its flight recorder
        # The session would close it at the next generation, when the training thread may still be inside.
        self._local_barrier, session.local_barrier = session.local_barrier, None
        self._network_barrier: NetworkBarrier | None = None
        self._abandoned_barrier: ThreadedWork | None = None

    @property
    def is_broken(self) -> bool:
        """Whether results of this generation no longer count."""
        return self.is_closed or self.session.groups.aborted

    def fail(self, reason: str) -> None:
        """Report a failure, unless it belongs to an earlier generation."""
        with self.session.lock:
            if not self.is_closed:
                self.session.groups.abort(reason.partition("\n")[0][:300])

    # ---- connecting -----------------------------------------------------------------------------

    def connect_world(self, spec: GroupSpec) -> None:
        """Connect the first group. Raises one of LINK_ERRORS."""
        self._connect(spec)
        if self._local_barrier is None:  # on a single node, the agent sees every rank's exit
            self.fabric.watch()

    def connect_in_background(self, spec: GroupSpec) -> None:
        """Add a group. A gloo group waits for its members, and a replacement may only create it during the replay."""

        def connect() -> None:
            try:
                self._connect(spec)
            except Exception as error:  # the script would wait for the group forever
                self.fail(f"group {spec.key[:100]}: {describe_setup_failure(error)}")

        threading.Thread(target=connect, name="keepstep-connect", daemon=True).start()

    def _check_open(self) -> None:
        if self.is_closed:
            raise StoreAborted("this generation is over")

    def _connect(self, spec: GroupSpec) -> None:
        store = self.store
        name, ranks = channels.digest(spec.key), spec.ranks
        rank, size = ranks.index(self.rank), len(ranks)
        limit_s = connect_timeout_s(self.session, len(self.generation.ranks))
        is_world = not self.inners
        if is_world or not spec.uses_nccl:
            # gloo has a short timeout to connect, and a rank may arrive late: after preparing data, for example.
            store.meet({f"arrived/{name}": size}, MAX_TIMEOUT_S, self._check_open, discard=True)
        inner: Any
        if spec.uses_nccl:
            assert isinstance(self.fabric, NcclFabric)
            inner = self.fabric.add_group(store, f"group/{name}", ranks, rank, limit_s, spec.nccl)
        else:
            with store.connecting(f"group/{name}", size) as prefixed:
                inner = self.fabric.connect(prefixed, rank, size, limit_s)
            inner._register_backend(torch.device("cuda"), BACKEND.GLOO, inner._get_backend(_CPU))
        with self._changed:
            if not self.is_closed:
                self._begin_recording(spec, rank)
            self.inners[spec.key] = inner
            self._changed.notify_all()

    def _begin_recording(self, spec: GroupSpec, rank: int) -> None:
        flight_recorder = self.session.groups.flight_recorder
        if spec.key not in self.recorders:
            self.recorders[spec.key] = None if flight_recorder is None else flight_recorder.add_group()
        if (recorder := self.recorders[spec.key]) is not None:
            label = group_label(spec.ranks, int(spec.key.rpartition("#")[2]))
            recorder.begin(self.generation.number, spec.key, label, len(spec.ranks), rank)

    def note_unlogged(self, key: str, calls: Sequence[CallSummary], timeout_s: float | None) -> None:
        """Prepare for calls that bypass the log. Hold the log's lock.

        Args:
            timeout_s: The timeout that the group's backends apply from now on, if no recovery can follow.
        """
        previous = self._unlogged_positions.setdefault(key, [])
        if timeout_s is not None and self._native_timeouts_s.get(key) != timeout_s:
            self._native_timeouts_s[key] = timeout_s
            if isinstance(inner := self.inners[key], NcclGroup):
                inner.set_timeout(timedelta(seconds=timeout_s))
            else:
                set_backend_timeout(inner._get_backend(_CPU), timedelta(seconds=timeout_s))
        if (recorder := self.recorders.get(key)) is not None:
            for position in previous:  # only the latest ones count as open
                recorder.ended(position)
            self._unlogged_positions[key] = [call.enter(recorder) for call in calls]

    def batched_groups(self) -> set[str]:
        """Return the keys of the NCCL groups that have launched batches of sends and receives."""
        inners = self.inners.copy().items()
        return {key for key, inner in inners if isinstance(inner, NcclGroup) and inner.has_batched_sends}

    # ---- the commit barrier ---------------------------------------------------------------------

    def await_exits(self, interrupted: Callable[[], bool]) -> bool:
        """Wait until every rank's script has ended. Return False once `interrupted()`."""
        began_s, size = clock.running_s(), len(self.generation.ranks)
        exited = self.store.add(self.exit_key, 1)
        while exited < size:
            time.sleep(poll_scale(size) * min(_MAX_EXIT_POLL_S, 0.002 + (clock.running_s() - began_s) / 10))
            if interrupted():
                return False
            exited = self.store.add(self.exit_key, 0)
        return True

    @property
    def exit_key(self) -> str:
        """Exists in the store if some rank's next barrier is the one at exit."""
        return f"exiting/{self.barriers}"

    def reduce(self, world: str, pending: int, interrupted: Callable[[], bool]) -> int | None:
        """Return the largest `pending` of all ranks, or None once `interrupted()`. Raises RuntimeError."""
        if self._local_barrier is not None:
            return self._local_barrier.reduce(pending, interrupted)
        if self._network_barrier is None:
            self._network_barrier = NetworkBarrier(self.inners[world], self.rank, len(self.generation.ranks))
        work = self._network_barrier.contribute(pending)
        while True:
            try:
                work.wait(POLL_INTERVAL)
                return self._network_barrier.largest
            except RuntimeError:
                if work.is_completed() and not work.is_success():
                    work.wait()  # raises the real error
                if interrupted():
                    self._abandoned_barrier = work
                    return None

    # ---- closing --------------------------------------------------------------------------------

    def close(self) -> None:
        """Unblock the threads that wait for this generation's groups."""
        with self._changed:
            self.is_closed = True
            self._changed.notify_all()

    def finish_abort(self) -> None:
        """Abort the communicators of a closed link. Call once all members have frozen their logs."""
        if isinstance(self.fabric, NcclFabric):
            self.fabric.may_abort = lambda: True
        self.fabric.wait_aborted()
        self.failed.clear()

    def drop_group(self, key: str) -> None:
        """Free the connections of a group that all members have finished using."""
        if not isinstance(self.inners.get(key), NcclGroup | None):
            _destroy_in_background([self.inners.pop(key)])

    def release(self) -> None:
        """Free the inner groups of a closed link, once the replay that followed it has ended."""
        inners, self.inners, self._network_barrier = self.inners, {}, None
        if self._local_barrier is not None:
            self._local_barrier.close()
        busy = {*self.operations.copy().values(), *self._unlogged_positions}  # nothing tells when those end
        if (barrier := self._abandoned_barrier) is not None and not barrier.is_completed():
            busy.update(list(inners)[:1])
        for key in busy & inners.keys():  # leak them: a destructor would wait for the operation forever
            never_free(inners.pop(key))
        _destroy_in_background([inners.pop(key) for key in list(inners)])
        if isinstance(self.fabric, NcclFabric):
            self.fabric.groups = []
        self.fabric.on_hangup = lambda host: True  # a cycle would keep the device's thread and sockets

    def before_exit(self) -> None:
        """End what still waits in gloo: its threads must not wake up during the interpreter's exit."""
        if self.operations and not isinstance(self.fabric, NcclFabric):
            self.close()
            self.fabric.abort()
            deadline_s = clock.running_s() + _EXIT_WAIT_S
            while self.operations and not self.fabric.is_quiesced and clock.running_s() < deadline_s:
                time.sleep(POLL_INTERVAL.total_seconds())
        if (barrier := self._abandoned_barrier) is not None and not barrier.is_completed():
            GlooFabric.abort(self.fabric)
            try:
                barrier.wait(20 * POLL_INTERVAL)
            except RuntimeError:
                return


def _destroy_in_background(inners: list[dist.ProcessGroup]) -> None:
    """After an error, the destructor of an NCCL group takes seconds."""
    threading.Thread(target=inners.clear, name="keepstep-release", daemon=False).start()
