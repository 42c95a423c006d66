"""Collectives across a failure: what stays pending, what is repeated and what a replacement adopts."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from keepstep.transparent.collectives import objects
from keepstep.transparent.collectives.issuer import IN_THREAD
from keepstep.transparent.collectives.operations.log import LIMIT_VARIABLE, SHARD_LIMIT_VARIABLE
from tests.unit.transparent.collectives.cluster import DEADLINE_S, Rank

LIMIT = timedelta(seconds=DEADLINE_S)


def summed(group, value, count=3):
    tensor = torch.full((count,), float(value))
    group.allreduce([tensor], dist.AllreduceOptions()).wait(LIMIT)
    return tensor[0].item()


def exchanged(rank, base):
    output = torch.empty(rank.world.size())
    rank.world.alltoall_base(output, base + torch.arange(len(output)), [], [], dist.AllToAllOptions()).wait(
        LIMIT
    )
    return output.tolist()


def test_failed_collective_stays_pending_and_leaves_its_tensor_intact(make_cluster):
    cluster = make_cluster("aaa")
    tensors = [torch.full((100_000,), 1.0 + rank) for rank in range(2)]
    works = cluster.each(
        lambda one: one.world.allreduce([tensors[one.rank]], dist.AllreduceOptions()), [0, 1]
    )
    cluster.replace(2)
    assert not any(work.is_completed() for work in works)
    assert [tensor.unique().tolist() for tensor in tensors] == [[1.0], [2.0]]
    assert summed(cluster.ranks[2].world, 10, 100_000) == 13
    cluster.commit()
    assert [tensor.unique().tolist() for tensor in tensors] == [[13.0], [13.0]]


def test_replacements_adopt_results_that_a_survivor_has_seen(make_cluster):
    def segment(rank, value):
        sent = torch.tensor([value + rank.rank])
        rank.world.broadcast([sent], dist.BroadcastOptions()).wait(LIMIT)
        return summed(rank.world, value), sent.item()

    cluster = make_cluster("aaa")
    assert cluster.each(lambda rank: segment(rank, 5)) == [(15, 5)] * 3
    cluster.replace(0, 2)
    assert cluster.each(lambda rank: segment(rank, 700), [0, 2]) == [(15, 5)] * 2
    cluster.replace(1)  # now the replacements are the holders
    assert segment(cluster.ranks[1], 900) == (15, 5)
    cluster.commit()
    assert cluster.each(lambda rank: segment(rank, 1)) == [(3, 1)] * 3


def test_replacement_is_an_ordinary_rank_after_its_first_commit(make_cluster):
    cluster = make_cluster("aa")
    cluster.replace(1)
    assert [rank.collectives.issuer.is_replacement for rank in cluster.ranks] == [False, True]
    cluster.commit()
    assert not cluster.ranks[1].collectives.issuer.is_replacement


@pytest.mark.slow
def test_other_collectives_are_repeated_from_their_original_inputs(make_cluster):
    cluster = make_cluster("aa")
    message = torch.tensor([7.0])

    def receive(rank):
        rank.world.recv([output := torch.empty(1)], 0, 3).wait(LIMIT)
        return output.item()

    for _ in range(70):  # more than the replay's window
        cluster.each(lambda rank: exchanged(rank, 10.0 * rank.rank))
    sending = cluster.ranks[0].world.send([message], 1, 3)
    assert receive(cluster.ranks[1]) == 7
    sending.wait(LIMIT)
    message.zero_()
    cluster.replace(1)
    assert [exchanged(cluster.ranks[1], 10.0) for _ in range(70)] == [[1, 11]] * 70
    assert receive(cluster.ranks[1]) == 7
    cluster.commit()


def test_message_that_the_survivor_has_received_is_not_sent_again(make_cluster):
    cluster = make_cluster("aa")
    receiver = cluster.ranks[1].world
    first = torch.empty(1)
    works = [receiver.recv([output], 0, 0) for output in (first, torch.empty(1))]
    cluster.ranks[0].world.send([torch.ones(1)], 1, 0).wait(LIMIT)
    works[0].wait(LIMIT)
    cluster.replace(0)
    sender = cluster.ranks[0].world
    sender.send([torch.zeros(5)], 1, 0).wait(LIMIT)
    assert first.item() == 1
    with pytest.raises(RuntimeError, match="send of 20 bytes, but the other ranks ran recv of 4 bytes"):
        sender.send([torch.zeros(5)], 1, 0)


def test_group_created_in_the_segment_connects_when_the_replacement_creates_it(make_cluster):
    def segment(rank):
        first = summed(rank.world, 1)
        return first, summed(rank.new_group([0, 1]), 4)

    cluster = make_cluster("aa")
    assert cluster.each(segment) == [(2, 8)] * 2
    cluster.replace(0)
    assert segment(cluster.ranks[0]) == (2, 8)
    cluster.commit()


def test_survivors_can_use_a_group_that_the_replacement_never_created(make_cluster):
    cluster = make_cluster("aaa")
    groups = cluster.each(lambda rank: rank.new_group([0, 1, 2]))
    cluster.commit()
    cluster.replace(2)
    sending = groups[0].send([torch.ones(1)], 1, 0)
    groups[1].recv([output := torch.zeros(1)], 0, 0).wait(LIMIT)
    assert sending.wait(LIMIT)
    assert output.item() == 1


def test_replacement_with_another_collective_diverges_without_harming_the_survivor(make_cluster):
    cluster = make_cluster("aa")
    cluster.each(lambda rank: summed(rank.world, 1))
    cluster.replace(1)
    with pytest.raises(RuntimeError, match="allreduce of 16 bytes, but the other ranks ran allreduce of 12"):
        summed(cluster.ranks[1].world, 1, count=4)
    assert len(cluster.ranks[1].diverged) == 1
    cluster.replace(1)
    assert summed(cluster.ranks[1].world, 1) == 2


def test_replacement_that_omits_a_collective_diverges(make_cluster):
    cluster = make_cluster("aa")
    cluster.each(lambda rank: summed(rank.world, 1))
    cluster.replace(1)
    cluster.ranks[1].collectives.wait_idle()
    assert "it ran 0 collectives" in cluster.ranks[1].diverged[0]


def test_object_broadcast_starts_again_if_only_its_sizes_were_seen(make_cluster, monkeypatch):
    def broadcast(tensor, group_src, group):
        group.broadcast([tensor], dist.BroadcastOptions()).wait(LIMIT)

    monkeypatch.setattr(dist, "broadcast", broadcast)
    cluster = make_cluster("aa")
    receiving = cluster.start(objects._exchange, None, 1, cluster.ranks[1].world, 0)
    broadcast(torch.tensor([2]), 0, cluster.ranks[0].world)
    while cluster.ranks[1].session.groups.collectives < 2:
        assert not receiving.done()
    cluster.replace(0)
    longer = torch.tensor([1, 2, 3], dtype=torch.uint8)
    for (part,) in (objects._exchange([longer], 1, cluster.ranks[0].world, 0), receiving.result(DEADLINE_S)):
        assert part.tolist() == [1, 2, 3]


def test_invalid_arguments_raise_and_leave_the_group_usable(make_cluster):
    cluster = make_cluster("aa")
    world = cluster.ranks[0].world
    with pytest.raises(RuntimeError, match="invalid tensor size"):
        world.allgather([[torch.empty(3)] * 2], [torch.empty(2)])
    assert cluster.each(lambda rank: summed(rank.world, 1)) == [2, 2]
    assert not cluster.ranks[0].collectives.problems()


def test_wait_times_out_like_gloo(make_cluster):
    with pytest.raises(RuntimeError, match="timed out"):
        make_cluster("aa").ranks[0].world.barrier().wait(timedelta(seconds=0.05))


@pytest.mark.slow
def test_trimmed_log_restarts_only_the_lost_ranks_shard_group(make_cluster, monkeypatch):
    monkeypatch.setenv(SHARD_LIMIT_VARIABLE, "0")
    cluster = make_cluster("abab")

    def setup(rank):
        rank.shards = rank.new_group([0, 1] if rank.rank < 2 else [2, 3])

    def segment(rank):
        return [summed(rank.shards, rank.rank) for _ in range(10)][-1], summed(rank.world, 1)

    cluster.each(setup)
    cluster.commit()
    expected = cluster.each(segment)
    assert not any(rank.collectives.problems() for rank in cluster.ranks)
    assert cluster.replace(3, setup=setup).restart == {2}
    assert not cluster.replace(2, 3, setup=setup).restart
    assert cluster.each(segment, [2, 3]) == expected[2:]
    cluster.commit()


def test_collective_in_a_thread_of_the_script_is_a_problem(make_cluster):
    cluster = make_cluster("aa")
    with ThreadPoolExecutor(2) as threads:
        assert list(threads.map(lambda rank: summed(rank.world, 1), cluster.ranks)) == [2, 2]
    (problem,) = cluster.ranks[0].collectives.problems()
    assert problem.fix in IN_THREAD


def test_full_log_among_replicas_is_a_problem_until_the_next_commit_point(make_cluster, monkeypatch):
    monkeypatch.setenv(LIMIT_VARIABLE, "1KiB")
    cluster = make_cluster("aa")
    assert cluster.each(lambda rank: [summed(rank.world, 1) for _ in range(10)]) == [[2] * 10] * 2
    (problem,) = cluster.ranks[0].collectives.problems()
    assert LIMIT_VARIABLE in problem.fix
    cluster.commit()
    assert not cluster.ranks[0].collectives.problems()


def test_segment_with_a_receive_from_any_source_is_not_replayed(make_cluster):
    cluster = make_cluster("aaa")
    sending = cluster.ranks[1].world.send([torch.ones(1)], 0, 0)
    receiving = cluster.ranks[0].world.recv_anysource([torch.empty(1)], 0)
    assert receiving.wait()
    assert sending.wait(LIMIT)
    assert receiving._source_rank() == 1
    assert cluster.replace(2).restart == {0, 1, 2}


@pytest.mark.slow
def test_warm_up_gets_recorded_results_by_call_site_and_fakes_the_rest(make_cluster):
    def setup(rank, downloads):
        if downloads:
            summed(rank.world, 100)
        return [summed(rank.world, value * (1 + rank.rank)) for value in (1, 2, 3)[: 3 - downloads]]

    def warm_up(rank):
        rank.collectives.load_results(recorded)
        results.extend(cluster.start(setup, rank, False).result(DEADLINE_S))

    cluster, results = make_cluster("aa"), []
    running = [cluster.start(setup, rank, True) for rank in cluster.ranks]
    assert [one.result(DEADLINE_S) for one in running] == [[3, 6]] * 2
    recorded = cluster.ranks[1].collectives.take_results()
    cluster.commit()
    cluster.replace(1, setup=warm_up)
    assert results == [3, 6, 12]


@pytest.mark.slow
def test_failure_raises_once_logging_has_stopped(make_cluster):
    cluster = make_cluster("aa")
    survivor = cluster.ranks[0]
    survivor.session.groups.observing = True
    survivor.collectives.stop_logging()
    work = survivor.world.allreduce([torch.ones(1)], dist.AllreduceOptions())
    cluster.ranks[1].collectives.reconnector.disconnect()
    survivor.session.fabric.abort()
    with pytest.raises(RuntimeError):
        work.wait()
    with pytest.raises(RuntimeError):
        Rank.commit(survivor)
