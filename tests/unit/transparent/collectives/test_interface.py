"""A logged gloo group answers as PyTorch's does: its overloads, its errors and its monitored barrier."""

from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from keepstep.worker.groups.rejections import is_rejection
from tests.support.collective_programs.interpreter import Observer, Wrapper
from tests.unit.transparent.collectives.cluster import DEADLINE_S

LIMIT = timedelta(seconds=DEADLINE_S)
SHORT = timedelta(seconds=0.05)


def test_broadcast_with_a_timeout_has_the_given_root(make_cluster):
    def broadcast(rank):
        rank.world.broadcast(value := torch.tensor([100 + rank.rank]), 1, LIMIT).wait()
        return value.item()

    assert make_cluster("aa").each(broadcast) == [101, 101]


def test_subclass_is_replayed_through_its_own_operator(make_cluster):
    def summed(rank):
        rank.world.allreduce([Wrapper(value := torch.ones(1))]).wait(LIMIT)
        return value.item()

    cluster = make_cluster("aa")
    assert cluster.each(summed) == [2, 2]
    assert not cluster.replace(1).restart
    assert summed(cluster.ranks[1]) == 2


def test_dispatch_mode_sees_only_the_scripts_call(make_cluster):
    world = make_cluster("a").ranks[0].world
    buffers = [torch.ones(2), torch.ones(2)]
    with Observer(buffers, seen := []):
        work = world._allgather_base(*buffers)
        work.wait()
    assert seen == ["c10d._allgather_base_.default[0, 1]"] and work.is_completed()


def test_replay_uses_the_options_that_the_call_had(make_cluster):
    def reduced(rank):
        options = dist.ReduceOptions()
        options.rootRank = 1
        rank.world.reduce([value := torch.ones(1)], options).wait(LIMIT)
        options.rootRank = 0
        return value.item()

    cluster = make_cluster("aa")
    cluster.each(reduced)
    cluster.replace(1)
    assert reduced(cluster.ranks[1]) == 2


@pytest.mark.parametrize(
    "call",
    [
        lambda rank: rank.world.send([torch.ones(1)], 1 - rank.rank, -5),
        lambda rank: rank.world.allreduce([torch.ones(1)], dist.ReduceOp.BAND),
        lambda rank: rank.world.alltoall_base(torch.ones(2), torch.ones(2), [1, 1, 0], [1, 1]),
    ],
    ids=["tag", "reduction", "sizes"],
)
def test_rejected_call_reaches_the_script_and_costs_only_a_restart(make_cluster, call):
    def rejected(rank):
        with pytest.raises(RuntimeError) as raised:
            call(rank).wait(LIMIT)
        assert "timed out" not in str(raised.value)
        return rank.session.groups.aborted or rank.collectives.problems()

    cluster = make_cluster("aa")
    assert not any(cluster.each(rejected))
    assert cluster.replace(1).restart


def test_error_after_a_lost_connection_is_no_rejection_whatever_its_words(make_cluster):
    cluster = make_cluster("aa")
    [inner] = cluster.ranks[0].collectives.reconnector.link.inners.values()
    error = RuntimeError("Invalid scalar type")
    assert is_rejection(error, inner, on_gpu=False)
    receive = inner.recv([torch.ones(1)], 1, 0)
    own, of_peer = (rank.session.fabric for rank in cluster.ranks)
    own.add_peers(of_peer.endpoints)  # either rank may have opened the connection
    assert own.abort() == 1
    with pytest.raises(RuntimeError, match="Connection closed"):
        receive.wait(LIMIT)
    assert not is_rejection(error, inner, on_gpu=False)


def test_broadcast_of_two_tensors_goes_to_gloo_and_is_reported(make_cluster):
    def broadcast(rank):
        rank.world.broadcast(values := [torch.tensor([7 + rank.rank]), torch.tensor([0])]).wait(LIMIT)
        return torch.cat(values).tolist()

    cluster = make_cluster("aa")
    assert cluster.each(broadcast) == [[7, 7]] * 2
    collectives = cluster.ranks[0].collectives
    assert "one at a time" in str(*collectives.problems())
    collectives.take_results()  # a warm-up could not get this result
    assert "one at a time" in collectives.why_rank_cannot_recover()


@pytest.mark.parametrize(("wait_all_ranks", "named"), [(False, "Rank 1"), (True, "Ranks 1, 2")])
def test_monitored_barrier_names_the_late_ranks(make_cluster, wait_all_ranks, named):
    first, late, _ = make_cluster("aaa").ranks
    with pytest.raises(RuntimeError, match=f"{named} failed to pass monitoredBarrier in 50 ms"):
        first.world.monitored_barrier(SHORT, wait_all_ranks)
    with pytest.raises(RuntimeError, match="Rank 1 successfully reached monitoredBarrier"):
        late.world.monitored_barrier(SHORT)
    assert first.collectives.wait_idle()


def test_monitored_barrier_without_time_raises(make_cluster):
    with pytest.raises(RuntimeError, match="Rank 0 timed out in monitoredBarrier"):
        make_cluster("aa").ranks[0].world.monitored_barrier(timedelta(0))


def test_monitored_barrier_waits_for_a_late_rank_0(make_cluster):
    cluster = make_cluster("aa")
    waiting = cluster.start(cluster.ranks[1].world.monitored_barrier, SHORT)
    with pytest.raises(TimeoutError):
        waiting.result(4 * SHORT.total_seconds())
    cluster.ranks[0].world.monitored_barrier(LIMIT)
    waiting.result(DEADLINE_S)
