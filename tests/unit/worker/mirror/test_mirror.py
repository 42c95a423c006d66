"""A mirror through retries, replacements, reassignments and its own failures."""

import contextlib
import threading

import pytest
import torch
from torch import nn

from keepstep.worker.mirror.rebuild import reachable, rebuild, rebuild_copy
from keepstep.worker.mirror.shard.shard import Shard
from keepstep.worker.mirror.sizing import GroupSize, estimate
from keepstep.worker.mirror.transport import uplink
from keepstep.worker.mirror.transport.staging import Staged
from keepstep.worker.mirror.transport.writer import MirrorWriter
from tests.support.mirrored_rank import CODEC, Net, Rank, state_of
from tests.support.mirrors import mirror_nodes


@pytest.fixture
def nodes():
    with mirror_nodes("a", "b") as started:
        yield started


def unchecked(rank):
    rank.check_rebuilds = False
    return rank


def die_after_barrier(rank):
    """Log one more update and stop. Returns its lineage; the rank then applies it, as a reference."""
    rank.backward()
    assert rank.mirror.log_update(rank.next_lineage, rank.optimizers[0])
    rank.mirror.close()
    rank.update()
    return rank.next_lineage


def join_discards():
    for thread in threading.enumerate():
        if thread.name == "keepstep-mirror-discard":
            thread.join(60)


@pytest.mark.slow
@pytest.mark.parametrize("resumes_script", [False, True])
def test_successor_continues_the_mirror_within_the_memory_limit(nodes, resumes_script):
    with unchecked(Rank(nodes, model=lambda: Net(256), resumes_script=resumes_script)).start() as first:
        lineage = die_after_barrier(first.train(13))
    with unchecked(first.successor()) as second:
        rebuilt = second.restore(lineage, before_update=resumes_script)
        if resumes_script:
            second.update()
            second.model.zero_grad()
        assert state_of(second.shard()) == state_of(first.shard())
        assert (rebuilt.extra, rebuilt.inexact) == (None, "")
        assert rebuilt.updates == 6 - resumes_script
        second.mirror.adopt(rebuilt)
        second.start().train(2).check_rebuilds = True
        second.train(1)
    assert second.promised == [15, 16, 17]
    reported_bytes = second.reports[-1].memory_bytes
    assert 0.9 * reported_bytes < second.mirror.peak_bytes < 3 * second.shard().state_bytes()


@pytest.mark.slow
def test_old_mirror_stays_until_the_new_one_has_a_committed_step(nodes):
    with unchecked(Rank(nodes)).start() as rank:
        rank.train(3).mirror.assign("b", 0, 0)

        def update(rank):
            Rank.update(rank)
            join_discards()
            assert rank.covered and nodes.stores["a"].holds(0)

        rank.train(1, update=update)
        join_discards()
        assert not nodes.stores["a"].holds(0)
        rank.check_rebuilds = True
        rank.train(1)
    assert rank.promised == [2, 3, 4, 5]
    assert {one.covered_on for one in rank.reports[2:]} == {"a", "b"}


def train_covered(rank, node):
    """Run one step, and check that the mirror on `node` rebuilds it as it was at the barrier."""

    def update(rank):
        before = state_of(rank.shard())
        Rank.update(rank)
        assert rank.covered and rank.reports[-1].covered_on == node
        other = rank.successor()
        [reader] = rank.client.readers([node], rank.rank, None)
        with contextlib.closing(reader):
            rebuild(reader, rank.next_lineage, other.shard(), CODEC, before_update=True)
        assert state_of(other.shard()) == before

    rank.train(1, update=update)


@pytest.mark.slow
@pytest.mark.parametrize("resumes_script", [False, True])
def test_mirror_stays_until_the_new_node_has_room(nodes, monkeypatch, resumes_script):
    monkeypatch.setattr(uplink, "FIRST_RETRY_S", 0.0)
    nodes.stores["b"].limit_bytes = 1
    with unchecked(Rank(nodes, resumes_script=resumes_script)).start() as rank:
        rank.train(3).mirror.assign("b", 0, 0)
        train_covered(rank, "a")
        nodes.stores["b"].limit_bytes = 2
        train_covered(rank, "a")
        nodes.stores["b"].limit_bytes = 0
        train_covered(rank, "b")
    [failed] = {(report.node, report.failure, report.reason) for report in rank.reports if report.failure}
    assert failed[:2] == ("b", "refused")


