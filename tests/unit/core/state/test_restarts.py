"""The default restart budget stops crash loops only; an explicit one counts every worker."""

from __future__ import annotations

import pytest

from keepstep.core.actions import StartWorker
from keepstep.core.events import Progressed, WorkerIdle
from tests.unit.core.harness import of, training


@pytest.mark.parametrize(
    ("default", "interval_s", "ranks_lost", "recoveries"),
    [(True, 200_000, 1, 20), (True, 900, 8, 20), (True, 30, 1, 3), (False, 900, 1, 3), (False, 900, 8, 0)],
)
def test_recoveries_without_spares(
    default: bool, interval_s: float, ranks_lost: int, recoveries: int
) -> None:
    job = training(world_size=16, spares=0, default_restart_budget=default)
    for step in range(10, 210, 10):
        job.advance_time(interval_s)
        job.send(Progressed(worker=15, generation=job.generation.number, step=step, published=step))
        before = len(job.past)
        for worker in job.generation.ranks[:ranks_lost]:
            job.die(worker)
        job.advance_time(1)
        started = of(StartWorker, job.past[before:])
        if len(started) < ranks_lost:
            break
        for one in started:
            job.send(WorkerIdle(worker=one.worker, readiness="warm"))
        job.resume_all(step + 1)
    assert job.generation.number == recoveries
