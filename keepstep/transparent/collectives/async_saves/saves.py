"""Asynchronous saves of `torch.distributed.checkpoint`, which a recovery repeats.

A save outlasts the segment that began it, so the log cannot replay it. Instead, snapshots hold its staged state and
its arguments until it has finished on all ranks. See keepstep/transparent/collectives/README.md.
"""

from __future__ import annotations

import functools
import os
import threading
import time
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from types import ModuleType
from typing import Any

import torch.distributed as dist

from keepstep import clock
from keepstep.patching.patches import Patches
from keepstep.transparent.collectives import channels
from keepstep.transparent.collectives.async_saves.save_queue import SaveFuture, SaveQueue, pack
from keepstep.transparent.collectives.connections.link import GenerationGroups
from keepstep.transparent.collectives.groups import GroupTable, LoggedGroup
from keepstep.transparent.collectives.issuer import POLL_S, Issuer
from keepstep.transparent.collectives.operations.log import CollectiveLog
from keepstep.transparent.problems import Problem
from keepstep.transparent.snapshot import SnapshotRule, register_rule
from keepstep.transparent.snapshot.rules import UncopyableError
from keepstep.worker.session.session import Session
from keepstep.worker.session.store_errors import StoreErrorGuard

_PACKAGE = "torch.distributed.checkpoint"
_NAME = "dcp.async_save()"
_CALLBACKS_S = 0.25
_CALLBACKS_POLL_S = 0.001
_STORE_KEYS = 64  # per group. They are reused, which at worst keeps a save for longer.

UNREPEATABLE = Problem(
    _NAME,
    "a recovery could not repeat the save that is running",
    "Use the default async_checkpointer_type, no asynchronous staging and no no_dist, and create the process group "
    "before training.",
)


class _SaveFutureRule(SnapshotRule):
    """PyTorch's own callbacks only free what this process has allocated."""

    why_rest_is_left_out = "a replacement repeats the save, or only needs its result"

    def capture(self, obj: Any) -> object:
        callbacks = tuple(
            callback
            for callback in (() if obj.is_settled else obj._done_callbacks)
            if not str(getattr(callback, "__module__", "")).startswith(_PACKAGE)
        )
        if not obj.done():
            return None, callbacks
        if callbacks:
            raise UncopyableError("the callbacks of this save are running", "Keep them short.")
        return obj.outcome(), ()

    def restore(self, obj: Any, state: Any) -> None:
        outcome, callbacks = state
        SaveFuture.__init__(obj)
        for callback in callbacks:
            obj.add_done_callback(callback)
        if outcome is not None:
            obj.settle(outcome)


