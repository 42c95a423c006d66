"""The interface between the transparent worker and its process groups."""

from __future__ import annotations

import atexit
import contextlib
import dataclasses
import functools
import json
import math
import os
import threading
import time
from collections.abc import Callable, Mapping, Set
from contextlib import AbstractContextManager
from typing import Any

import torch

from keepstep.core.events import ScriptFailed
from keepstep.core.types import Generation
from keepstep.core.worker.replay_plan import ChannelState, LogState, ReplayPlan, must_restart
from keepstep.exit_codes import EXIT_FAILED, EXIT_PEER_LOST
from keepstep.patching.pytorch import torch_patches
from keepstep.transparent import library_limits
from keepstep.transparent.collectives import channels, objects, samples
from keepstep.transparent.collectives.async_saves.saves import AsyncSaves
from keepstep.transparent.collectives.connections.agreement import Agreement, agree
from keepstep.transparent.collectives.connections.alignment import (
    AlignmentCheck,
    declare_misaligned,
    was_found_misaligned,
)
from keepstep.transparent.collectives.connections.direct import DirectWork
from keepstep.transparent.collectives.connections.dispatcher import Dispatcher
from keepstep.transparent.collectives.connections.link import LINK_ERRORS, GenerationGroups
from keepstep.transparent.collectives.connections.timeouts import (
    COMMIT_BARRIER,
    NEW_GROUP,
    TimeoutClock,
    Wait,
)
from keepstep.transparent.collectives.ddp import Reducers
from keepstep.transparent.collectives.groups import (
    GroupSpec,
    GroupTable,
    LoggedGroup,
    patch_set_timeout,
    patch_split_group,
    replace_backends,
)
from keepstep.transparent.collectives.issuer import POLL_S, Issuer
from keepstep.transparent.collectives.operations.log import FULL, LATE_TASK, CollectiveLog
from keepstep.transparent.collectives.operations.results import ResultRenaming, WarmupResultCache
from keepstep.transparent.collectives.operations.scratch import BufferPool
from keepstep.transparent.collectives.operations.work import PendingWork
from keepstep.transparent.collectives.prestart import PrestartRequest
from keepstep.transparent.collectives.store import ScriptStore
from keepstep.transparent.collectives.tap import Tap, Traffic
from keepstep.transparent.collectives.task_waits import TaskWaiter
from keepstep.transparent.executor_tasks import tasks
from keepstep.transparent.problems import RECORD_CHECK, Problem
from keepstep.transparent.snapshot import SnapshotRule, register_rule
from keepstep.wire.flight_recorder import GroupRecorder, group_label
from keepstep.worker.groups.backend_names import SUPPORTED_BACKENDS, NcclRequest
from keepstep.worker.groups.gloo import wait_until_idle
from keepstep.worker.groups.nccl import NcclFabric, poll_interval_s
from keepstep.worker.groups.store import AgentStore
from keepstep.worker.groups.work import BatchWork, DoneWork
from keepstep.worker.process.devices import has_current_context
from keepstep.worker.process.error_origin import describe_setup_failure, is_internal
from keepstep.worker.session.group_setup import group_setup
from keepstep.worker.session.session import Session
from keepstep.worker.session.store_errors import StoreErrorGuard
from keepstep.worker.transfer.pinned import tolerate_graph_capture

WATCH_INTERVAL_S = 0.25
JOIN_S = 5.0
_NO_REPLAY = ReplayPlan({})

USES_STORE = Problem(
    "the default store",
    "its keys are lost in a recovery",
    "Use collectives instead after the first optimizer step, or turn off the feature that uses the store.",
)
TIMED_OUT = ("its timeout has expired, so it cannot be used again", "Raise the timeout.")
LATE_RANK = "a rank did not reach optimizer.step() within the process group's timeout of {limit_s:g} s. Raise the timeout."
WAITS_ALONE = "the replacement took another path: it and the other ranks wait for each other"


class _CompletedWorkRule(SnapshotRule):
    """A script may keep a work in a variable. At a commit point, it is complete."""

    why_rest_is_left_out = "a work is complete, so only its result matters"

    def capture(self, obj: Any) -> object:
        return tuple(obj.result())

    def create(self, cls: type, state: Any, existing: Any | None) -> object:
        return DoneWork(list(state))