def test_successor_continues_the_former_mirror_if_the_new_node_has_no_room(nodes):
    nodes.stores["b"].limit_bytes = 1
    with unchecked(Rank(nodes)).start() as first:
        lineage = die_after_barrier(first.train(3))
    with unchecked(first.successor()) as second:
        second.mirror.adopt(second.restore(lineage))
        train_covered(second.start("b"), "a")


@contextlib.contextmanager
def stalled_store(store, monkeypatch, on_stall=lambda: None):
    """Let a store accept a mirror, but acknowledge no entry."""
    released = threading.Event()
    allocate = store.allocate

    def stalled(*arguments):
        on_stall()
        released.wait(60)
        return allocate(*arguments)

    monkeypatch.setattr(store, "allocate", stalled)
    try:
        yield
    finally:
        released.set()


def time_out_on(node, monkeypatch):
    """End each wait for an entry on `node` at once."""
    wait = MirrorWriter.wait

    def shortened(writer, ticket, timeout_s, *rest):
        return wait(writer, ticket, 0.0 if ticket and writer.node == node else timeout_s, *rest)

    monkeypatch.setattr(MirrorWriter, "wait", shortened)


@pytest.mark.parametrize("resumes_script", [False, True])
def test_mirror_returns_to_its_own_node_within_the_step_that_times_out(nodes, monkeypatch, resumes_script):
    monkeypatch.setattr(uplink, "FIRST_MOVE_RETRY_S", 0.0)
    time_out_on("b", monkeypatch)
    rank = unchecked(Rank(nodes, own_node="a", resumes_script=resumes_script))
    with rank.start(), stalled_store(nodes.stores["b"], monkeypatch):
        # The last update's checksums leave in the background. A real step is long enough for them to arrive.
        assert rank.train(3).mirror.flush()
        rank.mirror.assign("b", 0, 0)
        train_covered(rank, "a")
        assert (rank.reports[-1].node, rank.reports[-1].failure) == ("b", "unreachable")
        assert rank.mirror._uplink._writer.sent_bytes < rank.shard().state_bytes(), (
            "the bases are still there"
        )
        assert not rank.train(1).covered, "a controller that insists gets its way"


def test_mirror_that_keeps_missing_its_deadline_reports_a_slow_network(nodes, monkeypatch):
    monkeypatch.setattr(uplink, "FIRST_RETRY_S", 0.0)
    time_out_on("a", monkeypatch)
    with stalled_store(nodes.stores["a"], monkeypatch), unchecked(Rank(nodes)).start() as rank:
        while rank.reports[-1].network != "slow":  # bounded by the test's timeout
            assert not rank.train(1).covered


def test_step_is_covered_if_a_new_assignment_ends_its_wait(nodes, monkeypatch):
    with unchecked(Rank(nodes, during_backward=False)).start() as rank:
        rank.train(3).mirror.flush()
        with stalled_store(nodes.stores["a"], monkeypatch, lambda: rank.mirror.assign("b", 0, 0)):
            train_covered(rank, "b")


def test_previous_step_stays_reachable_during_a_move(nodes):
    def update(rank):
        Rank.update(rank)
        rank.mirror.assign("b", 0, 0)

    with unchecked(Rank(nodes)).start() as rank:
        previous = rank.train(3).lineage
        assert previous in rank.train(1, update=update).mirror.reachable


@pytest.mark.slow
def test_retry_replaces_the_logged_attempt(nodes):
    with Rank(nodes).start() as rank:
        rank.train(3).model(99).backward()
        abandoned = rank.next_lineage
        rank.mirror.log_update(abandoned, rank.optimizers[0])
        rank.mirror.begin_step(rank.lineage)  # as before a vote
        assert abandoned in rank.mirror.reachable
        rank.model.zero_grad()
        rank.generation += 1
        rank.train(2)
        assert abandoned not in rank.mirror.reachable
    assert rank.promised == [2, 3, 4, 5]


@pytest.mark.slow
def test_live_rank_steps_back_to_the_previous_step(nodes):
    with Rank(nodes).start() as rank:
        previous = rank.train(4).lineage
        rank.train(1).mirror.adopt(rank.restore(previous))
        assert state_of(rank.shard()) == rank.history[4]
        rank.generation += 1
        rank.start().train(2)


