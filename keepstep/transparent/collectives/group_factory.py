"""`GroupFactory`: the creation of the script's process groups, and the patches that lead to it."""

from __future__ import annotations

import atexit
import json
import os
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import torch

from keepstep.patching.pytorch import torch_patches
from keepstep.transparent.collectives import objects, samples, store_patches
from keepstep.transparent.collectives.async_saves.saves import AsyncSaves
from keepstep.transparent.collectives.connections.direct import DirectWork
from keepstep.transparent.collectives.connections.link import LINK_ERRORS, GenerationGroups
from keepstep.transparent.collectives.connections.timeouts import (
    NEW_GROUP,
    TimeoutClock,
)
from keepstep.transparent.collectives.ddp import Reducers
from keepstep.transparent.collectives.groups import (
    GroupSpec,
    LoggedGroup,
    patch_set_timeout,
    patch_split_group,
    replace_backends,
)
from keepstep.transparent.collectives.issuer import POLL_S, Issuer
from keepstep.transparent.collectives.operations.work import PendingWork
from keepstep.transparent.collectives.reconnector import Reconnector
from keepstep.transparent.collectives.store import default_store
from keepstep.transparent.collectives.store_server import WrittenKeys
from keepstep.transparent.problems import Problem
from keepstep.transparent.process.executor_tasks import tasks
from keepstep.transparent.snapshot import SnapshotRule, register_rule
from keepstep.worker.groups.backend_names import SUPPORTED_BACKENDS, NcclRequest
from keepstep.worker.groups.work import BatchWork, DoneWork
from keepstep.worker.process.errors.error_origin import describe_setup_failure, is_internal
from keepstep.worker.session.session import Session
from keepstep.worker.session.startup.group_setup import group_setup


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
    store_patches.install()
    patch_split_group()
    patch_set_timeout()
    for kind in (PendingWork, DirectWork, DoneWork, BatchWork):
        register_rule(kind, _CompletedWorkRule())


class GroupFactory:
    """Creates the script's groups and their store, and saves and restores their layout.

    It runs on the script's threads. The recovery thread reads the table too, so groups are added under the log's lock.
    """

    def __init__(
        self,
        session: Session,
        issuer: Issuer,
        reconnector: Reconnector,
        clock: TimeoutClock,
        saves: AsyncSaves,
    ) -> None:
        self._session = session
        self._issuer = issuer
        self._log = issuer.log
        self._table = issuer.table
        self._reconnector = reconnector
        self._clock = clock
        self._saves = saves
        self.samples = samples.SampleRecorder(session, issuer.log, issuer, issuer.results)
        self._reducers = Reducers()
        self._state: tuple[Any, bytes] = (None, b"")
        self._kept: list[LoggedGroup] = []  # C++ code may outlive the script's references
        self._is_installed = False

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
        options = store_patches.with_store(backend, script_options)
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
        default_store().attach(self._session, self._issuer, self._reconnector)
        if not self._session.groups.observing:
            self._saves.install()
            tasks.install()
        atexit.register(self._reconnector.before_exit, os.getpid())

    def _guard_new_group(self) -> AbstractContextManager[None]:
        """Guard the building of a group. A member that is late would exceed the timeout under torchrun too."""
        return group_setup(self._session, is_ours=lambda error: not self._issuer.timed_out)

    def _extend_synchronize(self) -> None:
        """Scripts rely on a device synchronization to complete collectives whose works they do not wait for."""

        def synchronize(original: Callable[..., None], *arguments: Any) -> None:
            self._issuer.wait_for_device()
            original(*arguments)

        # The script may have imported the public functions already.
        for name in ("_cuda_synchronize", "_accelerator_synchronizeDevice"):
            torch_patches.function(torch._C, name, synchronize)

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
            self._saves.setup_groups[spec.key] = group
        return group

    def _await_members(self, key: str) -> None:
        timed_out, self._clock.blocked_in = self._issuer.timed_out, (key, NEW_GROUP)
        try:
            self._wait_until(
                lambda: (
                    key in timed_out or ((link := self._reconnector.link) is not None and key in link.inners)
                )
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

    def state(self) -> bytes:
        """Return DDP's bucket layouts, the table of groups and the store's keys. The same object while unchanged."""
        state: dict[str, Any] = {"table": self._table.state(), "reducers": self._reducers.state()}
        if written := default_store().written.encoded():
            state["store"] = written
        if state != self._state[0]:
            self._state = (state, json.dumps(state, sort_keys=True).encode())
        return self._state[1]

    def load_state(self, data: bytes) -> None:
        """Take on the result of `state`, after each restore and on the training thread."""
        state = json.loads(data)
        self._table.load_state(state["table"])
        self._reducers.load_state(state["reducers"])
        default_store().written = WrittenKeys.merged([state.get("store", "")])
