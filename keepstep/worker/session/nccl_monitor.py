"""A thread that watches one generation's GPU work for errors and hangs, and aborts it under a deadline.

CPU time says nothing about a GPU: the host spins while it waits and enqueues work that never runs. A job hangs when
every rank is blocked and some device passes no event. Aborting then frees all devices that only waited for a peer,
so a device that is still busy afterwards is the cause.
"""

from __future__ import annotations

import math
import os
import threading
import time
from typing import TYPE_CHECKING, Any

import torch

from keepstep.core.detection.hangs import HangConfig
from keepstep.errors import ProtectionError
from keepstep.exit_codes import EXIT_PEER_LOST
from keepstep.wire.shared_memory import Phase
from keepstep.worker.groups.cuda_group import SETUP_TIMEOUT
from keepstep.worker.groups.cuda_work import ASYNCHRONOUS_ERROR
from keepstep.worker.groups.nccl import NcclFabric
from keepstep.worker.session.timeouts import timeout_s
from keepstep.worker.transfer.pinned import tolerate_graph_capture

if TYPE_CHECKING:
    from keepstep.worker.session.session import Session

INTERVAL_S = 0.25
IDLE_S = 1.0  # the device is only queried after the host has made no progress for this long
DEFERRED_POLL_S = 0.01
_BLOCKED_RANKS = "blocked-ranks"


def monitored_fabric(session: Session, hostname: str) -> NcclFabric:
    """Create the fabric of the session's current store, and start its monitor."""
    fabric = NcclFabric(hostname, session.gpu or torch.device("cuda", torch.cuda.current_device()))
    fabric.on_device_error = session.on_device_error
    fabric.monitor = threading.Thread(target=Monitor(session, fabric).run, name="keepstep-gpu", daemon=True)
    fabric.monitor.start()
    return fabric


class Monitor:
    """Watches one fabric, and runs until it has been aborted."""

    def __init__(self, session: Session, fabric: NcclFabric) -> None:
        self._session, self._fabric, self._store = session, fabric, session.store
        self._position: tuple[int, int] | None = None
        self._moved_s = self._unblocked_s = self._asked_s = time.monotonic()
        self._heartbeat: Any = None  # an event on the training stream
        self._pending = 0
        self._counted = False  # in the store's number of blocked ranks

    def run(self) -> None:
        session, fabric = self._session, self._fabric
        tolerate_graph_capture()
        while not fabric.failure and not fabric.aborting.wait(INTERVAL_S):
            try:
                fabric.collect_errors()
                if any(group.has_error() for group in fabric.groups):  # only this thread aborts them
                    fabric.failure = fabric.failure or ASYNCHRONOUS_ERROR
                self._check_progress(time.monotonic())
            except Exception as error:
                fabric.fail(error)
        if not fabric.aborting.is_set():
            fabric.check_device()
            reason = fabric.failure.splitlines()[0][:200]
            session.groups.abort(reason)
            if session.groups.observing and not fabric.aborting.wait(IDLE_S):
                # No recovery will free a script that is blocked on the device.
                session.terminate(f"a collective failed ({reason})", status=EXIT_PEER_LOST)
            fabric.aborting.wait()
        self._abort()

    def _abort(self) -> None:
        session, fabric = self._session, self._fabric
        while not fabric.may_abort():
            time.sleep(DEFERRED_POLL_S)
        limit_s = timeout_s(session, "abort")
        if not fabric.abort_communicators(limit_s, float(os.environ[SETUP_TIMEOUT])):
            session.terminate(f"aborting NCCL took more than {limit_s:g} s", status=EXIT_PEER_LOST)
        # Without groups of its own, it could only wait for an older fabric whose abort is deferred.
        if fabric.groups and not fabric.drain(limit_s):
            text = f"a kernel is stuck: {fabric.device} is still busy {limit_s:g} s after NCCL was aborted"
            fabric.on_device_error(RuntimeError(text))
        fabric.check_device()

    def _check_progress(self, now_s: float) -> None:
        session = self._session
        position = (session.groups.collectives, session.segment.phase_since_ns)
        if position != self._position or not self._fabric.groups or self._fabric.device.index is None:
            self._position, self._moved_s, self._heartbeat = position, now_s, None
        idle = now_s - self._moved_s >= IDLE_S
        stalled = idle and self._device_stalled()
        if not (stalled or (idle and self._host_waits_for_peers())):
            self._unblocked_s = now_s
        limit_s = self._hang_timeout_s()
        if self._all_blocked(now_s - self._unblocked_s >= limit_s, now_s) and stalled:
            self._fabric.failure = f"all ranks are blocked, and the GPU made no progress for {limit_s:g} s"

    def _device_stalled(self) -> bool:
        """Whether the device has work, and has passed no event since the previous call."""
        fabric = self._fabric
        torch.cuda.set_device(fabric.device)
        before, self._pending = self._pending, fabric.polled
        self._pending += self._session.groups.pending_on_device()
        stream_stalled = self._heartbeat is not None and not self._heartbeat.query()
        if not stream_stalled:
            stream = fabric.stream or torch.cuda.default_stream(fabric.device)
            with torch.cuda.stream(stream):
                self._heartbeat = None if torch.cuda.is_current_stream_capturing() else stream.record_event()
        return self._pending == before and (stream_stalled or self._pending > 0)

    def _host_waits_for_peers(self) -> bool:
        return (
            self._session.segment.phase is Phase.GATE
            or self._session.groups.host_waits()
            or any(group.in_rendezvous for group in self._fabric.groups)
        )

    def _all_blocked(self, blocked: bool, now_s: float) -> bool:
        """Publish whether this rank is blocked, and return whether all ranks are."""
        assert self._store is not None
        change, self._counted = blocked - self._counted, blocked
        if not change and (not blocked or now_s - self._asked_s < IDLE_S):
            return False
        self._asked_s = now_s
        try:
            return self._store.add(_BLOCKED_RANKS, change) >= self._session.world_size
        except (ProtectionError, TimeoutError):
            return blocked  # a new generation also brings a new store

    def _hang_timeout_s(self) -> float:
        configured_s = self._session.link.welcome.hang_timeout_s
        if configured_s is not None:
            return configured_s or math.inf
        defaults = HangConfig()
        return max(defaults.floor_s, defaults.pace_factor * self._session.segment.workload.step_s)
