"""The policy on nodes with eight GPUs: its default budget, signals that most nodes share, and saved policies."""

from __future__ import annotations

from dataclasses import replace
from itertools import permutations
from pathlib import Path

import pytest

from keepstep.config.policy_file import check_policy, read_policy, write_policy
from keepstep.core.actions import KillWorker
from keepstep.core.events import UNKNOWN, SignalSeen
from keepstep.core.policy.replay import replay
from keepstep.core.policy.rules import Policy, PolicyAction, Rule
from tests.unit.core.cluster import gpu_cluster
from tests.unit.core.harness import Job, of

COMPAT = Path(__file__).parents[3] / "compat"
DRAIN = SignalSeen(node="a", source="slurm", kind="state", severity="warn")
CORDON = replace(DRAIN, source="kubernetes", kind="taint")
PORT_DOWN = replace(DRAIN, source="infiniband", kind="port_state", device="mlx5_3/1", value=1.0)
SLOW_PORT = replace(PORT_DOWN, kind="port_rate", value=200.0)
HOT = replace(DRAIN, source="nvml", kind="temperature", slot=2, value=95.0, limit=90.0)
FAILED_CHECK = replace(DRAIN, source="report", kind="nhc", severity="critical")
LOST_GPU = replace(FAILED_CHECK, source="kernel", kind="xid", code=79, slot=0)


def carried_out(policy: Policy, nodes: int, signals: list[SignalSeen]) -> list[bool]:
    """Report each signal on another node, 100 s apart."""
    normal = replace(HOT, severity="info", value=50.0)
    history = [(0.0, replace(normal, node=f"n{rank // 8}", slot=rank % 8), rank) for rank in range(8 * nodes)]
    history += [
        (100.0 * index, replace(signal, node=f"n{index}"), None) for index, signal in enumerate(signals)
    ]
    return [not decision.refused for _, decision in replay(policy, history)]


def poll(job: Job, signal: SignalSeen, nodes: str, rounds: int = 1) -> list[dict]:
    """Report a signal on each node in turn, every 30 s, and return all decisions so far."""
    for node in nodes * rounds:
        job.send(replace(signal, node=node), 30.0 / len(nodes))
    return [note for note in job.persisted("note") if note["about"] == "policy"]


@pytest.mark.parametrize(("nodes", "drains"), [(16, 2), (128, 12)])
def test_budget_grows_with_the_job(nodes: int, drains: int) -> None:
    assert sum(carried_out(Policy(), nodes, [FAILED_CHECK] * 16)) == drains


def test_spent_budget_refuses_neither_a_lost_gpu_nor_a_scheduler() -> None:
    policy, _ = check_policy(write_policy(Policy()))
    signals = [*[FAILED_CHECK] * 3, DRAIN, CORDON, LOST_GPU]
    assert carried_out(policy, 8, signals) == [True, True, False, True, True, True]


@pytest.mark.parametrize("signal", [replace(DRAIN, slot=0), LOST_GPU])
def test_rank_may_lose_any_number_of_nodes(signal: SignalSeen) -> None:
    history = [(100.0 * index, replace(signal, node=f"n{index}"), 0) for index in range(5)]
    assert [(decision.ranks, decision.refused) for _, decision in replay(Policy(), history)] == [
        ((0,), "")
    ] * 5


@pytest.mark.parametrize("release", ["v0_1_0", "v0_2_0"])
def test_saved_policy_keeps_its_meaning(release: str) -> None:
    policy = read_policy(COMPAT / release / "policy.toml")
    assert carried_out(policy, 128, [DRAIN, DRAIN]) == [True, False]
    for signal, action in ((SLOW_PORT, "alert"), (PORT_DOWN, "drain")):
        assert [note["did"] for note in poll(gpu_cluster({"s": 8}, policy=policy), signal, "a", 4)] == [
            action
        ]


def test_port_that_the_job_may_not_use_only_alerts() -> None:
    [decision] = poll(gpu_cluster({"s": 8}), replace(PORT_DOWN, whose=UNKNOWN), "a", 10)
    assert (decision["did"], decision["refused"]) == ("alert", "")


def test_rule_that_names_the_rate_drains() -> None:
    policy = Policy(rules=(Rule(name="own", kind="port_rate", action=PolicyAction.DRAIN),))
    assert poll(gpu_cluster({"s": 8}, policy=policy), SLOW_PORT, "a")[0]["did"] == "drain"


@pytest.mark.parametrize(("signal", "named"), [(PORT_DOWN, "on rail mlx5_3/1"), (HOT, "same temperature")])
def test_shared_signal_is_one_alert(signal: SignalSeen, named: str) -> None:
    [decision] = poll(gpu_cluster({"s": 8}, nodes="abcd"), signal, "abcds", 40)
    assert (decision["did"], decision["shared_by"]) == ("alert", 5) and named in decision["reason"]


def test_node_with_its_own_bad_port_is_drained_during_a_rail_failure() -> None:
    job = gpu_cluster({"s": 8})
    for _ in range(4):
        poll(job, PORT_DOWN, "abs")
        job.send(replace(PORT_DOWN, device="mlx5_0/1"))
    poll(job, PORT_DOWN, "abs")
    assert list(job.machine.state.moves.draining) == ["a"]


@pytest.mark.parametrize("signal", [DRAIN, CORDON])
@pytest.mark.parametrize("order", list(map("".join, permutations("abs"))))
def test_spares_stay_when_all_nodes_are_drained(signal: SignalSeen, order: str) -> None:
    job = gpu_cluster({"s": 8})
    state = job.machine.state
    assert sum("shared_by" in note for note in poll(job, signal, order, 30)) == 1
    assert not of(KillWorker, job.past) and len(state.spares()) == 8
    assert not (
        state.moves.draining or state.moves.by_rank or state.members.quarantined or state.policy.spent
    )
    poll(job, signal, order[0], 5)  # the others are back in service
    assert list(state.moves.draining) == [order[0]]


def test_scheduler_drains_most_nodes_if_the_others_have_room() -> None:
    job = gpu_cluster({"r": 8, "s": 16}, nodes="abc")
    poll(job, DRAIN, "abc", 3)
    assert len(job.machine.state.moves.targets()) == 24


def test_old_faults_do_not_make_a_new_one_shared() -> None:
    job = gpu_cluster({"r": 8, "s": 8})
    poll(job, PORT_DOWN, "rs", 20)
    poll(job, PORT_DOWN, "rsa", 3)
    assert list(job.machine.state.moves.draining) == ["r", "s", "a"]


def test_undoing_a_drain_does_not_release_a_bad_gpu() -> None:
    job = gpu_cluster({"s": 8})
    job.send(replace(LOST_GPU, code=74))
    poll(job, DRAIN, "abs", 3)
    assert ("a", 0) in job.machine.state.members.quarantined
