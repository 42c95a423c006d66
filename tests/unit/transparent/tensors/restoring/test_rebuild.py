"""A rank without a replica is rebuilt from its snapshot and its mirror, and then makes the update itself."""

from __future__ import annotations

import pytest
import torch

from keepstep.transparent.problems import RestoreError
from keepstep.transparent.tensors.storages import slots
from tests.support import tensor_scripts as scripts
from tests.support.mirrored_tensors import mirrored_job
from tests.support.tensor_ranks import LARGE, SMALL, Script

pytestmark = pytest.mark.slow


class Scheduled(torch.optim.Optimizer):
    """Its update changes a group, an attribute, a tensor outside its state, the gradients and a global generator."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": torch.tensor(0.01)})
        self.calls, self.noise = 0, torch.zeros(2000)

    @torch.no_grad()
    def step(self):
        self.calls += 1
        self.noise += torch.linspace(0, self.calls, 2000)
        for group in self.param_groups:
            group["lr"].mul_(0.9)
            for parameter in group["params"]:
                parameter.grad.add_(self.noise[self.calls])
                parameter -= group["lr"] * parameter.grad.sign()


class UsesScheduled(Script):
    def build(self):
        return [Scheduled(self.model.parameters())]

    def after(self, step):
        self.held["gradient"] = self.model[1].bias.grad.clone()
        super().after(step)


class GainsStateLate(Script):
    """The first layer is the last to get optimizer state, and the script holds one of the state's tensors."""

    def before(self, step):
        super().before(step)
        if not step:
            self.model[0].zero_grad()

    def after(self, step):
        super().after(step)
        if not step:
            self.held["momentum"] = self.optimizers[0].state[self.model[1].weight]["exp_avg"]


class HoldsPrivateTensors(Script):
    """Neither fits into a snapshot, and a replacement builds neither."""

    def build(self):
        self.held = {name: torch.zeros(1 << 19, device=self.device) for name in ("constant", "changing")}
        return super().build()

    def before(self, step):
        if step == 1:
            self.held["constant"] = torch.arange(1 << 19, dtype=torch.float, device=self.device)
        self.held["changing"] += self.held["constant"] * step
        super().before(step)


REBUILT = [one for one in scripts.EXACT if one is not scripts.UsesUnusualOptimizer] + [GainsStateLate]
WITH_LARGE_GRADIENTS = [scripts.ReadsGradients, scripts.StepsTogetherUntouched]


@pytest.mark.parametrize(
    ("script", "width"),
    [*((one, SMALL) for one in REBUILT), *((one, LARGE) for one in WITH_LARGE_GRADIENTS)],
    ids=lambda value: getattr(value, "__name__", value),
)
def test_rebuilt_rank_continues_exactly(script, width):
    with mirrored_job(script, width) as job:
        job.train(5)
        job.assert_continues(job.replace())


def test_everything_that_the_update_changes_is_reproduced():
    with mirrored_job(UsesScheduled) as job:
        job.train(4)
        replacement = job.replace()
        ours, theirs = (rank.script.optimizers[0] for rank in (replacement, job.lost))
        assert ours.calls == theirs.calls == 4
        assert torch.equal(ours.noise, theirs.noise)
        job.assert_continues(replacement)


def test_large_tensors_come_from_the_mirror_and_a_constant_is_sent_once(monkeypatch):
    monkeypatch.setattr(slots, "INLINE_BYTES", 1 << 20)
    with mirrored_job(HoldsPrivateTensors) as job:
        job.train(4)
        before = job.large_entries()
        job.train(6)
        after = job.large_entries()
        assert len(before & after) == 1 and len(after - before) == 1
        job.assert_continues(job.replace())


def test_reported_traffic_counts_the_large_tensor_that_changes_and_not_the_constant(monkeypatch):
    monkeypatch.setattr(slots, "INLINE_BYTES", 1 << 20)
    with mirrored_job(HoldsPrivateTensors) as job:
        job.train(6)
        assert 2 << 20 < job.mirror.coverage.step_bytes < 3 << 20


class NudgesOnce(Script):
    """Neither the version counter nor the sample shows this write."""

    def after(self, step):
        super().after(step)
        if step == 3:
            self.model[0].weight.detach().numpy()[0, 1] += 0.5


def test_stashed_tensors_are_those_right_after_the_update():
    with mirrored_job(scripts.Decays) as job:
        job.train(4)
        successor, inexact = job.replace_from_stash()
        assert inexact is None
        job.assert_continues(successor)


def test_missed_write_to_stashed_tensors_makes_the_recovery_inexact():
    with mirrored_job(NudgesOnce, LARGE) as job:
        job.train(4)
        assert "in a way that Keepstep missed" in job.replace_from_stash()[1]


def test_mirror_that_differs_from_the_snapshot_is_rejected():
    with mirrored_job(Script) as job:
        job.train(3)
        older = job.lost.snapshot
        job.train(4)
        job.lost.snapshot = older
        with pytest.raises(RestoreError, match="differ from its snapshot's samples"):
            job.replace()


def test_state_that_is_part_of_a_larger_tensor_is_an_obstacle():
    with mirrored_job(Script) as job:
        job.train(2)
        state = job.lost.script.optimizers[0].state[job.lost.script.model[1].bias]
        state["exp_avg"] = torch.zeros(8)[:2]
        job.lost.segment()
        job.lost.capture()
        assert "exp_avg is part of a larger tensor" in job.lost.tensors.mirroring.why_not_mirrorable()


class KeepsTransposedState(Script):
    """Its state has other strides than the parameter, like the eigenvectors that Shampoo keeps."""

    def after(self, step):
        super().after(step)
        if step == 1:
            state = self.optimizers[0].state[self.model[0].weight]
            state["exp_avg"] = state["exp_avg"].t().contiguous().t()


def test_state_keeps_its_strides():
    with mirrored_job(KeepsTransposedState) as job:
        job.train(5)
        job.assert_continues(job.replace())


def share_counter(first, second, parameter):
    second["step"] = first["step"]


def share_buffer(first, second, parameter):
    second["exp_avg"], second["exp_avg_sq"] = torch.zeros(2, *parameter.shape)


def alias_parameter(first, second, parameter):
    second["master"] = parameter.detach()


@pytest.mark.parametrize("share", [share_counter, share_buffer, alias_parameter])
def test_state_that_shares_memory_is_reported_while_the_rank_is_healthy(share):
    with mirrored_job(Script) as job:
        job.train(2)
        layer, state = job.lost.script.model[1], job.lost.script.optimizers[0].state
        share(state[layer.weight], state[layer.bias], layer.bias)
        with pytest.raises(
            AssertionError, match=r"failure='unsupported', reason='the state .* shares its memory with"
        ):
            job.train(3)
