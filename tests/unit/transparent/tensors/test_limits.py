"""A size limit either does not matter, or becomes a problem before a failure can meet it."""

from __future__ import annotations

import pytest
import torch

from keepstep.transparent.tensors import NoReplica
from keepstep.transparent.tensors.optim import optimizers
from keepstep.transparent.tensors.storages import slots, trees
from tests.support.tensor_ranks import Job, Script

pytestmark = pytest.mark.slow

MIB = 1 << 18  # of float32 elements


@pytest.fixture(autouse=True)
def _small_snapshots(monkeypatch):
    monkeypatch.setattr(slots, "INLINE_BYTES", 4 << 20)


def problems_by_step(script, steps):
    job, found = Job(script), []
    for step in range(steps):
        job.train(step + 1)
        found.append(job.lost.snapshot.problems)
    return found


def steps_with_problems(script, steps=10):
    return [step for step, problems in enumerate(problems_by_step(script, steps)) if problems]


def test_private_tensor_that_does_not_fit_is_a_problem_from_the_next_step_until_it_is_freed():
    class Gathers(Script):
        def before(self, step):
            if self.rank and step == 4:
                self.held["outputs"] = torch.ones(5 * MIB)
            if step == 8:
                self.held.clear()
            super().before(step)

    assert steps_with_problems(Gathers) == [5, 6, 7]


def test_private_tensor_that_a_batch_crowds_out_is_a_problem():
    class KeepsQueue(Script):
        def before(self, step):
            self.held["batch"] = torch.full((2 * MIB,), float(step))
            self.held.setdefault("queue", torch.zeros(3 * MIB)).add_(self.rank + 1)
            super().before(step)

    assert "(786432,)" in problems_by_step(KeepsQueue, 5)[-1][0].path


def test_large_tensor_that_all_ranks_build_late_is_no_problem():
    class Averages(Script):
        def before(self, step):
            if step >= 4:
                self.held["average"] = torch.full((5 * MIB,), float(step))
            super().before(step)

    assert steps_with_problems(Averages) == []


def test_first_write_to_a_private_constant_is_in_that_snapshot():
    class FillsLate(Script):
        def before(self, step):
            self.held.setdefault("buffer", torch.zeros(2 * MIB))
            if step == 4:
                self.held["buffer"].add_(self.rank + 1)
            super().before(step)

    job = Job(FillsLate)
    job.train(5)
    job.assert_continues(job.replace())


def test_history_that_outgrows_the_optimizer_is_a_problem(monkeypatch):
    class Logging(torch.optim.SGD):
        def step(self):
            vars(self).setdefault("history", []).append(1.0)

    class Logs(Script):
        def build(self):
            return [Logging(self.model.parameters())]

    monkeypatch.setattr(trees, "_MAX_ITEMS", 3)
    found = problems_by_step(Logs, 6)
    assert (
        not any(found[:4])
        and isinstance(found[4][0], NoReplica)
        and "more than 3 items" in found[4][0].reason
    )


def test_any_number_of_inner_optimizers_is_found(monkeypatch):
    monkeypatch.setattr(optimizers, "_MAX_NESTED", 2)
    outer = type("Outer", (torch.optim.SGD,), {})([torch.zeros(1)])
    outer.inner = [torch.optim.SGD([torch.zeros(1)]) for _ in range(3)]
    assert optimizers.family_of(outer) == [outer, *outer.inner]
