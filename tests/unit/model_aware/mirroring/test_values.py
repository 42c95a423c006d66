"""A survivor supplies a lost rank's values only where both ranks must have changed them in the same way."""

from __future__ import annotations

from collections.abc import Callable
from unittest.mock import Mock

import pytest
import torch
from torch import nn

from keepstep.core.types import Lineage
from keepstep.model_aware.mirroring.values import GRADIENTS, RankValues, ValueTracker, predict
from keepstep.model_aware.state.registry import Protected


class Rank:
    """Trains a small model, and keeps the values that it would have sent."""

    def __init__(self, number: int, *, reuses_gradients: bool = False) -> None:
        self.number = number
        self.model = nn.Linear(2, 2)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1.0)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.5)
        self.scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
        self.totals = {"steps": 0, "local": 0}
        protected = Protected()
        protected.add(
            model=self.model,
            optimizer=self.optimizer,
            scheduler=self.scheduler,
            scaler=self.scaler,
            totals=self.totals,
        )
        recorder = Mock(recorded_buffers=(), gradients=Mock(reused=reuses_gradients))
        recorder.gradients.shardings.return_value = {}
        recorder.record_of.return_value = b""
        self.tracker = ValueTracker(protected, recorder)
        self.at_start = self.tracker.begin_step(Lineage())

    def train(self, before: Change, after: Change, *, loss: float = 1.0) -> None:
        before(self)
        self.scaler.scale(self.model(torch.ones(2)).sum() * loss).backward()
        self.scaler.unscale_(self.optimizer)
        self.at_barrier = RankValues.from_bytes(self.tracker.at_barrier(Lineage(), final=False).to_bytes())
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.scheduler.step()
        after(self)
        self.at_start = self.tracker.begin_step(Lineage())


Change = Callable[[Rank], object]


def nothing(rank: Rank) -> None:
    pass


def count(rank: Rank) -> None:
    rank.totals["steps"] += 1


def add_local(rank: Rank) -> None:
    rank.totals["local"] += rank.number


def reset_local(rank: Rank) -> None:
    rank.totals["local"] = 0


def zero_in_place(rank: Rank) -> None:
    rank.optimizer.zero_grad(set_to_none=False)


def trained(before: Change, after: Change, **options: bool) -> tuple[Rank, Rank]:
    ranks = Rank(1, **options), Rank(0, **options)
    for rank in ranks * 3:
        rank.train(before, after)
    return ranks


def predicted(lost: Rank, survivor: Rank) -> tuple[RankValues, list[str]]:
    return predict(lost.at_barrier, survivor.at_barrier, survivor.at_start)


@pytest.mark.parametrize(("before", "after"), [(nothing, count), (add_local, nothing)])
def test_replacement_starts_with_the_values_that_the_lost_rank_would_have_had(
    before: Change, after: Change
) -> None:
    lost, survivor = trained(before, after)
    values, uncertain = predicted(lost, survivor)
    replacement = Rank(1)
    replacement.tracker.restore(values)
    assert not uncertain
    assert replacement.totals == lost.totals
    assert replacement.optimizer.param_groups[0]["lr"] == 0.125
    assert replacement.scheduler.state_dict() == lost.scheduler.state_dict()
    assert replacement.scaler.state_dict() == lost.scaler.state_dict()


@pytest.mark.parametrize("before", [nothing, reset_local])
def test_local_change_after_the_update_is_uncertain_even_if_equal_at_the_barrier(before: Change) -> None:
    assert predicted(*trained(before, add_local))[1] == ["totals"]


def test_nothing_that_differs_is_certain_before_a_whole_step_was_seen() -> None:
    lost, survivor = Rank(1), Rank(0)
    for rank in (lost, survivor):
        rank.train(add_local, add_local)
    assert predicted(lost, survivor)[1] == ["totals"]


def test_overflow_on_one_rank_makes_its_scaler_uncertain() -> None:
    lost, survivor = trained(nothing, lambda rank: rank.optimizer.zero_grad())
    lost.train(nothing, nothing, loss=float("inf"))
    survivor.train(nothing, nothing)
    assert predicted(lost, survivor)[1] == ["scaler"]


def test_zeroed_gradients_are_predicted() -> None:
    values, uncertain = predicted(*trained(nothing, zero_in_place, reuses_gradients=True))
    replacement = Rank(1)
    replacement.tracker.restore(values)
    assert not uncertain
    assert torch.equal(replacement.model.weight.grad, torch.zeros(2, 2))


def test_gradients_that_outlive_a_step_are_restored_but_never_predicted() -> None:
    lost, survivor = trained(nothing, nothing, reuses_gradients=True)
    assert predicted(lost, survivor)[1] == [GRADIENTS]
    replacement = Rank(1)
    replacement.tracker.restore(RankValues.from_bytes(lost.at_start.to_bytes()))
    assert torch.equal(replacement.model.weight.grad, lost.model.weight.grad)