@pytest.mark.slow
def test_lost_mirror_does_not_stop_training_and_is_rebuilt(nodes, monkeypatch):
    monkeypatch.setattr(uplink, "FIRST_RETRY_S", 0.0)
    with unchecked(Rank(nodes)).start() as rank:
        rank.train(2)
        nodes.stop("a")
        assert not rank.train(2).covered
        assert (rank.reports[-1].failure, rank.reports[-1].covered_on) == ("unreachable", "")
        nodes.start("a")
        while not rank.covered:  # bounded by the test's timeout
            rank.train(1)
        assert (rank.reports[-1].failure, rank.reports[-1].covered_on) == ("", "a")
        rank.check_rebuilds = True
        rank.train(1)


def test_wait_for_a_stalled_mirror_is_bounded(nodes, monkeypatch):
    def stalled(staged, target):
        released.wait(60)

    released = threading.Event()
    with unchecked(Rank(nodes)).start() as rank:
        rank.train(2).mirror.flush()
        monkeypatch.setattr(Staged, "write_to", stalled)
        monkeypatch.setattr("keepstep.worker.mirror.transport.writer._JOIN_TIMEOUT_S", 0.0)
        monkeypatch.setattr(rank.mirror._uplink, "_timeout_s", 0.01)
        try:
            assert not rank.train(1).covered
        finally:
            released.set()
        assert "no acknowledgement" in rank.reports[-1].reason


def test_unsupported_state_is_reported_once(nodes):
    class Packed(torch.Tensor):
        pass

    with unchecked(Rank(nodes)).start() as rank:
        rank.train(2).optimizers[0].state[rank.model.head.bias]["codes"] = torch.zeros(3).as_subclass(Packed)
        assert not rank.train(3).covered
    [failed] = [one for one in rank.reports if one.failure]
    assert (failed.failure, failed.node) == ("unsupported", "a")
    assert "Packed" in failed.reason
    assert not rank.model.head.bias._post_accumulate_grad_hooks


def test_mirror_can_be_withdrawn_during_backward(nodes):
    def backward(rank):
        rank.mirror.assign("", 0, 0)
        Rank.backward(rank)

    with unchecked(Rank(nodes)).start() as rank:
        for parameter in rank.model.head.parameters():  # they follow the mirror's hooks
            parameter.register_post_accumulate_grad_hook(lambda _: None)
        assert not rank.train(2).train(1, backward=backward).covered
        rank.mirror.assign("b", 0, 0)
        assert rank.train(1).covered


def test_another_rank_rebuilds_a_copy_without_the_model(nodes):
    with unchecked(Rank(nodes)).start() as rank:
        lineage = die_after_barrier(rank.train(7))
    like = Shard({"optimizer0": torch.optim.AdamW(nn.Linear(2, 2).parameters())})
    before = state_of(like)
    with rank.reader() as reader:
        assert reachable(reader)[lineage] is False
        copy, _ = rebuild_copy(reader, lineage, like, CODEC)
    assert {key: one[1:] for key, one in state_of(copy).items()} == {
        key: one[1:] for key, one in state_of(rank.shard()).items()
    }
    assert state_of(like) == before


@pytest.mark.parametrize(
    ("state", "period", "memory", "traffic"), [(18, 6, 282, 54), (12, 3, 192, 60), (6, 1, 108, 72)]
)
def test_period_is_the_longest_within_three_times_the_state(state, period, memory, traffic):
    cost = estimate([GroupSize(state, 6)] * 6, keeps_last_update=False)  # Adam, momentum, plain SGD
    assert (cost.period, cost.memory_bytes, cost.traffic_bytes) == (period, memory, traffic)


@pytest.mark.slow
def test_master_weights_cost_the_same_whether_or_not_they_require_gradients(nodes):
    def backward(rank):
        for master in rank.optimizers[0].param_groups[0]["params"]:
            master.grad = torch.full_like(master, rank.lineage.step + 1)

    def cost(requires_grad):
        def optimizers(_):
            return [torch.optim.AdamW([torch.ones(6000, requires_grad=requires_grad)])]

        with Rank(nodes, optimizers, rank=int(requires_grad), resumes_script=True) as rank:
            backward(rank)  # transparent mode begins a mirror right after an update
            report = rank.start().train(8, backward=backward).reports[-1]
        return report.interval, report.step_bytes, report.memory_bytes

    assert cost(requires_grad=False) == cost(requires_grad=True)
