"""A shard that is rebuilt from its mirror equals the live one bit for bit, at any moment of a step."""

import random
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn, optim
from torch.nn.utils import clip_grad_norm_, clip_grad_value_
from torch.optim.optimizer import register_optimizer_step_post_hook

from keepstep.core.types import Lineage
from keepstep.worker.mirror import observer, trial
from keepstep.worker.mirror.gradients import GradientLog
from keepstep.worker.mirror.rebuild import RebuildError
from keepstep.worker.mirror.rebuild_plans import read_index
from tests.support.mirrored_rank import Net, Rank, state_of
from tests.support.mirrors import mirror_nodes

pytestmark = pytest.mark.slow

STEPS = 9


@pytest.fixture
def nodes():
    with mirror_nodes("a") as started:
        yield started


class Lion(optim.Optimizer):
    """Unknown to Keepstep. It counts in an attribute and in Python numbers, and replaces its tensors."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.01, "function": torch.sign})
        self.calls = 0

    def direction(self, parameter):
        return parameter.grad

    @torch.no_grad()
    def step(self):
        self.calls += 1
        for group in self.param_groups:
            for parameter in (one for one in group["params"] if one.grad is not None):
                state = self.state[parameter]
                state["count"] = state.get("count", 0) + 1
                state["mean"] = 0.9 * state.get("mean", 0) + self.direction(parameter)
                rate = group["lr"] / (self.calls + state["count"])
                parameter.data = parameter.data - rate * group["function"](state["mean"]) - state["mean"] / 99


class GlobalNorm(Lion):
    def direction(self, parameter):
        present = [one for one in self.param_groups[0]["params"] if one.grad is not None]
        return parameter.grad / sum(one.grad.norm() for one in present)


class Noisy(Lion):
    def direction(self, parameter):
        return parameter.grad + torch.randn_like(parameter) * random.random()


class OwnGenerator(Lion):
    def __init__(self, parameters):
        super().__init__(parameters)
        self.generator = torch.Generator()


def single(factory, **options):
    return lambda model: [factory(model.parameters(), **options)]


def two_optimizers(model):
    return [optim.Adam(model.embedding.parameters()), optim.RMSprop([*model.head.parameters()], momentum=0.5)]


def scheduled(rank):
    Rank.update(rank)
    for group in rank.optimizers[0].param_groups:
        group["lr"] *= 0.9


def last_recipe(rank):
    with rank.reader() as reader:
        return read_index(reader.entries)[0][-1]


@pytest.mark.parametrize(
    "optimizers",
    [
        pytest.param(single(optim.AdamW, foreach=False), id="single-tensor"),
        pytest.param(single(optim.AdamW, foreach=True, amsgrad=True), id="foreach"),
        pytest.param(
            lambda model: [optim.Adam(model.parameters(), torch.tensor(0.1), fused=True)], id="tensor-lr"
        ),
        pytest.param(single(optim.SGD, momentum=0.9, nesterov=True, foreach=True), id="nesterov"),
        pytest.param(single(optim.SGD), id="stateless"),
        pytest.param(single(optim.NAdam), id="scalar-state"),
        pytest.param(single(optim.Adafactor), id="factored"),
        pytest.param(single(Lion), id="custom"),
        pytest.param(two_optimizers, id="two"),
    ],
)
def test_every_step_is_reachable_before_its_update(nodes, optimizers):
    with Rank(nodes, optimizers).start() as rank:
        rank.train(STEPS, update=scheduled)
    assert rank.promised == list(range(2, STEPS + 1))  # the first update is the first trial
    assert not rank.reports[-1].reason


def test_channels_last_and_bfloat16(nodes):
    def model():
        return nn.Conv2d(3, 5, 3).to(torch.bfloat16, memory_format=torch.channels_last)

    def backward(rank):
        rank.model(torch.arange(75.0).sin().view(1, 3, 5, 5).bfloat16()).square().sum().backward()
        clip_grad_norm_(rank.model.parameters(), 0.1)

    with Rank(nodes, model=model).start() as rank:
        rank.train(4, backward=backward)
        assert all(factor < 1 for _, factor in last_recipe(rank).updates[-1].gradients.values())


def test_snapshot_rolls_evenly_when_one_tensor_dominates(nodes):
    with Rank(nodes, model=lambda: Net(96)).start() as rank:
        rank.check_rebuilds = False
        rank.train(5)
        for _ in range(7):
            rank.train(1).mirror.flush()
            with rank.reader() as reader:
                bases = last_recipe(rank).bases.values()
                sent = sum(reader.entries[key].size_bytes for step, key in bases if step == rank.lineage.step)
            assert 0.1 < sent / rank.shard().state_bytes() < 0.2
        assert rank.reports[-1].interval == 6
        assert rank.reports[-1].memory_bytes < 3 * rank.shard().state_bytes()


@pytest.fixture
def sent_at_barrier(monkeypatch):
    """The steps in which a group of gradients had to be sent at the barrier."""
    steps, original = set(), GradientLog.finish

    def finish(log, gradients):
        sent, missing = original(log, gradients)
        if missing:
            steps.add(log._uplink.step)
        return sent, missing

    monkeypatch.setattr(GradientLog, "finish", finish)
    return steps


def test_accumulated_unscaled_and_clipped_gradients_are_sent_once(nodes, sent_at_barrier):
    scaler = torch.amp.GradScaler("cpu")

    def backward(rank):
        for _ in range(2):
            scaler.scale(rank.model(3 * rank.lineage.step)).backward()
        scaler.unscale_(rank.optimizers[0])
        clip_grad_norm_(rank.model.parameters(), 0.37)

    def update(rank):
        scaler.step(rank.optimizers[0])
        scaler.update()

    with Rank(nodes).start() as rank:
        rank.train(5, backward=backward, update=update)
    assert sent_at_barrier == {0}


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda model: clip_grad_value_(model.parameters(), 0.01), id="clamped"),
        pytest.param(lambda model: model.embedding.weight.grad.data[150, 3].add_(1), id="one-element"),
    ],
)
def test_gradients_that_change_otherwise_are_sent_again(nodes, sent_at_barrier, change):
    with Rank(nodes).start() as rank:
        rank.train(6, backward=lambda rank: (Rank.backward(rank), change(rank.model)))
    assert sent_at_barrier == set(range(6))
    assert rank.promised == [2, 3, 4, 5, 6]


@pytest.mark.parametrize("fused", [False, True])
def test_grad_scaler_with_skipped_steps(nodes, fused):
    scaler = torch.amp.GradScaler("cpu", init_scale=3.0)

    def backward(rank):
        step = rank.lineage.step
        scaler.scale(rank.model(step) * (torch.inf if step in (3, 4) else 1)).backward()

    def update(rank):
        scaler.step(rank.optimizers[0])
        scaler.update()

    with Rank(nodes, single(optim.Adam, fused=fused)).start() as rank:
        rank.train(7, backward=backward, update=update)
    assert rank.history[3]["optimizer0[0][0]"] == rank.history[5]["optimizer0[0][0]"]
    assert rank.promised == [2, 3, 4, 5, 6, 7]


def test_replays_fire_no_hooks_and_do_not_advance_the_scheduler(nodes):
    calls = []
    with Rank(nodes).start() as rank, register_optimizer_step_post_hook(lambda *_: calls.append("global")):
        rank.optimizers[0].register_step_post_hook(lambda *_: calls.append("own"))
        scheduler = optim.lr_scheduler.ExponentialLR(rank.optimizers[0], 0.5)
        rank.train(3, update=lambda rank: (Rank.update(rank), scheduler.step()))
    assert calls == ["own", "global"] * 3
    assert rank.optimizers[0].param_groups[0]["lr"] == 0.01 / 8


@pytest.mark.parametrize(
    ("optimizer", "reason"),
    [(GlobalNorm, "another result"), (Noisy, "another result"), (OwnGenerator, "keeps a Generator")],
)
def test_unreplayable_optimizer_gets_full_snapshots_and_is_not_disturbed(nodes, optimizer, reason):
    def run(node):
        torch.manual_seed(5)
        random.seed(5)
        with Rank(nodes, single(optimizer)).start(node) as rank:
            rank.check_rebuilds = bool(node)
            return rank.train(3)

    with torch.random.fork_rng(devices=[]):
        state = random.getstate()
        rank, baseline = run("a"), run("")
        random.setstate(state)
    assert rank.history == baseline.history
    assert (rank.promised, rank.reports[-1].interval) == ([], 1)
    assert reason in rank.reports[-1].reason


def test_trial_does_not_undo_the_draws_of_another_thread(nodes):
    drawn = []

    class Overlapping(Lion):
        def direction(self, parameter):
            drawn.append(loader.submit(random.random).result())
            return parameter.grad

    with ThreadPoolExecutor(1) as loader, Rank(nodes, single(Overlapping)).start() as rank:
        rank.check_rebuilds = False
        rank.train(3)
    assert len(set(drawn)) == len(drawn)


def test_trial_undoes_draws_that_do_not_affect_the_update(nodes):
    class Sampling(Lion):
        def direction(self, parameter):
            value = random.random()
            if self is rank.optimizers[0]:
                drawn.append(value)
            return parameter.grad

    drawn = []
    twin = random.Random()
    with Rank(nodes, single(Sampling)).start() as rank:
        rank.check_rebuilds = False
        twin.setstate(random.getstate())
        rank.train(3)
    assert drawn == [twin.random() for _ in drawn]


def test_optimizer_that_communicates_is_never_replayed(nodes):
    class Communicating(Lion):
        def direction(self, parameter):
            assert self is rank.optimizers[0]
            rank.collectives += 1
            return parameter.grad

    with Rank(nodes, single(Communicating)).start() as rank:
        rank.train(3)
    assert rank.promised == []
    assert "communicates" in rank.reports[-1].reason


def test_sparse_gradients_get_full_snapshots(nodes):
    with Rank(nodes, single(optim.SGD), lambda: nn.Embedding(9, 4, sparse=True)).start() as rank:
        rank.train(3, backward=lambda rank: rank.model(torch.tensor([2, 5])).sum().backward())
    assert "sparse" in rank.reports[-1].reason


def test_later_trial_finds_an_optimizer_that_stops_being_replayable(nodes, monkeypatch):
    class Later(GlobalNorm):
        def direction(self, parameter):
            return super().direction(parameter) if self.calls > 4 else parameter.grad

    monkeypatch.setattr("keepstep.worker.mirror.observer.TRIAL_INTERVAL", 4)
    with Rank(nodes, single(Later)).start() as rank:
        assert "another result" in rank.train(5).mirror.inexact_reason
        rank.train(2)
    assert rank.promised == [2, 3, 4, 5]


def nudge(rank, *_):
    rank.model.embedding.weight.data[77, 1] += 1  # one element, and no version counter changes


def nudge_frozen(rank):
    rank.model.frozen.bias.data[1] += 1


@pytest.mark.parametrize("where", ["after the update", "frozen", "post-hook"])
def test_change_outside_the_optimizer_ends_promises(nodes, where):
    def update(rank):
        if where == "post-hook":
            with rank.optimizers[0].register_step_post_hook(lambda *_: nudge(rank)):
                Rank.update(rank)
        else:
            Rank.update(rank)
            (nudge_frozen if where == "frozen" else nudge)(rank)

    with Rank(nodes).start() as rank:
        assert not rank.train(3).mirror.inexact_reason
        assert "changes outside" in rank.train(1, update=update).mirror.inexact_reason
        assert not rank.train(2, update=update).mirror.inexact_reason
        assert rank.mirror.has_full_snapshots
        rank.train(2)
    assert rank.promised == [2, 3, 4]


def test_change_before_the_barrier_is_sent_with_the_update(nodes):
    with Rank(nodes).start() as rank:
        rank.train(4, backward=lambda rank: (Rank.backward(rank), nudge(rank)))
    assert rank.promised == [2, 3, 4]


@pytest.mark.parametrize("deviation", ["skipped", "clipped", "twice"])
def test_second_optimizer_that_deviates_from_the_log_ends_promises(nodes, deviation):
    def update(rank):
        first, second = rank.optimizers
        first.step()
        if deviation == "clipped":
            clip_grad_norm_(rank.model.head.parameters(), 0.1)
        for _ in range({"skipped": 0, "clipped": 1, "twice": 2}[deviation]):
            second.step()
            assert (rank.next_lineage in rank.mirror.reachable) == (deviation == "twice" and not _)

    with Rank(nodes, two_optimizers).start() as rank:
        assert rank.train(3).train(1, update=update).mirror.inexact_reason
        rank.train(2)
    assert rank.promised == [2, 3, 4]


def test_added_parameter_group_restarts_the_snapshot(nodes):
    with Rank(nodes, lambda model: [optim.Adam(model.head.parameters())]).start() as rank:
        rank.train(3).check_rebuilds = False
        rank.optimizers[0].add_param_group({"params": rank.model.embedding.weight})
        rank.train(3).mirror.flush()
        other = rank.successor()
        with pytest.raises(RebuildError, match="missing on this worker"):
            other.restore(rank.lineage)
        other.optimizers[0].add_param_group({"params": other.model.embedding.weight})
        assert other.restore(rank.lineage).extra == b"6"
        assert state_of(other.shard()) == rank.history[6]


def test_wrong_replay_is_rejected_by_checksum(nodes):
    def model():
        return nn.Sequential(*(nn.Linear(4, 4, bias=False) for _ in range(6)))

    with Rank(nodes, single(Lion), model).start() as rank:
        rank.train(4, backward=lambda rank: rank.model(torch.ones(4)).sum().backward())
        other = rank.successor()
        other.optimizers[0].param_groups[0]["function"] = torch.tanh  # functions are not logged
        with pytest.raises(RebuildError, match="does not reproduce the checksum"):
            other.restore(rank.lineage)


def test_resumed_script_is_covered_despite_its_own_changes(nodes):
    with Rank(nodes, resumes_script=True).start() as rank:
        rank.train(STEPS - 1, backward=lambda rank: (nudge_frozen(rank), Rank.backward(rank)))
        assert rank.promised == list(range(1, STEPS))


def test_resumed_script_repeats_an_unreplayable_update_itself(nodes):
    with Rank(nodes, single(GlobalNorm), resumes_script=True).start() as rank:
        rank.check_rebuilds = False
        rank.train(3).mirror.flush()
        other = rank.successor()
        with pytest.raises(RebuildError, match="only by the script's optimizer"):
            other.restore(rank.lineage)
        rebuilt = other.restore(rank.lineage, before_update=True)
    assert state_of(other.shard()) == rank.history[2]
    assert rebuilt.verify(other.shard())
    other.update()
    assert state_of(other.shard()) == rank.history[3]
    assert not rebuilt.verify(other.shard())


@pytest.mark.parametrize("first_step", [0, 5])
def test_later_trials_fall_on_the_same_steps_in_a_newer_worker(nodes, monkeypatch, first_step):
    steps, original = [], trial.choose
    monkeypatch.setattr(observer, "TRIAL_INTERVAL", 8)
    monkeypatch.setattr(trial, "choose", lambda *call: steps.append(rank.lineage.step) or original(*call))
    with Rank(nodes) as rank:
        rank.check_rebuilds = False
        rank.lineage = Lineage(step=first_step)
        rank.start().train(18 - first_step)
    assert steps == [*range(first_step, first_step + observer.EARLY_TRIALS), 8, 16]
