"""A replacement gets its replica's tensors as they were right after the update, whatever the script did since."""

from __future__ import annotations

import itertools
import weakref

import pytest
import torch

from keepstep.core.causes import RecoveryFault
from keepstep.transparent.problems import RestoreError
from keepstep.transparent.tensors.storages import slots
from keepstep.worker.tensors import serialization
from tests.support import tensor_scripts as scripts
from tests.support.tensor_ranks import LARGE, SMALL, Job, Script, assert_recovers

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("width", [SMALL, LARGE], ids=["small", "large"])
@pytest.mark.parametrize("script", scripts.EXACT, ids=lambda script: script.__name__)
def test_replacement_continues_exactly(script, width):
    assert_recovers(script, width)


def test_ordinary_script_costs_no_copies_and_no_second_gradients():
    job = Job(Script, LARGE)
    job.train(4)
    gradient = weakref.ref(job.survivor.script.model[0].weight.grad)
    job.survivor.script.after(3)
    assert gradient() is None
    manifest, _ = job.survivor.tensors.serving.export()
    values = serialization.from_bytes(manifest.values)
    assert (
        sorted(values["samples"])
        == sorted(values["regions"])
        == sorted(spec.name for spec in manifest.tensors)
    )


def test_replacement_is_a_source_for_the_same_step():
    job = Job(scripts.KeepsAverage, LARGE)
    job.train(3)
    first = job.replace()
    assert job.verify(first) is None
    job.survivor = first
    job.offer()
    second = job.warm_up()
    job.receive(second, source=1)
    job.assert_continues(second)


def test_receive_can_be_repeated():
    job = Job(scripts.UsesUnusualOptimizer, SMALL)
    job.train(3)
    replacement = job.replace()
    job.receive(replacement)
    job.assert_continues(replacement)


def test_write_during_the_transfer_leads_to_a_new_offer():
    job = Job(scripts.LoadsOnce, LARGE)
    job.train(3)
    job.offer()
    replacement = job.warm_up()
    for rank in job.ranks:
        rank.segment()
    assert job.receive(replacement).bit_exact
    job.assert_continues(replacement)


def test_write_that_the_guard_misses_makes_the_recovery_wrong():
    class NudgesLate(Script):
        def after(self, step):
            super().after(step)
            if step == 3:
                self.model[0].weight.detach().numpy()[0, 1] += 0.5

    job = Job(NudgesLate, LARGE)
    job.train(4)
    replacement = job.replace()
    assert "optimizer0/params/0" in job.verify(replacement)
    assert replacement.session.inexact.wrong.fault is RecoveryFault.LOST_STATE


def test_gradients_that_only_the_lost_rank_reads_are_reported():
    class OneRankReads(scripts.ReadsGradients):
        def after(self, step):
            super().after(step if self.rank else 0)

    job = Job(OneRankReads, LARGE)
    job.train(3)
    assert "used the gradients of optimizer0/params/0" in job.verify(job.replace())


def test_replica_learns_to_keep_gradients_that_only_another_rank_reads():
    class OneRankReads(scripts.ReadsGradients):
        def after(self, step):
            super().after(step if self.rank else 0)

    assert_recovers(OneRankReads, LARGE, steps=6)


class DrawsTable(Script):
    """Has a large constant that a replacement does not build again."""

    builds = itertools.count()
    per_rank = False

    def build(self):
        replacement = next(self.builds) % 3 == 2
        self.held["table"] = torch.full((1 << 19,), 7.0 if replacement else float(self.rank * self.per_rank))
        return super().build()


def test_constant_that_is_not_rebuilt_comes_from_the_replica():
    assert_recovers(DrawsTable, SMALL)


def test_constant_that_differs_by_rank_and_is_not_rebuilt_is_an_error(monkeypatch):
    monkeypatch.setattr(DrawsTable, "per_rank", True)
    job = Job(DrawsTable)
    job.train(3)
    with pytest.raises(RestoreError, match="is not on the replica, and was not built again"):
        job.replace()


def test_missed_write_to_a_constant_is_reported():
    job = Job(scripts.HoldsBatches)
    job.train(3)
    replacement = job.replace()
    job.survivor.script.held["table"].data[1] = 0.25
    assert "without the snapshots noticing" in job.verify(replacement)


def test_few_elements_written_through_data_reach_the_snapshot(monkeypatch):
    monkeypatch.setattr(slots.PageGuards, "check", lambda self, spans: (set(), set()))  # as under seccomp

    class Relabels(Script):
        def build(self):
            self.held["table"] = torch.ones(1 << 22)
            return super().build()

        def after(self, step):
            if step == 4:
                self.held["table"].data[3_000_001] = 0
            super().after(step)

    job = Job(Relabels)
    job.train(6)
    assert job.replace().script.held["table"][3_000_001] == 0


def test_average_beyond_the_budget_comes_from_the_replica(monkeypatch):
    monkeypatch.setattr(slots, "INLINE_BYTES", 1 << 20)
    job = assert_recovers(scripts.KeepsAverage, LARGE)
    assert sum(map(len, job.lost.snapshot.pages)) < 1 << 20


def test_random_numbers_of_the_update_are_drawn_in_the_replacement():
    class Noisy(torch.optim.SGD):
        def step(self):
            torch.manual_seed(int(torch.randint(1 << 30, ())))

    class UsesNoise(Script):
        def build(self):
            return [Noisy(self.model.parameters())]

    job = Job(UsesNoise)
    job.train(1)
    for rank in job.ranks:
        rank.segment()
        rank.capture()
        torch.manual_seed(5)
        rank.update()
    expected = torch.get_rng_state()
    job.offer()
    replacement = job.warm_up()
    torch.manual_seed(5)  # as the heap would
    assert job.receive(replacement).bit_exact
    assert torch.equal(torch.get_rng_state(), expected)
