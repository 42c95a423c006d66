"""What a spare's loop serves before it plays a rank: steps in the sandbox, then the one in which it follows a source."""

from __future__ import annotations

from collections.abc import Callable

from torch.nn.parallel import DistributedDataParallel

from keepstep.errors import StepInterrupted
from keepstep.trainer.data.base import DataCursor
from keepstep.trainer.loop.reports import Reports
from keepstep.trainer.migration.target import Shadow
from keepstep.trainer.parallel.wrappers import find_wrappers, with_built
from keepstep.trainer.runtime.progress import Progress
from keepstep.trainer.runtime.session import Session
from keepstep.trainer.step import Step, StepLoop

REHEARSED_STEPS = 2  # DDP settles its buckets at the start of the second iteration: one is not enough
UNGUARDED_ASIDE = (
    "warning: this replacement warmed up by running step.aside() for steps 0 and 1 with untrained weights, and "
    "the script did not check run.live. If those asides write checkpoints, guard the writes with `if run.live:`."
)


def _steps_needed() -> int:
    """With `static_graph=True` DDP does not look for their order before the second, and settles them in the third."""
    wrappers = find_wrappers(with_built())
    static = any(isinstance(one, DistributedDataParallel) and one.static_graph for one in wrappers)
    return REHEARSED_STEPS + static


class Rehearsal:
    """The sandbox's steps. `become_rank`: park until there is a rank; False: first follow its living player."""

    def __init__(
        self,
        session: Session,
        loop: StepLoop,
        shadow: Shadow,
        *,
        progress: Progress,
        reports: Reports,
        cursor: DataCursor | None,
        become_rank: Callable[[], bool],
    ) -> None:
        self._session = session
        self._progress = progress
        self._reports = reports
        self._loop = loop
        self._cursor = cursor
        self._become_rank = become_rank
        self._shadow = shadow
        self.ran_aside = False
        self._done = 0
        self._needed = REHEARSED_STEPS
        self._micro = 0
        self._step: Step | None = None

    def next_step(self) -> Step | None:
        """The next step of the sandbox; None once the worker plays a rank."""
        self._shadow.conclude()
        while self._done >= self._needed and not self._shadow.due:
            self._micro = 0
            if self._cursor is not None:
                self._cursor.restart()
            self._reports.drop()
            if self._become_rank():
                self._shadow.settle()
                if self.ran_aside and not self._progress.script_reads_live:
                    self._session.say(UNGUARDED_ASIDE)
                return None
        batch = None
        if self._cursor is not None:
            try:
                batch = self._cursor.next_batch()
            except StopIteration:
                self._cursor.restart()
                batch = self._cursor.next_batch()
            batch = self._cursor.deliver(batch)
        micro = self._micro
        self._micro += 1
        self._step = Step(self._loop, number=self._done, micro=micro, index=micro, batch=batch)
        return self._step

    def at_gate(self) -> None:
        """In the step that follows a source: its gradients come in here. Raises StepInterrupted."""
        assert self._step is not None
        if self._done >= self._needed and not self._shadow.stand_in(self._step):
            raise StepInterrupted("this worker was given a rank meanwhile")

    def committed(self) -> None:
        """A block with an update has ended."""
        self._done += 1
        self._needed = _steps_needed()
        self._micro = 0
