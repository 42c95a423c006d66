"""Replay plans for examples, and for random logs compared with an exhaustive search."""

from __future__ import annotations

import itertools
import random

import pytest

from keepstep.core.worker.replay_plan import ChannelPlan, ChannelState, LogState, compute_replay_plan

MESH = {"shard01": (0, 1), "shard23": (2, 3), "replica02": (0, 2), "replica13": (1, 3)}


def log(rank: int, **channels: tuple[int, int]) -> LogState:
    return LogState(100 + rank, rank, {name: ChannelState(*state) for name, state in channels.items()})


def test_replacement_starts_at_zero_and_the_most_advanced_rank_holds_the_results() -> None:
    plan = compute_replay_plan([log(0), log(1, world=(2, 0)), log(2, world=(3, 0))], {"world": range(3)})
    assert plan.channel("world") == ChannelPlan(start=0, held=3, holder=2)
    assert not plan.restart


def test_channel_without_a_lost_member_resumes_where_it_stopped() -> None:
    plan = compute_replay_plan([log(0, pair=(4, 3)), log(1, pair=(4, 4)), log(2)], {"pair": (0, 1)})
    assert plan.channel("pair") == ChannelPlan(start=4, held=4, holder=None)
    assert not plan.restart


def test_unused_and_unknown_channels_start_at_zero() -> None:
    plan = compute_replay_plan([log(0), log(1)], {"unused": (0, 1)})
    assert plan.channel("unused") == plan.channel("created later") == ChannelPlan(0, 0, None)


def test_trimmed_shard_peer_is_restarted_and_the_other_shard_group_is_kept() -> None:
    logs = [
        log(0),
        log(1, shard01=(5, 4), replica13=(2, 0)),
        log(2, shard23=(5, 4), replica02=(1, 0)),
        log(3, shard23=(4, 3), replica13=(1, 0)),
    ]
    plan = compute_replay_plan(logs, MESH)
    assert plan.restart == {1}
    assert plan.channel("shard23") == ChannelPlan(4, 5, 2)
    assert plan.channel("replica13") == ChannelPlan(0, 1, 3), "a restarted rank must not be the holder"


def test_restart_spreads_along_a_long_chain_of_trimmed_channels() -> None:
    size = 2000
    members = {f"{rank}>{rank + 1}": (rank, rank + 1) for rank in range(size - 1)}
    channels: list[dict[str, tuple[int, int]]] = [{} for _ in range(size)]
    for name, pair in members.items():
        for rank in pair:
            channels[rank][name] = (2, 1)
    logs = [log(0), *(log(rank, world=(1, 0), **channels[rank]) for rank in range(1, size))]
    assert compute_replay_plan(logs, {**members, "world": range(size)}).restart == set(range(1, size))


@pytest.mark.parametrize(
    ("logs", "message"),
    [
        ([log(0), log(0), log(1)], "more than one log state"),
        ([log(0)], "rank 1 is a member of channel 'pair', but has no log state"),
        ([log(0), log(1), log(2, pair=(1, 0))], "not one of its members"),
        ([log(0, other=(1, 0)), log(1)], "not one of its members"),
    ],
)
def test_inconsistent_states_are_rejected(logs: list[LogState], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        compute_replay_plan(logs, {"pair": (0, 1)})


@pytest.mark.parametrize("state", [(1, 2), (-1, -1)])
def test_impossible_channel_state_is_rejected(state: tuple[int, int]) -> None:
    with pytest.raises(ValueError, match="retained_from"):
        ChannelState(*state)


def random_logs(rng: random.Random) -> tuple[list[LogState], dict[str, list[int]]]:
    size = rng.randint(2, 6)
    members = {name: rng.sample(range(size), rng.randint(1, min(size, 3))) for name in "abcde"}
    logs = []
    for rank in range(size):
        known = [name for name in members if rank in members[name] and rng.random() < 0.9]
        counts = {name: rng.randint(1, 3) for name in known}
        logs.append(log(rank, **{name: (n, rng.choice((0, 0, n - 1, n))) for name, n in counts.items()}))
    return logs, members


def states_after(restart: set[int], logs: list[LogState], name: str, ranks: list[int]) -> list[ChannelState]:
    return [ChannelState() if r in restart else logs[r].channels.get(name, ChannelState()) for r in ranks]


@pytest.mark.parametrize("seed", range(5))
def test_plan_is_feasible_minimal_and_independent_of_order(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(100):
        logs, members = random_logs(rng)
        plan = compute_replay_plan(logs, members)
        feasible = []
        for chosen in itertools.product((False, True), repeat=len(logs)):
            restart = set(itertools.compress(range(len(logs)), chosen))
            channels = [states_after(restart, logs, name, ranks) for name, ranks in members.items()]
            if all(a.retained_from <= b.completed for states in channels for a in states for b in states):
                feasible.append(restart)
        assert plan.restart in feasible
        assert all(plan.restart <= other for other in feasible)
        for name, ranks in members.items():
            counts = [state.completed for state in states_after(set(plan.restart), logs, name, ranks)]
            channel = plan.channel(name)
            assert (channel.start, channel.held) == (min(counts), max(counts))
            assert channel.holder is None or counts[ranks.index(channel.holder)] == channel.held
            assert (channel.holder is None) == (channel.start == channel.held)
        shuffled = {name: ranks[::-1] for name, ranks in reversed(members.items())}
        assert compute_replay_plan(logs[::-1], shuffled) == plan
        emptied = [log(state.rank) if state.rank in plan.restart else state for state in logs]
        after = compute_replay_plan(emptied, members)
        assert not after.restart, "one round of restarts must be enough"
        assert after.channels == plan.channels
