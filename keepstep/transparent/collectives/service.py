"""`Collectives`: the parts of a rank's process groups, and their share in a commit point."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping

import torch

from keepstep.transparent import library_limits
from keepstep.transparent.collectives.async_saves.saves import AsyncSaves
from keepstep.transparent.collectives.connections.dispatcher import Dispatcher
from keepstep.transparent.collectives.connections.link import LINK_ERRORS
from keepstep.transparent.collectives.connections.timeouts import (
    COMMIT_BARRIER,
)
from keepstep.transparent.collectives.group_factory import GroupFactory
from keepstep.transparent.collectives.issuer import POLL_S, Issuer
from keepstep.transparent.collectives.operations.log import LATE_TASK
from keepstep.transparent.collectives.operations.scratch import BufferPool
from keepstep.transparent.collectives.prestart import PrestartRequest
from keepstep.transparent.collectives.reconnector import Reconnector
from keepstep.transparent.collectives.task_waits import TaskWaiter
from keepstep.transparent.collectives.watcher import WaitWatcher
from keepstep.transparent.problems import Problem
from keepstep.transparent.process.executor_tasks import tasks
from keepstep.worker.groups.nccl import NcclFabric
from keepstep.worker.process.devices import has_current_context
from keepstep.worker.session.session import Session


class Collectives:
    """This process's groups and its collective log. Create it before the script can create a group.

    All state is in the parts. The methods take them through a commit point, on the training thread.

    Args:
        find_shards: Returns each rank's shard, which is equal on replicas, or nothing while that is unknown.
    """

    def __init__(self, session: Session, find_shards: Callable[[], Mapping[int, str]] = dict) -> None:
        self._session = session
        issuer = self.issuer = Issuer(session)
        self._log = issuer.log
        self._log.find_shards = find_shards
        self.saves = AsyncSaves(session, issuer.log, issuer.table, issuer)
        self.watcher = WaitWatcher(session, issuer)
        self.reconnector = Reconnector(session, issuer, self.watcher, self.saves)
        self.groups = GroupFactory(session, issuer, self.reconnector, self.watcher.clock, self.saves)
        self._task_waiter = TaskWaiter(issuer.log, issuer, self.watcher.alignment, self.watcher.gives_up)
        self._prestart = PrestartRequest(session)

    def take_results(self) -> bytes:
        """Return the results of the current segment, for a warm-up. Call before `problems` and `commit`."""
        data, problem = self.issuer.results.serialize()
        if problem is not None:
            self.issuer.lasting_problems.setdefault("results", problem)
        return data

    def load_results(self, data: bytes) -> None:
        """Answer the warm-up's next segment from `data`, which may be empty. Call once per segment."""
        self.issuer.results.load(data)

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
        self.watcher.alignment.at_commit_point = True
        try:
            with self._log.lock:
                while not self._log.is_idle:
                    if self.watcher.gives_up():
                        return False
                    self._log.lock.wait(POLL_S)
            return self.reconnector.wait_for_direct()
        finally:
            self.watcher.alignment.at_commit_point = False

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
        return bool(self.issuer.direct.poll(self.reconnector.link)) or not torch.cuda.current_stream().query()

    def wait_idle(self) -> bool:
        """Wait until all collectives are complete, across recoveries. False if misaligned or released."""
        log, issuer = self._log, self.issuer
        if not self._await_own_collectives():
            return False
        with log.lock:
            shortfall = None if issuer.agreement is None else issuer.agreement.shortfall_reason(log)
        if shortfall:
            issuer.on_diverged(shortfall)
        if log.retains and has_current_context():
            self._synchronize_device()
        self.saves.before_capture(self.reconnector.link)
        return not self.watcher.misaligned

    def _synchronize_device(self) -> None:
        """Wait for all streams: any of them may write what a snapshot reads, or be about to report an error."""
        self.issuer.unobserved.observe()
        stream = torch.cuda.current_stream()
        if isinstance(fabric := self._session.fabric, NcclFabric):
            fabric.stream = stream
        if self.issuer.has_untracked_work:
            stream.synchronize()
        else:
            torch.cuda.synchronize()

    def barrier(self, pending: int, *, final: bool = False) -> int | None:
        """Run the commit barrier, and return the largest `pending`.

        Returns None after a failure, which has been reported, if misaligned, or if the worker is released.
        Pass `final` at exit: such a barrier never pairs with that of a step.
        """
        dispatcher = self.issuer.dispatcher
        if dispatcher is None:
            return None
        self.watcher.alignment.is_exiting, self.watcher.alignment.at_commit_point = final, True
        if not final and (world := self.issuer.table.world) is not None:
            self.watcher.clock.blocked_in = (world.key, COMMIT_BARRIER)
        try:
            largest = self._pass_barrier(dispatcher, pending, final)
        except LINK_ERRORS as error:
            dispatcher.link.fail(f"commit barrier: {error}")
            if self._session.groups.observing and not self._session.groups.aborted:
                raise  # an unprotected job does not recover
            return None
        finally:
            self.watcher.alignment.at_commit_point, self.watcher.clock.blocked_in = False, None
        if final and largest is not None:
            self.watcher.note_final_barrier()
        return largest

    def _pass_barrier(self, dispatcher: Dispatcher, pending: int, final: bool) -> int | None:
        link, log, world = dispatcher.link, self._log, self.issuer.table.world
        assert world is not None

        def interrupted() -> bool:
            return link.is_broken or self.watcher.gives_up()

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
            self.reconnector.end_replay(dispatcher)
        self.saves.after_barrier(link)
        return largest

    def commit(self) -> None:
        """Drop the log, after the barrier was passed or when the rank rolls."""
        self._prestart.segment_ended(self._log)
        with self._log.lock:
            self._log.clear()
            self._task_waiter.note_late_tasks()
            self.groups.samples.clear()
            self.drop_destroyed_groups()
            self.issuer.end_segment()
            has_replayed = self.issuer.dispatcher is not None
        if has_replayed:
            self.reconnector.release_closed_links()

    def drop_destroyed_groups(self) -> None:
        """Free the connections of the groups that the script has destroyed, once no replay can need them."""
        with self._log.lock:
            for key in self.issuer.table.commit():
                if self.reconnector.link is not None:
                    self.reconnector.link.drop_group(key)

    def stop_logging(self) -> None:
        """Stop for good: failures raise as in stock PyTorch. Commit barriers may continue."""
        self._log.retains = False

    def release(self) -> None:
        """Free what was kept for replays and warm-ups. Call after `stop_logging`."""
        with self._log.lock:
            self._log.pool = BufferPool()
            self.issuer.results.clear()
        self.issuer.on_meeting = lambda: None
        self.saves.release()

    def why_job_cannot_recover(self) -> str | None:
        """Return why this rank could not even survive another rank's failure, for the rest of the job."""
        lasting = self.issuer.lasting_problems
        if (graph := lasting.get("graph")) is not None:
            return str(dataclasses.replace(graph, fix=library_limits.GRAPHS.fix() or graph.fix))
        return str(lasting["backend"]) if "backend" in lasting else None

    def why_rank_cannot_recover(self) -> str | None:
        """Return why this rank could not be replaced, for the rest of the job."""
        return next(map(str, self.issuer.lasting_problems.copy().values()), None)

    def problems(self) -> tuple[Problem, ...]:
        """Return why the current segment could not be replayed."""
        # The setup is never replayed, but its snapshot would lack a task that is still running.
        found = self._log.problems.copy()
        own = [problem for key, problem in found.items() if key == LATE_TASK or not self._log.in_setup]
        return (*self.issuer.lasting_problems.values(), *self.saves.problems(), *own)