def install() -> None:
    """Call before the script can import names from torch.distributed. It has no effect on other groups."""
    objects.install()
    patch_split_group()
    patch_set_timeout()
    for kind in (PendingWork, DirectWork, DoneWork, BatchWork):
        register_rule(kind, _CompletedWorkRule())


class Collectives:
    """This process's groups and its collective log. Create it before the script can create a group.

    Args:
        find_shards: Returns each rank's shard, which is equal on replicas, or nothing while that is unknown.

    Attributes:
        misaligned: The ranks reach different numbers of commit points, so barriers must not be used again.
        on_diverged: Called on any thread if this replacement's collectives differ from the lost rank's.
    """

    def __init__(self, session: Session, find_shards: Callable[[], Mapping[int, str]] = dict) -> None:
        self.misaligned = False
        self.on_diverged: Callable[[str], None] = lambda reason: session.terminate(reason)
        self._session = session
        log = self._log = CollectiveLog()
        self._table, self._reducers = GroupTable(), Reducers()
        # Both the process and its record in shared memory hold them.
        self._results = WarmupResultCache(lambda: log.limit_bytes // 2)
        self._issuer = Issuer(
            session, self._log, self._table, self._results, lambda why: self.on_diverged(why)
        )
        self._log.find_shards = find_shards
        self.saves = AsyncSaves(session, log, self._table, self._issuer)
        self.samples = samples.SampleRecorder(session, log, self._issuer, self._results)
        self._alignment = AlignmentCheck(self._log, self._table)
        self._task_waiter = TaskWaiter(log, self._issuer, self._alignment, self._gives_up)
        self._clock = TimeoutClock(log, self._issuer.direct, self._table, session.segment)
        self._prestart = PrestartRequest(session)
        self._link: GenerationGroups | None = None
        self._closed_links: list[GenerationGroups] = []
        self._recorders: dict[str, GroupRecorder | None] = {}
        self._agreement = Agreement(_NO_REPLAY)
        self._batched: set[str] = set()
        self._state: tuple[Any, bytes] = (None, b"")
        self._store = ScriptStore(self._store_connection, self._results)
        self._store_connections = threading.local()
        self._kept: list[LoggedGroup] = []  # C++ code may outlive the script's references
        self._is_installed = self._is_replacement = False
        self._ended = threading.Event()  # no more commit points follow
        self._closed = threading.Event()
        self._watcher = threading.Thread(target=self._watch, name="keepstep-waits", daemon=True)

    @property
    def tap(self) -> Tap | None:
        """Sees a live rank's collectives, or answers those of a drill."""
        return self._issuer.tap

    @tap.setter
    def tap(self, tap: Tap | None) -> None:
        self._issuer.tap = tap

    def take_traffic(self) -> Traffic:
        """Return the collectives since the last call."""
        traffic, self._issuer.traffic = self._issuer.traffic, Traffic()
        return traffic

    # ---- groups ---------------------------------------------------------------------------------

    def init_process_group(
        self, original: Callable[..., None], backend: str | None, rank: int, **script_options: Any
    ) -> None:
        """Create the default group. May be called again after `dist.destroy_process_group()`.

        In a fresh generation, call `open_fabric`, `rendezvous` and `connect` first. In a warm-up, set
        `session.groups.warming_up` first. `script_options` are the script's other arguments, by name.
        """
        if not self._is_installed:
            self._is_installed = True
            with group_setup(self._session):
                self._install()
        options = {name: value for name, value in script_options.items() if name != "init_method"}
        if options.get("store") is None:
            options["store"] = self._store
        groups_before = len(self._kept)

        def is_ours(error: Exception) -> bool:
            # PyTorch checks the script's arguments before it builds the group.
            was_built = len(self._kept) > groups_before
            return (was_built or is_internal(error)) and not self._issuer.timed_out

        with group_setup(self._session, is_ours):
            original(backend, **{**options, "rank": rank, "world_size": self._session.world_size})

    def _install(self) -> None:
        replace_backends(self.create_group, self._supports, self._guard_new_group)
        self._reducers.install()
        samples.recorder = self.samples
        if self._session.device_type == "cuda":
            self._extend_synchronize()
        install()
        if not self._session.groups.observing:
            self.saves.install()
            tasks.install()
        atexit.register(self._before_exit, os.getpid())

    def _guard_new_group(self) -> AbstractContextManager[None]:
        """Guard the building of a group. A member that is late would exceed the timeout under torchrun too."""
        return group_setup(self._session, is_ours=lambda error: not self._issuer.timed_out)

    def _extend_synchronize(self) -> None:
        """Scripts rely on a device synchronization to complete collectives whose works they do not wait for."""

        def extended(original: Callable[..., None]) -> Callable[..., None]:
            @functools.wraps(original)
            def synchronize(*arguments: Any, **options: Any) -> None:
                self._issuer.wait_for_device()
                original(*arguments, **options)

            return synchronize

        torch_patches.assign(torch.cuda, "synchronize", extended(torch.cuda.synchronize))
        torch_patches.assign(torch.accelerator, "synchronize", extended(torch.accelerator.synchronize))

    def _supports(self, backends: set[str]) -> bool:
        supported = SUPPORTED_BACKENDS if self._session.device_type == "cuda" else {"gloo"}
        if backends - supported - {"fake"}:
            self._issuer.lasting_problems["backend"] = Problem(
                "dist.new_group()",
                f"a group with the backend {min(backends - supported)} cannot be reconnected",
                "Use gloo, or nccl if init_process_group() names it too.",
            )
        return backends <= supported

    def create_group(self, options: Any, nccl: NcclRequest | None) -> LoggedGroup:
        """Return a new group. torch calls this on its members, with a `_DistributedBackendOptions`."""
        ranks = list(options.global_ranks_in_group) or range(options.group_size)
        with self._log.lock:
            spec = self._table.create(ranks, nccl, options.timeout)
            dispatcher = self._issuer.dispatcher  # without one, `start_replay` connects the group
        if dispatcher is not None and not self._session.groups.warming_up:
            self._connect_new_group(dispatcher.link, spec)
        if nccl is None and not self._session.groups.warming_up:  # as with gloo, wait for the other members
            self._await_members(spec.key)
        group = LoggedGroup(spec, options, self._issuer.issue, self._table)
        self._kept.append(group)
        if not self._table.established:
            self.saves.setup_groups[spec.key] = group
        return group

    def _await_members(self, key: str) -> None:
        timed_out, self._clock.blocked_in = self._issuer.timed_out, (key, NEW_GROUP)
        try:
            self._wait_until(
                lambda: key in timed_out or (self._link is not None and key in self._link.inners)
            )
        finally:
            self._clock.blocked_in = None
        if key in timed_out:
            raise RuntimeError(timed_out[key])

    def _connect_new_group(self, link: GenerationGroups, spec: GroupSpec) -> None:
        if spec is not self._table.world:
            link.connect_in_background(spec)
            return
        try:
            link.connect_world(spec)
        except LINK_ERRORS as error:
            link.fail(describe_setup_failure(error))
            self._session.await_restart()

    def _wait_until(self, condition: Callable[[], bool]) -> None:
        groups = self._session.groups
        with self._log.lock:
            while not self._log.lock.wait_for(condition, POLL_S):
                if groups.observing and groups.failed:
                    raise RuntimeError(groups.failed)

    def _store_connection(self) -> AgentStore | None:
        """Return the calling thread's connection for the script's own store requests."""
        if self._session.groups.warming_up:
            return None
        self._wait_until(lambda: self._issuer.dispatcher is not None)
        link, own = self._link, self._store_connections
        assert link is not None
        self._log.problems.setdefault("store", USES_STORE)
        if getattr(own, "link", None) is not link:
            own.store, own.link = link.open_store(), link
        store: AgentStore = own.store
        return store

    # ---- the warm-up ----------------------------------------------------------------------------

    def take_results(self) -> bytes:
        """Return the results of the current segment, for a warm-up. Call before `problems` and `commit`."""
        data, problem = self._results.serialize()
        if problem is not None:
            self._issuer.lasting_problems.setdefault("results", problem)
        return data

    def rename_results(self, renaming: ResultRenaming | None) -> None:
        """Have `renaming` find the results of later calls of `load_results`."""
        self._results.renaming = renaming

    def load_results(self, data: bytes) -> None:
        """Answer the warm-up's next segment from `data`, which may be empty. Call once per segment."""
        self._results.load(data)

    def state(self) -> bytes:
        """Return DDP's bucket layouts and the table of groups. The same object while unchanged."""
        state = {"table": self._table.state(), "reducers": self._reducers.state()}
        if state != self._state[0]:
            self._state = (state, json.dumps(state, sort_keys=True).encode())
        return self._state[1]

    def load_state(self, data: bytes) -> None:
        """Take on the result of `state`, after each restore and on the training thread."""
        state = json.loads(data)
        self._table.load_state(state["table"])
        self._reducers.load_state(state["reducers"])

    def go_live(self) -> None:
        """End the warm-up, and clear `session.groups.warming_up`. Call after `load_state` and before `start_replay`."""
        self._results.clear()
        self._is_replacement, self._log.in_setup = True, False
        with self._session.lock:
            self._session.groups.set_state(warming_up=False)

    # ---- recovery -------------------------------------------------------------------------------

    def disconnect(self) -> None:
        """Freeze the log and abort gloo's operations. Safe to call at any time.

        NCCL's are left to `abort_old_communicators`.
        """
        session = self._session
        if (
            self.saves.any_running
            and (generation := session.machine.generation)
            and session.worker in generation.donors
        ):
            session.terminate(
                "its rank has migrated, and the target will write its files of dcp.async_save()"
            )
        with session.lock:
            session.groups.set_state(aborted=True)
            with self._log.lock:
                link, self._link = self._link, None
                dispatcher, self._issuer.dispatcher = self._issuer.dispatcher, None
            if link is not None:
                link.close()
        if session.fabric is not None:
            session.fabric.abort()
        if dispatcher is not None:
            dispatcher.stop()
        if link is not None:
            self._batched |= link.batched_groups()
            self._closed_links.append(link)
            if (
                self._log.is_replayable
                and isinstance(link.fabric, NcclFabric)
                and not link.fabric.wait_for_launches()
            ):
                session.log("an NCCL launch is blocked, which PyTorch cannot interrupt")
                with self._log.lock:
                    self._log.is_replayable = False  # the rank restarts, as after a direct collective

    def save_results(self) -> None:
        """Complete the frozen log with the results that are on the GPU. Call after `disconnect`."""
        self._log.save_buckets()

    @property
    def has_bypassed_log(self) -> bool:
        """Whether a collective of this segment may have run on the script's own tensors."""
        with self._log.lock:
            return not self._log.is_replayable or bool(self._log.problems)

    def nccl_generations(self, *, only_used: bool = False) -> list[Generation]:
        """Return the generations whose NCCL groups still exist, or only those in which collectives could start."""
        return [
            link.generation
            for link in (*self._closed_links, self._link)
            if link is not None and isinstance(link.fabric, NcclFabric)
            if link.has_dispatched or not only_used
        ]

    def abort_old_communicators(self, *, with_current: bool = False) -> None:
        """Call once all members have frozen their logs, and those that have to restart have exited or are held.

        An aborted kernel passes garbage to its peers. A log would keep that as a valid result, and after a direct
        collective the script would compute with it. `with_current` requires that the session has aborted its fabric.
        """
        current = [self._link] if with_current and self._link is not None else []
        for link in (*self._closed_links, *current):
            link.finish_abort()

    def connect(self, generation: Generation) -> None:
        """Connect the world group, after `rendezvous`. Raises on a failure or an abort.

        The caller clears `session.groups.aborted` afterwards. In a fresh generation, collectives then run
        without `agree` and `start_replay`.
        """
        link = self._link = GenerationGroups(self._session, generation, self._log.lock, self._recorders)
        if isinstance(link.fabric, NcclFabric):
            link.fabric.may_abort, link.fabric.retries_steps = self._may_abort, False
        link.fabric.on_hangup = lambda host: self._on_hangup(link, host)
        if self._watcher.ident is None:
            self._watcher.start()
        if (world := self._table.world) is not None:
            link.connect_world(world)
        else:
            with self._log.lock:
                self._issuer.dispatcher = Dispatcher(link, self._log, _NO_REPLAY)

    def _is_past_recovery(self) -> bool:
        return self._ended.is_set() or self._session.released or self._session.groups.observing

    def _may_abort(self) -> bool:
        is_blocked = self._issuer.direct.any_running and self._session.groups.aborted
        return self._is_past_recovery() and not is_blocked

    def _on_hangup(self, link: GenerationGroups, host: str) -> bool:
        """A peer's exit is only a failure if this rank still needs it. Returns False to be called again."""
        if not self._ended.is_set():
            with contextlib.suppress(*LINK_ERRORS):
                if was_found_misaligned(link):  # without the barrier at exit, a peer may simply have finished
                    self._on_misaligned()
        is_idle = not (self._log.pending or self._issuer.direct.poll(link))
        if is_idle and (self._ended.is_set() or self._log.in_setup):
            return False
        link.fail(f"lost the connection to a rank at {host}")
        return self._session.groups.aborted or self._session.groups.observing

    def must_restart(self, replaced: Set[int]) -> bool:
        """Return whether the frozen log cannot serve new workers of these ranks. Its problems are left to `agree`."""
        log, session = self._log, self._session
        assert session.rank is not None
        with log.lock:
            if log.problems:
                return False
            states = {
                name: ChannelState(one.completed, one.retained_from) for name, one in log.channels.items()
            }
            own = LogState(session.worker, session.rank, states, log.is_replayable)
        return must_restart(own, {name: channels.members(name) for name in states}, replaced)

    def agree(self, generation: Generation, target_step: int, *, keeps: bool) -> ReplayPlan:
        """Exchange the states of all logs. Only ranks call this, not donors. Store errors propagate.

        A replacement passes `keeps=False`, as does a rank that has rolled and called `commit`. If some log
        cannot be replayed at all, the plan restarts every rank.
        """
        link = self._link
        assert link is not None
        assert link.generation.number == generation.number
        is_replacement = self._is_replacement or self._session.groups.warming_up
        self._agreement = agree(
            link, self._log, keeps=keeps, is_replacement=is_replacement, batched=self._batched
        )
        self._batched |= self._agreement.batched
        return self._agreement.plan

    def start_replay(self, plan: ReplayPlan) -> None:
        """Start replaying in the background, and let pending collectives continue. Does not block."""
        link, log, table = self._link, self._log, self._table
        assert link is not None
        with log.lock:
            self._issuer.agreement = self._agreement
            mismatch = next(filter(None, map(self._agreement.mismatch_reason, log.entries())), None)
            if not mismatch:
                specs = [spec for spec in table.specs.values() if spec is not table.world]
                eager = table.eager_groups(self._batched)
                self._issuer.dispatcher = Dispatcher(link, log, plan, eager)
                log.lock.notify_all()
        if mismatch:
            self.on_diverged(mismatch)
            return
        for spec in specs:
            link.connect_in_background(spec)
        self.saves.resume()

    # ---- commit points --------------------------------------------------------------------------

    def await_tasks(self) -> None:
        """End the segment for the script's thread pool tasks, after a bounded wait. Call before `wait_idle`."""
        if self._session.groups.warming_up:
            self._task_waiter.wait_in_warm_up()
            tasks.end_segment()
            tasks.begin_segment()
            return
        # The step's own collectives come first, so that the tasks are not charged for a straggler or the GPU.
        if self._log.retains and self._task_waiter.has_work and self._await_own_collectives():
            self._task_waiter.wait()
        tasks.end_segment()
        self._task_waiter.note_late_tasks()

    def _await_own_collectives(self) -> bool:
        self._alignment.at_commit_point = True
        try:
            with self._log.lock:
                while not self._log.is_idle:
                    if self._gives_up():
                        return False
                    self._log.lock.wait(POLL_S)
            return self.wait_for_direct()
        finally:
            self._alignment.at_commit_point = False

    def only_device_is_busy(self) -> bool:
        """Return whether `wait_idle` would wait for the GPU, and for nothing that changes the script's objects.

        Logged collectives and saves run the script's callbacks when they end. And a mere look at the result of a
        functional collective waits for it, which after a failure never ends.
        """
        with self._log.lock:
            if not (self._log.retains and self._log.is_idle):
                return False
        if not has_current_context() or self.saves.any_retained:
            return False
        if torch._C._distributed_c10d._get_work_registry_size():
            return False
        return bool(self._issuer.direct.poll(self._link)) or not torch.cuda.current_stream().query()

    def wait_idle(self) -> bool:
        """Wait until all collectives are complete, across recoveries. False if `misaligned` or released."""
        log, issuer = self._log, self._issuer
        if not self._await_own_collectives():
            return False
        with log.lock:
            shortfall = None if issuer.agreement is None else issuer.agreement.shortfall_reason(log)
        if shortfall:
            self.on_diverged(shortfall)
        if log.retains and has_current_context():
            self._synchronize_device()
        self.saves.before_capture(self._link)
        return not self.misaligned

    def wait_for_direct(self, limit_s: float = math.inf) -> bool:
        """Return whether all direct collectives have completed. After a failure, the recovery ends the wait."""
        began_s = time.monotonic()
        while self._issuer.direct.poll(self._link):
            if self._gives_up() or time.monotonic() > began_s + limit_s:
                return False
            time.sleep(poll_interval_s(began_s))
        return True

    def _synchronize_device(self) -> None:
        """Wait for all streams: any of them may write what a snapshot reads, or be about to report an error."""
        self._issuer.observe_direct()
        stream = torch.cuda.current_stream()
        if isinstance(fabric := self._session.fabric, NcclFabric):
            fabric.stream = stream
        if self._issuer.has_untracked_work:
            stream.synchronize()
        else:
            torch.cuda.synchronize()

    def _gives_up(self) -> bool:
        return self.misaligned or self._session.released

    def barrier(self, pending: int, *, final: bool = False) -> int | None:
        """Run the commit barrier, and return the largest `pending`.

        Returns None after a failure, which has been reported, if `misaligned`, or if the worker is released.
        Pass `final` at exit: such a barrier never pairs with that of a step.
        """
        dispatcher = self._issuer.dispatcher
        if dispatcher is None:
            return None
        self._alignment.is_exiting, self._alignment.at_commit_point = final, True
        if not final and (world := self._table.world) is not None:
            self._clock.blocked_in = (world.key, COMMIT_BARRIER)
        try:
            largest = self._pass_barrier(dispatcher, pending, final)
        except LINK_ERRORS as error:
            dispatcher.link.fail(f"commit barrier: {error}")
            if self._session.groups.observing and not self._session.groups.aborted:
                raise  # an unprotected job does not recover
            return None
        finally:
            self._alignment.at_commit_point, self._clock.blocked_in = False, None
        if final and largest is not None:
            self._ended.set()
        return largest

    def _pass_barrier(self, dispatcher: Dispatcher, pending: int, final: bool) -> int | None:
        link, log, world = dispatcher.link, self._log, self._table.world
        assert world is not None

        def interrupted() -> bool:
            return link.is_broken or self._gives_up()

        with log.lock:
            while not dispatcher.is_idle and not interrupted():  # `commit` frees the replay's buffers
                log.lock.wait(POLL_S)
        if interrupted() or (final and not link.await_exits(interrupted)):
            return None
        self.saves.before_barrier(link)
        largest = link.reduce(world.key, pending, interrupted)
        if largest is None or link.is_broken:
            return None
        with log.lock:
            link.barriers += 1
            if dispatcher is self._issuer.dispatcher:
                dispatcher.plan, self._issuer.agreement = _NO_REPLAY, None
        self.saves.after_barrier(link)
        return largest

    def commit(self) -> None:
        """Drop the log, after the barrier was passed or when the rank rolls."""
        self._prestart.segment_ended(self._log)
        with self._log.lock:
            self._log.clear()
            self._task_waiter.note_late_tasks()
            self._results.clear()
            self.samples.clear()
            self._issuer.router.clear()
            self._issuer.routes.clear()
            self.drop_destroyed_groups()
            self._is_replacement, self._issuer.agreement = False, None
            has_replayed = self._issuer.dispatcher is not None
        while has_replayed and self._closed_links:
            self._closed_links.pop().release()

    def drop_destroyed_groups(self) -> None:
        """Free the connections of the groups that the script has destroyed, once no replay can need them."""
        with self._log.lock:
            for key in self._table.commit():
                if self._link is not None:
                    self._link.drop_group(key)

    def stop_logging(self) -> None:
        """Stop for good: failures raise as in stock PyTorch. Commit barriers may continue."""
        self._log.retains = False

    def release(self) -> None:
        """Free what was kept for replays and warm-ups. Call after `stop_logging`."""
        with self._log.lock:
            self._log.pool = BufferPool()
            self._results.clear()
        self.saves.release()

    def why_job_cannot_recover(self) -> str | None:
        """Return why this rank could not even survive another rank's failure, for the rest of the job."""
        lasting = self._issuer.lasting_problems
        if (graph := lasting.get("graph")) is not None:
            return str(dataclasses.replace(graph, fix=library_limits.GRAPHS.fix() or graph.fix))
        return str(lasting["backend"]) if "backend" in lasting else None

    def why_rank_cannot_recover(self) -> str | None:
        """Return why this rank could not be replaced, for the rest of the job."""
        return next(map(str, self._issuer.lasting_problems.copy().values()), None)

    def problems(self) -> tuple[Problem, ...]:
        """Return why the current segment could not be replayed."""
        # The setup is never replayed, but its snapshot would lack a task that is still running.
        found = self._log.problems.copy()
        own = [problem for key, problem in found.items() if key == LATE_TASK or not self._log.in_setup]
        return (*self._issuer.lasting_problems.values(), *self.saves.problems(), *own)

    # ---- in the background ----------------------------------------------------------------------

    def _watch(self) -> None:
        session = self._session
        if session.device_type == "cuda":
            tolerate_graph_capture()
        errors = StoreErrorGuard(session, "ranks with different numbers of steps are not detected")
        while not self._closed.wait(WATCH_INTERVAL_S):
            if session.released and session.groups.aborted:
                if self._issuer.direct.any_running:
                    session.terminate(
                        "the other ranks have exited during a collective", status=EXIT_PEER_LOST
                    )
                self._log.fail_pending(RuntimeError("the other ranks have exited"))
            with errors.using(session.store):
                self._check_waits()

    def _check_waits(self) -> None:
        log, dispatcher = self._log, self._issuer.dispatcher
        full = log.problems.get(FULL)
        if full is not None and log.retains and not log.in_setup:  # the next commit point may be far off
            self._session.checks.failed(RECORD_CHECK, str(full), self._session.machine.step_count)
        link = None if dispatcher is None or dispatcher.link.is_broken else dispatcher.link
        wait = self._clock.expired(None if self._issuer.is_reconnecting() else link)
        if link is not None and wait is not None:
            self._on_timeout(link, wait)
        if link is not None and not self._ended.is_set() and self._alignment.is_misaligned(link):
            self._on_misaligned()

    def _on_timeout(self, link: GenerationGroups, wait: Wait) -> None:
        """Do what the group's backend would. The commit barrier is not the script's, so it only ends protection."""
        session, spec = self._session, self._table.specs[wait.group]
        group = f"the process group of ranks {group_label(spec.ranks, 0)}"
        if wait.operation == COMMIT_BARRIER:
            session.checks.disable(LATE_RANK.format(limit_s=wait.limit_s), session.machine.step_count)
            declare_misaligned(link)
            self._on_misaligned()
            return
        text = (
            f"Timed out after {wait.limit_s:g} s in {wait.operation} on {group}: not all ranks have arrived"
        )
        if spec.uses_nccl:  # the training thread may be blocked on the GPU
            failure = ScriptFailed(
                worker=session.worker, summary=text, traceback="", step=session.segment.step
            )
            session.link.deliver(failure)
            session.terminate(text, status=EXIT_FAILED)
        session.log(text)  # DDP reports the failure of a bucket in other words
        self._issuer.lasting_problems["timeout"] = self._log.problems["timeout"] = Problem(group, *TIMED_OUT)
        self._issuer.timed_out[spec.key] = text
        session.retries_exceptions = False
        self._log.fail_pending(RuntimeError(text), spec.key)

    def _on_misaligned(self) -> None:
        """During a replay, the likely cause is the replacement. Releasing the barrier would mismatch collectives."""
        agreement = self._issuer.agreement
        if self._is_replacement:
            self.on_diverged(WAITS_ALONE)
        elif agreement is None or not agreement.has_replacements:
            self.misaligned, self._issuer.counts_unlogged = True, False
            self._ended.set()

    def close(self) -> None:
        """Stop the background threads, which must not wake up while the interpreter exits."""
        self._ended.set()
        self._closed.set()
        self.saves.close()
        if self._issuer.dispatcher is not None:
            self._issuer.dispatcher.stop()
        if self._link is not None:
            self._link.before_exit()
        if self._watcher.is_alive():
            self._watcher.join(JOIN_S)

    def _before_exit(self, pid: int) -> None:
        if os.getpid() != pid:
            return
        if (
            (self._log.pending or not self.wait_for_direct(JOIN_S))
            and isinstance(self._session.fabric, NcclFabric)
            and not self._is_past_recovery()
        ):
            self._session.terminate("the script has failed during a collective", status=1)  # without an abort
        if self._issuer.direct.any_running and self._session.groups.aborted:
            # The exit would wait for an abort, which `_may_abort` never allows now.
            self._session.terminate("the script has ended during a failed collective", status=EXIT_PEER_LOST)
        self.close()
        wait_until_idle()
