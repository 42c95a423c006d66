"""The health policy: the response to each signal, and the limits on how often it acts."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keepstep.core.actions import Announce, KillWorker, Persist, Prepare, ServeMigration, StartWorker
from keepstep.core.events import (
    AgentJoined,
    AgentLost,
    DrainRequested,
    MigrationSourceReady,
    MigrationTargetReady,
    Progressed,
    SignalSeen,
    UndrainRequested,
    WorkerExited,
    WorkerIdle,
)
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.core.policy.engine import HOUR_S, RETRY_S, AffectedRanks, PolicyEngine
from keepstep.core.policy.rules import DEFAULT_RULES, Policy, PolicyAction, Rule
from tests.unit.core.harness import Job, of


def cluster(nodes: int = 3, ranks: int = 2, spares: int = 2, slots: int = 2, **config) -> Job:
    """Return a training job with ranks 0 and 1 on n0 and spares from n1 on."""
    job = Job(JobMachine(JobConfig(world_size=ranks, spares=spares, nodes=nodes, **config)))
    for index in range(nodes):
        job.send(AgentJoined(node=f"n{index}", slots=slots, peer=f"n{index}:1"))
    for worker in range(ranks + spares):
        job.send(WorkerIdle(worker=worker, readiness="warm"))
    for spare in range(ranks, ranks + spares):
        job.send(WorkerIdle(worker=spare, readiness="hot"))
    assert of(Announce, job.past)
    job.send(Progressed(worker=0, generation=0, step=5, published=5))
    return job


def xid(code: int, node: str = "n0", slot: int | None = 0, **more) -> SignalSeen:
    return SignalSeen(
        node=node, source="kernel", kind="xid", severity="critical", slot=slot, code=code, **more
    )


def reading(
    source: str, kind: str, value: float, limit: float | None = None, slot: int = 0, node: str = "n0"
):
    return SignalSeen(
        node=node, source=source, kind=kind, severity="warn", slot=slot, value=value, limit=limit
    )


def decisions(job: Job) -> list[dict]:
    return [note for note in job.persisted("note") if note["about"] == "policy"]


def place(job: Job, rank: int) -> tuple[str, int]:
    worker = job.machine.state.members.workers[job.generation.ranks[rank]]
    return worker.node, worker.slot


def finish_move(job: Job) -> None:
    """Complete the most recent migration."""
    serve = of(ServeMigration, job.past)[-1]
    [order] = of(
        Prepare, job.send(MigrationSourceReady(worker=serve.worker, target=serve.target, address="x:1"))
    )
    job.send(MigrationTargetReady(worker=order.worker, rank=order.rank, bytes=10, seconds=0.1))
    job.resume_all(7)
    job.die(serve.worker, 0)


def test_xid_79_rebuilds_the_rank_and_drains_its_node() -> None:
    job = cluster()
    assert place(job, 0) == ("n0", 0)
    job.send(xid(79, detail="GPU has fallen off the bus"))
    job.advance_time(0.1)
    assert place(job, 0)[0] != "n0"
    assert [kill.worker for kill in of(KillWorker, job.past)] == [0]
    job.die(0)
    job.resume_all(6)
    finish_move(job)
    assert {place(job, rank)[0] for rank in (0, 1)}.isdisjoint({"n0"})
    assert not [start for start in of(StartWorker, job.advance_time(100)) if start.node == "n0"]
    [decision] = decisions(job)
    assert (decision["did"], decision["ranks"], decision["rule"]) == ("rebuild", [0, 1], "xid-lost")
    assert "xid 79" in decision["reason"] and "fallen off the bus" in decision["reason"]
    assert [body["cause"] for body in job.persisted("incident_closed")] == ["hardware", "migration"]


def test_xid_13_is_ignored_until_it_repeats() -> None:
    job = cluster()
    job.send(xid(13))
    assert [note["did"] for note in decisions(job)] == ["ignore"]
    for _ in range(4):
        job.send(xid(13), 60.0)
    assert [note["did"] for note in decisions(job)] == ["ignore", "alert"]
    assert (
        job.generation.number == 0
        and not job.machine.state.moves.by_rank
        and job.machine.state.incident is None
    )


def test_error_reported_by_two_sources_counts_once() -> None:
    job = cluster()
    for _ in range(4):
        for source in ("kernel", "nvml"):
            job.send(replace(xid(13), source=source), 30.0)
    assert [note["did"] for note in decisions(job)] == ["ignore"]


def test_xid_95_rebuilds_the_rank_from_a_replica_and_leaves_its_neighbour_alone() -> None:
    job = cluster()
    job.send(xid(95, slot=1))
    job.advance_time(0.1)
    assert place(job, 0) == ("n0", 0) and place(job, 1)[0] == "n1"
    job.die(1)
    job.resume_all(6)
    job.advance_time(100)
    assert ("n0", 1) in job.machine.state.members.quarantined
    assert not [
        start for start in of(StartWorker, job.past) if (start.node, start.slot, start.worker) == ("n0", 1, 4)
    ]
    [closed] = job.persisted("incident_closed")
    assert closed["cause"] == "hardware" and "xid 95" in closed["reason"]


def test_rank_without_a_replica_is_not_rebuilt() -> None:
    job = cluster()
    job.machine.state.protection.shards.update({0: "a", 1: "b"})
    job.send(xid(95))
    [decision] = decisions(job)
    assert decision["did"] == "alert" and "no live replica" in decision["refused"]
    assert not of(KillWorker, job.past) and not job.machine.state.members.quarantined


def test_rank_is_not_rebuilt_without_a_spare_or_free_slot() -> None:
    job = cluster(nodes=1, spares=0)
    job.send(xid(95))
    [decision] = decisions(job)
    assert decision["did"] == "alert" and "neither a spare nor a free slot" in decision["refused"]
    assert not of(KillWorker, job.past) and job.machine.state.incident is None


def test_a_temperature_over_its_limit_for_two_windows_is_one_planned_migration() -> None:
    job = cluster()
    hot = reading("nvml", "temperature", 93.0, 90.0)
    job.send(hot)
    cool = replace(reading("nvml", "temperature", 80.0, 90.0), severity="info")
    job.send(cool, 6.0)  # back to normal, which resets the count
    job.send(hot, 6.0)
    job.send(hot, 6.0)
    assert not decisions(job)
    job.send(hot, 6.0)
    for _ in range(5):
        job.send(hot, 6.0)
    finish_move(job)
    for _ in range(5):
        job.send(hot, 6.0)  # no rank runs there any more
    [decision] = decisions(job)
    assert (decision["did"], decision["ranks"]) == ("migrate", [0])
    assert "temperature 93 (limit 90)" in decision["reason"]
    assert [body["cause"] for body in job.persisted("incident_closed")] == ["migration"]
    job.advance_time(100)
    assert job.machine.state.node_groups.avoids(("n0", 0), job.now_s)
    job.send(UndrainRequested(node="n0"))
    assert ("n0", 0) not in job.machine.state.members.quarantined


def test_one_slow_rank_is_moved_once() -> None:
    job = cluster()
    for _ in range(4):
        job.send(reading("straggler", "slow_rank", 1.15), 6.0)
    finish_move(job)
    assert [(note["did"], note["ranks"]) for note in decisions(job)] == [("migrate", [0])]


def test_a_rank_that_is_slow_because_of_its_data_is_moved_once_at_most() -> None:
    job = cluster(nodes=4, spares=4)
    for _ in range(4):
        job.send(reading("straggler", "slow_rank", 1.15), 6.0)
    finish_move(job)
    for _ in range(400):  # more than an hour
        node, slot = place(job, 0)
        job.send(reading("straggler", "slow_rank", 1.15, slot=slot, node=node), 15.0)
    first, *others = decisions(job)
    assert first["did"] == "migrate" and others
    assert {(note["did"], note["uncured"]) for note in others} == {("alert", 0)}
    assert "the cause is its data" in job.log_text() and job.generation.number == 1
    assert ("n0", 0) not in job.machine.state.members.quarantined, "the machine was not to blame"


def test_signals_during_setup_are_deferred() -> None:
    job = Job(JobMachine(JobConfig(world_size=1, spares=1)))
    job.send(AgentJoined(node="n0", slots=2))
    job.send(xid(74))
    for worker in (0, 1):
        job.send(WorkerIdle(worker=worker, readiness="warm"))
    assert not decisions(job)
    job.send(Progressed(worker=0, generation=0, step=5, published=5))
    assert [note["did"] for note in decisions(job)] == ["migrate"]


def moved_at(rule: Rule, signals: Sequence[tuple[float, SignalSeen]]) -> list[float]:
    """Return the times at which a rule acts on a node with one rank."""
    engine, found = PolicyEngine(Policy(rules=(rule,))), []
    for at_s, signal in signals:
        decision = engine.judge(signal, AffectedRanks(ranks=(0,), node_ranks=(0,)), at_s)
        if decision is not None:
            engine.settle(decision, at_s)
            found.append(at_s)
    return found


def test_rule_fires_when_readings_are_rarer_than_its_windows() -> None:
    rule = Rule(
        name="hot", kind="temperature", over_limit=True, windows=2, window_s=2.0, action=PolicyAction.MIGRATE
    )
    hot, fine = reading("nvml", "temperature", 93.0, 90.0), reading("nvml", "temperature", 80.0, 90.0)
    assert moved_at(rule, [(0.0, hot), (5.0, hot)]) == [5.0]
    assert moved_at(rule, [(0.0, hot), (5.0, fine), (10.0, hot)]) == []
    assert moved_at(rule, [(0.0, hot), (100.0, hot)]) == [100.0]  # as with long steps
    assert moved_at(rule, [(0.0, hot), (400.0, hot)]) == []  # the first reading has expired


def test_flapping_link_triggers_although_its_counter_pauses() -> None:
    rule = next(rule for rule in DEFAULT_RULES if rule.name == "link-flaps")

    def port(kind: str, value: float, severity: str = "info") -> SignalSeen:
        return SignalSeen(
            node="n0", source="infiniband", kind=kind, severity=severity, device="mlx5_0/1", value=value,
            counter=kind != "port_state",
        )  # fmt: skip

    def history(*flaps: float) -> list[tuple[float, SignalSeen]]:
        found, count = [], 0.0
        for at_s in (10.0 * step for step in range(12)):
            down = at_s in flaps
            count += down
            found.append((at_s, port("link_downed", count, "warn" if down else "info")))
            found.append((at_s, port("port_state", 1.0 if down else 4.0, "warn" if down else "info")))
        return found

    assert moved_at(rule, history(0.0, 20.0, 50.0)) == [50.0]
    assert moved_at(rule, history(0.0, 90.0)) == []
    assert moved_at(rule, history(0.0, 10.0)) == []


@pytest.mark.parametrize("how", [{"policy": Policy(dry_run=True)}, {"observe": True}])
def test_dry_run_records_decisions_without_acting(how: dict) -> None:
    job = cluster(**how)
    for signal in (xid(79), xid(95, slot=1), xid(74)):
        job.send(signal)
    job.advance_time(10)
    assert [(note["did"], note["dry_run"]) for note in decisions(job)][:2] == [("rebuild", True)] * 2
    assert "would rebuild" in job.log_text() and "would migrate" in job.log_text()
    state = job.machine.state
    assert not state.moves.by_rank and not state.moves.draining and not state.members.quarantined
    assert job.generation.number == 0 and not of(KillWorker, job.past)


def test_spare_budget_and_per_rank_limit_are_enforced() -> None:
    rule = Rule(name="hot", kind="temperature", action=PolicyAction.MIGRATE, cooldown_s=0.0)
    engine = PolicyEngine(Policy(rules=(rule,), spares_per_hour=3, moves_per_rank_per_hour=2))
    did = []
    for at_s, rank in ((0, 0), (10, 0), (20, 0), (30, 1), (40, 2), (HOUR_S + 1, 0), (HOUR_S + 2, 2)):
        where = AffectedRanks(ranks=(rank,), node_ranks=(rank,))
        decision = engine.judge(reading("nvml", "temperature", 1.0), where, float(at_s))
        assert decision is not None
        engine.settle(decision, float(at_s))
        did.append((decision.did.value, decision.refused[:6]))
    yes = ("migrate", "")
    assert did == [yes, yes, ("alert", "rank 0"), yes, ("alert", "3 of 3"), yes, ("alert", "3 of 3")]


def test_a_rule_is_silent_during_its_cooldown() -> None:
    job = cluster()
    for _ in range(5):
        job.send(SignalSeen(node="n0", source="report", kind="my-check", severity="warn", detail="odd"))
    assert [note["did"] for note in decisions(job)] == ["alert"]
    job.send(SignalSeen(node="n0", source="report", kind="my-check", severity="warn"), 601.0)
    assert len(decisions(job)) == 2


def test_a_restarted_controller_remembers_what_was_decided() -> None:
    job = cluster(nodes=4, spares=4)
    for _ in range(4):
        job.send(reading("straggler", "slow_rank", 1.15), 6.0)
    job.send(xid(95, slot=1))
    entries = [action for action in job.past if isinstance(action, Persist)]
    machine = JobMachine.resume(job.machine.config, entries)
    assert machine.state.members.quarantined == {("n0", 1)} == machine.state.policy_quarantined
    assert machine.state.node_groups.avoids(("n0", 0), job.now_s)
    machine.state.policy.restore(1.0)  # its clock was reset
    assert [rank for _, rank in machine.state.policy.spent] == [0, 1]
    rule = next(rule for rule in DEFAULT_RULES if rule.name == "slow-rank")
    assert machine.state.policy.cooldown_until_s[(rule.name, 0)] == pytest.approx(1.0 + rule.cooldown_s)


def test_rejected_action_uses_no_budget_and_is_retried() -> None:
    job = cluster(nodes=1, spares=0, slots=2)  # no capacity to rebuild
    job.send(xid(95))
    engine = job.machine.state.policy
    assert decisions(job)[-1]["refused"] and not engine.spent and not engine.moved
    job.send(xid(95), RETRY_S / 2)
    assert len(decisions(job)) == 1
    job.send(AgentJoined(node="n1", slots=1, peer="n1:1"))
    job.send(xid(95), RETRY_S)
    assert [note["refused"] == "" for note in decisions(job)] == [False, True]
    assert [rank for _, rank in engine.spent] == [0]


def test_quarantined_slot_is_reused_as_a_last_resort() -> None:
    job = cluster(nodes=2, spares=1)
    job.send(xid(95))
    job.send(WorkerExited(worker=0, status=-9))
    job.advance_time(1)
    job.resume_all(6)
    assert place(job, 0)[0] == "n1" and job.machine.state.policy_quarantined == {("n0", 0)}
    job.send(AgentLost(node="n1", reason="its power is gone"))
    job.advance_time(5)
    assert (of(StartWorker, job.past)[-1].node, of(StartWorker, job.past)[-1].slot) == ("n0", 0)
    assert "reusing slot 0 of n0 despite the policy's quarantine" in job.log_text()
    entries = [action for action in job.past if isinstance(action, Persist)]
    again = JobMachine.resume(job.machine.config, entries).state
    assert not again.policy_quarantined and not again.members.quarantined


def test_rank_waits_for_a_new_node_instead_of_a_quarantined_slot_if_nodes_are_replaced() -> None:
    job = cluster(nodes=2, spares=1, nodes_are_replaced=True)
    job.send(xid(95))
    job.send(WorkerExited(worker=0, status=-9))
    job.advance_time(1)
    job.resume_all(6)
    job.send(AgentLost(node="n1", reason="its power is gone"))
    job.advance_time(5)
    assert job.machine.state.policy_quarantined == {("n0", 0)}
    job.send(AgentJoined(node="n2", slots=1, peer="n2:1"))
    job.advance_time(1)
    assert of(StartWorker, job.past)[-1].node == "n2"


@pytest.mark.parametrize("drained_by", ["policy", "user"])
def test_drained_node_is_reused_only_if_the_policy_drained_it(drained_by: str) -> None:
    job = cluster(nodes=2, spares=1)
    if drained_by == "user":
        job.send(DrainRequested(node="n0", reason="maintenance", by="user"))
    job.send(xid(79))
    job.send(WorkerExited(worker=0, status=-9))
    job.advance_time(1)
    job.resume_all(6)
    assert place(job, 0)[0] == "n1" and "n0" in job.machine.state.moves.draining
    job.send(AgentLost(node="n1", reason="its power is gone"))
    job.advance_time(5)
    used = any(start.node == "n0" for start in of(StartWorker, job.past) if start.worker > 3)
    assert used == ("n0" not in job.machine.state.moves.draining) == (drained_by == "policy")
    entries = [action for action in job.past if isinstance(action, Persist)]
    again = JobMachine.resume(job.machine.config, entries).state
    assert again.moves.draining == job.machine.state.moves.draining
    assert again.policy_quarantined == job.machine.state.policy_quarantined


SIGNALS = st.one_of(
    st.builds(
        xid,
        code=st.sampled_from((13, 63, 74, 79, 92, 94, 154)),
        node=st.sampled_from(("n0", "n1", "n2")),
        slot=st.sampled_from((None, 0, 1)),
    ),
    st.builds(
        reading,
        source=st.sampled_from(("nvml", "straggler", "host")),
        kind=st.sampled_from(("temperature", "slow_rank", "row_remap_failed")),
        value=st.sampled_from((0.5, 1.2, 95.0)),
        limit=st.sampled_from((None, 90.0)),
        slot=st.sampled_from((0, 1)),
        node=st.sampled_from(("n0", "n1", "n2")),
    ),
)


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(
    history=st.lists(st.tuples(SIGNALS, st.sampled_from((0.1, 11.0, 700.0))), max_size=60),
    budget=st.integers(0, 6),
    per_rank=st.integers(0, 3),
)
def test_no_rank_is_moved_more_often_than_the_policy_allows(
    history: list[tuple[SignalSeen, float]], budget: int, per_rank: int
) -> None:
    """Every migration completes immediately, which is the worst case for the limits."""
    eager = tuple(replace(rule, cooldown_s=min(rule.cooldown_s, 20.0)) for rule in DEFAULT_RULES)
    engine = PolicyEngine(Policy(rules=eager, spares_per_hour=budget, moves_per_rank_per_hour=per_rank))
    places = {0: ("n0", 0), 1: ("n0", 1), 2: ("n1", 0)}
    free = [("n1", 1), ("n2", 0), ("n2", 1)]
    moves: list[tuple[float, int]] = []
    now_s = 0.0
    for signal, after_s in history:
        now_s += after_s
        on_node = tuple(rank for rank, (node, _) in places.items() if node == signal.node)
        here = tuple(rank for rank in on_node if signal.slot in (None, places[rank][1]))
        decision = engine.judge(signal, AffectedRanks(ranks=here, node_ranks=on_node), now_s)
        if decision is None:
            continue
        engine.settle(decision, now_s)
        if decision.refused:
            continue
        assert decision.reason
        for rank in decision.ranks:
            free.append(places[rank])
            places[rank] = free.pop(0)
            moves.append((now_s, rank))
    for at_s, _ in moves:
        hour = [rank for when, rank in moves if at_s - HOUR_S < when <= at_s]
        assert len(hour) <= budget
        assert all(hour.count(rank) <= per_rank for rank in hour)
