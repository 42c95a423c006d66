"""The steps that a spare runs before it has a rank: local warm-up steps, then one that follows a migration
source.
"""

from __future__ import annotations

from collections.abc import Callable

from torch.nn.parallel import DistributedDataParallel

from keepstep.errors import StepInterrupted
from keepstep.model_aware.loaders.base import DataCursor
from keepstep.model_aware.recovery.migration_target import ModelAwareMigrationTarget
from keepstep.model_aware.step import Step, StepLoop
from keepstep.worker.session.reports import ReportWriter
from keepstep.worker.tensors.wrappers import find_wrappers, with_wrappers

WARMUP_STEPS = 2  # DDP rebuilds its buckets at the start of the second iteration


def steps_needed() -> int:
    """Return the number of warm-up steps. With `static_graph=True`, DDP only rebuilds its buckets in the
    third.
    """
    wrappers = find_wrappers(with_wrappers())
    static = any(isinstance(one, DistributedDataParallel) and one.static_graph for one in wrappers)
    return WARMUP_STEPS + static


class Warmup:
    """Yields the warm-up steps.

    `become_rank` blocks until the worker is assigned a rank. It returns False if the worker must first follow
    that rank's current worker, in a migration.
    """

    def __init__(
        self,
        loop: StepLoop,
        migration_target: ModelAwareMigrationTarget,
        *,
        reports: ReportWriter,
        cursor: DataCursor | None,
        become_rank: Callable[[], bool],
    ) -> None:
        self._reports = reports
        self._loop = loop
        self._cursor = cursor
        self._become_rank = become_rank
        self._migration_target = migration_target
        self._done = 0
        self._needed = WARMUP_STEPS
        self._micro = 0
        self._step: Step | None = None

    def next_step(self) -> Step | None:
        """Return the next warm-up step, or None once the worker runs a rank."""
        self._migration_target.verify_update()
        while self._done >= self._needed and not self._migration_target.due:
            self._micro = 0
            if self._cursor is not None:
                self._cursor.restart()
            self._reports.drop()
            if self._become_rank():
                self._migration_target.restore_rank_state()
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

    def at_barrier(self) -> None:
        """In a migration, follow the source and receive its gradients. Raises StepInterrupted if that ends
        early.
        """
        assert self._step is not None
        if self._done >= self._needed and not self._migration_target.follow(self._step):
            raise StepInterrupted("this worker was assigned a rank during its warm-up")

    def committed(self) -> None:
        """Count a block that ended with an update."""
        self._done += 1
        self._needed = steps_needed()
        self._micro = 0
