"""`StepReporter`: publishes a rank's steps, with their losses and durations, and watches for NaN weights."""

from __future__ import annotations

import time
from collections.abc import Iterable

from torch import Tensor

from keepstep.core.types import BACKWARD_LOSS_KEY
from keepstep.transparent import backward_loss, step_values
from keepstep.transparent.tensors import StateReports, TensorState
from keepstep.transparent.tensors.optim import traits
from keepstep.transparent.tensors.optim.optimizers import tracked_optimizers
from keepstep.worker.process import overhead
from keepstep.worker.session.recovery.recovery_steps import report_resumed
from keepstep.worker.session.reports import ReportWriter
from keepstep.worker.session.session import Session
from keepstep.worker.session.watchers.nan_watch import NanWatch


class StepReporter:
    """The reports that a rank makes whether or not it is protected. Use it on the training thread.

    Attributes:
        state: The reports about the rank's tensors.
    """

    def __init__(self, session: Session, tensors: TensorState) -> None:
        self._session = session
        self._tensors = tensors
        self._writer = ReportWriter(session.identity.run_dir, session.worker, session.world_size)
        self.state = StateReports(session, tensors, self._writer)
        self._nan_watch = NanWatch(session, self._parameters)
        self._step_began_ns = 0  # 0 during the setup

    def report_resumed(self) -> None:
        """Report the first committed step after a recovery."""
        report_resumed(self._session, self._writer, step_values.recorder.take_comparison())

    def report_step(self) -> None:
        """Write the step's loss and when it ended, for the charts, and look for NaN weights."""
        session = self._session
        assert session.rank is not None
        if (loss := backward_loss.recorder.read()) is not None:
            self._writer.waiting[BACKWARD_LOSS_KEY] = loss
        # The step is committed already, so waiting for the storage would not make its line safe from a kill.
        self._writer.flush(session.rank, session.segment.step - 1, session.generation_number, waits=False)
        self._nan_watch.start(session.segment.step)
        self._nan_watch.collect()

    def restart_timer(self) -> None:
        """Publish the duration of the step that has ended, and start timing the next."""
        session = self._session
        now_ns = time.monotonic_ns()
        spent_ns = now_ns - self._step_began_ns
        computed_ns = session.groups.waits.take(spent_ns)
        if self._step_began_ns:
            session.segment.count_step(spent_ns, computed_ns)
        overhead.end_step(session.segment, spent_ns, session.generation_number)
        self._step_began_ns = now_ns
        # A process group's timeout only counts the script's own time.
        session.segment.phase_since_ns = now_ns

    def check_final_weights(self, steps: int) -> None:
        """Look for NaN weights once the script has ended."""
        self._nan_watch.at_end(steps)

    def _parameters(self) -> Iterable[Tensor]:
        """Return the optimizers' parameters. A protected rank's layout still has them after the script has ended."""
        if (layout := self._tensors.layout) is not None:
            return layout.parameters.values()
        return {
            parameter for optimizer in tracked_optimizers() for parameter in traits.parameters_of(optimizer)
        }