class AsyncSaves:
    """This process's calls of `dcp.async_save`. Methods run on the training thread unless noted.

    Attributes:
        setup_groups: By key, the groups that a replacement has too.
    """

    def __init__(self, session: Session, log: CollectiveLog, table: GroupTable, issuer: Issuer) -> None:
        self._session, self._log, self._table, self._issuer = session, log, table, issuer
        self.setup_groups: dict[str, LoggedGroup] = {}
        self._queues: dict[str, SaveQueue] = {}
        self._unrepeatable: dict[Future[Any], Problem] = {}
        self._finished: dict[str, int] = {}  # by group: the number of saves that had before the last capture
        self._releasable: tuple[GenerationGroups | None, dict[str, int]] = (None, {})
        self._awaited: weakref.WeakSet[SaveFuture] = weakref.WeakSet()
        self._pid = os.getpid()
        self._reconnects = 0  # of the store, at the previous barrier
        self._store_errors = StoreErrorGuard(session, "snapshots keep the data of finished saves")

    def install(self) -> None:
        """Take over from PyTorch's executors, once the script imports them."""

        def patch(kind: str, module: ModuleType) -> None:
            if (executor := getattr(module, f"_{kind}BasedAsyncCheckpointExecutor", None)) is not None:
                patches.method(executor, "execute_save", functools.partial(self._execute, kind == "Thread"))

        register_rule(SaveFuture, _SaveFutureRule())
        patches = Patches()
        patches.on_import(
            {
                f"{_PACKAGE}._async_{kind.lower()}_executor": functools.partial(patch, kind)
                for kind in ("Thread", "Process")
            }
        )
        # Like an executor's work, a save is completed even if the script raises.
        threading._register_atexit(self.wait)  # type: ignore[attr-defined]

    def _execute(
        self,
        in_thread: bool,
        original: Callable[..., Future[Any]],
        executor: Any,
        staged: Any,
        **options: Any,
    ) -> Future[Any]:
        group = options.get("process_group") or dist.group.WORLD
        if (
            not (in_thread and isinstance(group, LoggedGroup) and group.spec.key in self.setup_groups)
            or isinstance(staged, Future)
            or options.get("no_dist")
            or threading.current_thread() is not threading.main_thread()
        ):
            own = original(executor, staged, **options)
            if self._log.retains:
                self._unrepeatable[own] = UNREPEATABLE
            return own
        # With cached plans, the ranks only exchange what has changed. A repeated save would find the caches unequal.
        if getattr(options.get("planner"), "_enable_plan_caching", False):
            options["planner"]._enable_plan_caching = False
        future = SaveFuture()
        if self._session.groups.warming_up:  # there are no peers, and a thread would outlive the sandbox
            future.settle((None, None))
            return future
        options.pop("process_group", None)
        arguments, packed = {"state_dict": staged, **options}, None
        try:
            if self._log.retains:
                packed = pack(arguments, {group.spec.key: group})
        except Exception as error:
            reason = f"its arguments cannot be pickled ({error}), so a replacement could not repeat it"
            self._unrepeatable[future] = Problem(_NAME, reason, "Use a writer and a planner that can be.")
        self._queue(group.spec.key).submit(future, arguments, packed)
        return future

    def _queue(self, key: str) -> SaveQueue:
        if key not in self._queues:
            queue = SaveQueue(self.setup_groups[key], self._log, self._table, self._issuer)
            self._queues = {**self._queues, key: queue}  # other threads may be iterating
        return self._queues[key]

    @property
    def any_running(self) -> bool:
        """Whether a save has not finished on this rank. Any thread."""
        return any(queue.is_running for queue in self._queues.values())

    @property
    def any_retained(self) -> bool:
        """Whether snapshots hold a save."""
        return any(queue.saves for queue in self._queues.values())

    def wait(self) -> None:
        """Wait for the saves, across recoveries. Their groups' timeouts apply."""
        if os.getpid() == self._pid:
            with self._log.lock:
                while self.any_running:
                    self._log.lock.wait(POLL_S)

    def resume(self) -> None:
        """Continue in a new generation, once the restored tensors have their contents. Any thread."""
        for queue in self._queues.values():
            queue.start()

    def release(self) -> None:
        """Free the data of the finished saves, which nobody will repeat."""
        for queue in self._queues.values():
            queue.release(queue.finished)

    def close(self) -> None:
        """Stop the threads."""
        for queue in self._queues.values():
            queue.close()

    # ---- commit points --------------------------------------------------------------------------

    def before_capture(self, link: GenerationGroups | None) -> None:
        """Release the saves that were finished in all ranks' previous snapshots.

        Replicas do so at the same commit point, because each relies on the others for large tensors.
        """
        (agreed_in, counts), self._releasable = self._releasable, (None, {})
        for key, count in counts.items() if agreed_in is link else ():
            self._queues[key].release(count)
        self._await_callbacks()
        self._finished = {key: queue.finished for key, queue in self._queues.items() if queue.saves}
        for future in [future for future in list(self._unrepeatable) if future.done()]:
            del self._unrepeatable[future]

    def _await_callbacks(self) -> None:
        """Wait once for the callbacks of a save that has just ended. No snapshot can be taken while they run."""
        deadline_s = clock.running_s() + _CALLBACKS_S
        for queue in self._queues.values():
            for future, _ in queue.saves:
                if future.done() and future not in self._awaited:
                    self._awaited.add(future)
                    while not future.is_settled and clock.running_s() < deadline_s:
                        time.sleep(_CALLBACKS_POLL_S)

    def before_barrier(self, link: GenerationGroups) -> None:
        """Tell the other ranks which saves this rank's snapshot may hold as unfinished. Store errors propagate."""
        for key, finished in self._finished.items():
            for number in range(finished, self._queues[key].begun):
                link.store.set(_store_key(key, number), str(link.barriers + 1))

    def after_barrier(self, link: GenerationGroups) -> None:
        """Find the saves that no rank has named in `before_barrier`."""
        counts = {}
        with self._store_errors.using(link.store):
            for key, finished in self._finished.items():
                for number in range(self._queues[key].released, finished):
                    name = _store_key(key, number)
                    if link.store.check([name]) and int(link.store.get(name)) >= link.barriers:
                        break
                    counts[key] = number + 1
        if link.store.reconnects != self._reconnects:  # a restarted agent may have lost the names
            self._reconnects = link.store.reconnects
            counts = {}
        self._releasable = (link if counts else None, counts)

    def problems(self) -> tuple[Problem, ...]:
        """Return why a snapshot would lose a save."""
        return tuple(self._unrepeatable.values())[:1]

    def capture(self) -> dict[str, Any]:
        """Return what the heap must capture for `restore`. It is empty before the first save."""
        return {key: (queue.released, tuple(queue.saves)) for key, queue in self._queues.items()}

    def restore(self, state: dict[str, Any], *, final: bool) -> None:
        """Take on a restored result of `capture`. At a waypoint, which is not `final`, saves end without effect."""
        self._queues, self._unrepeatable = {}, {}
        for key, (released, saves) in state.items():
            queue = self._queue(key)
            queue.released, queue.saves = released, list(saves)
            for future, _ in saves:
                if not (final or future.done()):
                    future.settle((None, None))


def _store_key(group: str, number: int) -> str:
    return f"saving/{channels.digest(group)}/{number % _STORE_KEYS}"
