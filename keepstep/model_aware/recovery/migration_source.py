"""The source side of a migration: offer state at the start of each step, and gradients at the switch.

Parameters and optimizer state do not change between the start of a step and its update, so the target copies
them while the step runs. In a step whose state the target holds, this rank contributes the planned
generation's number to the commit barrier. The switch then transfers only that step's gradients, and checksums
to verify the updated state.
"""

from __future__ import annotations

import dataclasses
import threading
from typing import TYPE_CHECKING, Any

from keepstep import clock
from keepstep.core.events import MigrationSourceReady
from keepstep.core.scheduling.precopy import reason_to_skip
from keepstep.core.worker.events import PlanDue
from keepstep.model_aware.recovery.manifests import build_manifest, state_checksums
from keepstep.model_aware.state.gradients import gradients_of
from keepstep.model_aware.state.variables import why_unrestorable
from keepstep.worker.process import overhead
from keepstep.worker.session.recovery.device_transfer import uses_nccl
from keepstep.worker.session.recovery.recovery_steps import all_sources_ready
from keepstep.worker.session.recovery.state_server import start_state_server
from keepstep.worker.tensors.tensors import local_part
from keepstep.worker.transfer import StateServer
from keepstep.worker.transfer.pinned import Buffer

if TYPE_CHECKING:
    from keepstep.model_aware.session import ModelAwareSession
    from keepstep.model_aware.state.recorder import StateRecorder


# How long, and in how many steps, a source waits at the commit barrier for a copy in progress.
COPY_WAIT_S = 0.05
MAX_COPY_WAITS = 3


class MigrationKeys:
    """The keys under which a source offers data to one target."""

    def __init__(self, target: int) -> None:
        self.state = f"move/{target}/state"
        self.switch = f"move/{target}/switch"
        self.checksums = f"move/{target}/proof"


class ModelAwareMigrationSource:
    """Offers this rank's state to one target at a time. `begin` runs on the listener thread."""

    def __init__(self, session: ModelAwareSession) -> None:
        self._session = session
        self._server: StateServer | None = None
        self.active = False  # whether a migration from this rank is in progress
        self._target: int | None = None
        self._keys = MigrationKeys(-1)
        self._reported = threading.Condition()
        self._waits_left = 0
        self._held_step: int | None = None  # as reported by the target
        self._forced = False
        self._recorder: StateRecorder | None = None  # set when the switch is decided
        self._offered: set[str] = set()

    def begin(self, target: int) -> None:
        """Let `target` copy this rank's state from the next step on. A repeated call resends the address."""
        session = self._session
        if self._server is None:
            self._server = start_state_server(session, on_note=self._on_target_report)
        if target != self._target:
            self._target, self._keys = target, MigrationKeys(target)
            self._held_step, self._forced, self._waits_left = None, False, MAX_COPY_WAITS
            self.active = True
        session.link.send(
            MigrationSourceReady(worker=session.worker, target=target, address=self._server.address)
        )

    def _on_target_report(self, key: str, held: int | None) -> None:
        """Record the step whose state the target holds. Runs on the server thread.

        `held` is None if the target cannot finish a copy within one step.
        """
        if key == self._keys.state:
            with self._reported:
                self._held_step, self._forced = held, held is None
                self._reported.notify_all()

    # ---- training thread ------------------------------------------------------------------------

    def offer_state(self) -> None:
        """Offer the state from the start of a step until its update."""
        assert self._server is not None
        planned = self._session.machine.planned is not None
        self._withdraw(self._keys.state)
        if (planned and not self._forced) or self._server.awaited(self._keys.state):
            session, skip = self._session, self._reason_to_skip()
            extra = {
                "skip": skip or "",
                "workload": dataclasses.asdict(session.segment.workload),
                "unrestorable": why_unrestorable(session.inexact.reasons()),
            }
            manifest, buffers = build_manifest(session, tensors={} if skip else None, extra=extra)
            self._offer(self._keys.state, manifest, buffers)

    def _reason_to_skip(self) -> str | None:
        session = self._session
        on_device = [one for one in session.protected.parameters().values() if one.is_cuda]
        if not on_device:
            return None
        return reason_to_skip(
            state_bytes=sum(one.nbytes for one in session.protected.tensors().values() if one.is_cuda),
            gradient_bytes=sum(local_part(one).nbytes for one in on_device if one.requires_grad),
            window_s=session.segment.workload.step_s + COPY_WAIT_S,
            nccl=uses_nccl(session),
        )

    def request_switch(self) -> None:
        """Request the switch at the coming commit barrier if the targets hold this step's state."""
        session = self._session
        plan, step = session.machine.planned, session.machine.step_count
        if plan is None or session.worker not in plan.donors:
            return
        if self._held_step != step and not self._forced and self._waits_left:
            self._await_copy(step)
        if self._forced:
            session.dispatch(PlanDue(number=plan.number, step=None))
        elif self._held_step == step and all_sources_ready(session, plan, step):
            session.dispatch(PlanDue(number=plan.number, step=step))

    @overhead.UNCOUNTED
    def _await_copy(self, step: int) -> None:
        """Wait briefly for a copy in progress, which the update would otherwise invalidate."""
        assert self._server is not None
        if self._server.taken(self._keys.state):
            self._waits_left -= 1
            with self._reported:
                clock.wait_for(self._reported, lambda: self._held_step == step or self._forced, COPY_WAIT_S)

    def after_barrier(self, passed: int, recorder: StateRecorder) -> None:
        """Withdraw the state before the update, and offer the gradients if the ranks switch.

        `passed` is the barrier's result. It equals the plan's number if the switch happens at the end of this
        step.
        """
        self._withdraw(self._keys.state)
        session = self._session
        plan = session.machine.planned
        if plan is None or passed != plan.number or session.worker not in plan.donors:
            return
        gradients = {} if self._forced else gradients_of(session.protected.parameters())
        after = session.next_lineage
        self._recorder = recorder
        manifest, buffers = build_manifest(
            session,
            tensors=gradients,
            extra={
                "buffers": recorder.own_buffers(),
                "gradients": recorder.gradients.reused,
                "shardings": recorder.gradients.shardings(session.protected.parameters()),
                "lineage": {"digest": after.digest, "step": after.step, "tail": list(after.tail)},
            },
        )
        self._offer(self._keys.switch, manifest, buffers)

    def offer_checksums(self) -> None:
        """Offer checksums of the updated state, and the state record including late changes."""
        if self._target is None or self._forced:
            return
        extra = {
            "sums": state_checksums(self._session),
            "record": self._recorder.payload if self._recorder else b"",
        }
        manifest, _ = build_manifest(self._session, tensors={}, extra=extra)
        self._offer(self._keys.checksums, manifest, [])

    def end(self) -> None:
        """Withdraw all offers, because a generation without this migration has started."""
        for key in list(self._offered):
            self._withdraw(key)
        self._target, self._held_step, self._forced = None, None, False
        self.active = False

    def _offer(self, key: str, manifest: Any, buffers: list[Buffer]) -> None:
        assert self._server is not None
        self._withdraw(key)
        self._server.offer(key, manifest, buffers)
        self._offered.add(key)

    def _withdraw(self, key: str) -> None:
        if key in self._offered and self._server is not None:
            self._offered.discard(key)
            self._server.withdraw(key)
