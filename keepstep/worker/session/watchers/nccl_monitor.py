"""A thread that watches one generation's communicators for errors, and aborts them under a deadline.

It never enqueues work on the GPU, which blocks if the launch queue is full. An abort frees all devices that only
waited for a peer, so a device that is still busy afterwards is stuck, or in a very long kernel.
"""

from __future__ import annotations

import contextlib
import functools
import os
import threading
import time
from typing import TYPE_CHECKING

import torch

from keepstep.core.worker import nccl_abort
from keepstep.exit_codes import EXIT_GPU_BUSY, EXIT_PEER_LOST
from keepstep.inputs.nccl import nccl_settings
from keepstep.worker.groups.cuda_group import SETUP_TIMEOUT
from keepstep.worker.groups.nccl import NcclFabric
from keepstep.worker.process.cuda_graphs import (
    between_captures,
    may_hold_communicators,
    select_gpu,
    tolerate_graph_capture,
)
from keepstep.worker.process.forked_children import never_free
from keepstep.worker.process.standstill import sampler
from keepstep.worker.session.timeouts import timeout_s

if TYPE_CHECKING:
    from keepstep.worker.session.session import Session

INTERVAL_S = 0.25
UNPROTECTED_EXIT_S = 1.0  # how long the script of an unprotected job has to meet an error itself
DEFERRED_POLL_S = 0.01
SETUP_MARGIN_S = 5.0  # lets a nonblocking setup report its own timeout, which has more detail
_NVLS_CAPABILITY = (9, 0)  # Hopper
NVLS_NOTICE = (
    "NCCL may be using NVLS, with which an abort and a new connection in the same process are untested. "
    "If this recovery fails or hangs, set NCCL_NVLS_ENABLE=0."
)


def monitored_fabric(session: Session, hostname: str) -> NcclFabric:
    """Create the fabric of the session's current store, and start its monitor."""
    fabric = NcclFabric(hostname, session.gpu or torch.device("cuda", torch.cuda.current_device()))
    sampler.attach(session.segment, session.identity.open_segment, session.log)
    fabric.on_device_error = session.on_device_error
    fabric.monitor = threading.Thread(target=Monitor(session, fabric).run, name="keepstep-gpu", daemon=True)
    fabric.monitor.start()
    return fabric


@functools.cache
def _warn_of_nvls(session: Session, device: torch.device) -> None:
    """Log NVLS_NOTICE once. PyTorch does not tell whether NCCL has chosen NVLS, which also needs an NVSwitch."""
    is_allowed = nccl_settings().get("NCCL_NVLS_ENABLE", "").strip() != "0"
    if is_allowed and torch.cuda.get_device_capability(device) >= _NVLS_CAPABILITY:
        session.log(NVLS_NOTICE)


class Monitor:
    """Watches one fabric, and runs until it has been aborted."""

    def __init__(self, session: Session, fabric: NcclFabric) -> None:
        self._session = session
        self._fabric = fabric

    def run(self) -> None:
        session, fabric = self._session, self._fabric
        while not fabric.failure and not fabric.aborting.wait(INTERVAL_S):
            try:
                fabric.collect_errors()
                if any(group.setup_overdue_s() > SETUP_MARGIN_S for group in fabric.groups):
                    fabric.failure = fabric.failure or "the setup of an NCCL communicator timed out"
            except Exception as error:
                tolerate_graph_capture()
                fabric.fail(error)
        tolerate_graph_capture()
        if not fabric.aborting.is_set():
            fabric.check_device()
            reason = fabric.failure.splitlines()[0][:200]
            session.groups.abort(reason)
            if session.groups.observing and not fabric.aborting.wait(UNPROTECTED_EXIT_S):
                # No recovery will free a script that is blocked on the device.
                session.terminate(f"a collective failed ({reason})", status=EXIT_PEER_LOST)
            fabric.aborting.wait()
        self._abort()

    def _abort(self) -> None:
        session, fabric = self._session, self._fabric
        while not fabric.may_abort():
            time.sleep(DEFERRED_POLL_S)
        # Without a failure or a migration, or once the job has finished, the process is about to exit.
        will_reconnect = sampler.is_watching(fabric) and session.groups.aborted and not session.released
        sampler.release(fabric)
        if may_hold_communicators():
            # Such a job cannot recover, so the process is about to exit. An abort would wait for the script's
            # graphs, and so would the groups' destructors.
            never_free(*fabric.groups)
            return
        if fabric.device.index is not None:
            with contextlib.suppress(RuntimeError):  # the check after the abort reports a failed device
                select_gpu(fabric.device)
                if will_reconnect:
                    _warn_of_nvls(session, fabric.device)
        limit_s = timeout_s(session, "abort")
        # An abort frees memory and ends with a wait for the whole device, either of which invalidates a capture.
        is_exiting = not threading.main_thread().is_alive()  # a capture that is open now will never end
        with between_captures(0.0 if is_exiting else limit_s) as has_capture_ended:
            if not (has_capture_ended or is_exiting):
                reason = f"the capture of a CUDA graph has delayed the abort of NCCL for {limit_s:g} s"
                session.terminate(reason, status=EXIT_PEER_LOST)
            self._abort_and_drain(limit_s)

    def _abort_and_drain(self, limit_s: float) -> None:
        session = self._session
        fabric = self._fabric
        if not fabric.abort_communicators(limit_s, float(os.environ[SETUP_TIMEOUT])):
            action = nccl_abort.after_failed_abort(
                limit_s=limit_s,
                is_launching=fabric.is_launching(),
                is_step_aborted=session.groups.aborted,
                is_observing=session.groups.observing,
                is_released=session.released,
            )
            session.terminate(action.reason, status=action.exit_status)
        # Without groups of its own, it could only wait for an older fabric whose abort is deferred.
        if fabric.groups and not fabric.drain(limit_s):
            text = f"{fabric.device} is still busy {limit_s:g} s after NCCL was aborted"
            session.terminate(text, status=EXIT_GPU_BUSY)
        fabric.check_device()
