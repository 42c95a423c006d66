"""The evidence against nodes, and their replacement from other failure domains."""

from __future__ import annotations

from collections import Counter

import pytest

from keepstep.core.actions import (
    Announce,
    DropAgent,
    EndJob,
    KillWorker,
    Persist,
    Probe,
    StartWorker,
)
from keepstep.core.events import (
    AgentDisconnected,
    AgentJoined,
    AgentLost,
    Event,
    FailureReported,
    HeartbeatMissed,
    HeartbeatResumed,
    NodeProgressed,
    ProbeAnswered,
    ScriptTimeoutsChanged,
    StateDescribed,
    StateReceived,
    Ticked,
    WorkerExited,
    WorkerFinished,
    WorkerIdle,
)
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.core.job.protection import placement
from keepstep.core.state.nodes import natural_key
from tests.support.work import lines_run
from tests.unit.core.cluster import answer, cluster, place, stay_silent
from tests.unit.core.harness import Job, of

RACKS = {"a": "r1", "b": "r2", "c": "r1", "d": "r2"}


def two_and_a_spare_node(**config: object) -> Job:
    return cluster({"a": 2, "b": 2, "c": 2}, world_size=4, shards="xxxx", **config)


def report_failure(job: Job, rank: int, generation: int = 0) -> None:
    job.send(
        FailureReported(worker=job.generation.ranks[rank], generation=generation, reason="connection reset")
    )


# ---- node loss -----------------------------------------------------------------------------------


def last_copy_without_agent() -> Job:
    """Return HSDP 2x2 in mid-recovery: rank 2 is being replaced, and rank 0's agent, the store, has died."""
    job = cluster({"a": 2, "b": 2, "c": 3}, world_size=4, shards="xyxy")
    job.die(job.generation.ranks[2])
    job.advance_time(0.1)
    assert (job.generation.number, job.generation.store) == (1, "a")
    job.send(AgentDisconnected(node="a", reason="reset"))
    report_failure(job, 3, generation=1)
    return job


@pytest.mark.parametrize("returns", [True, False])
def test_node_with_the_last_copy_gets_the_full_wait_while_it_answers_probes(returns: bool) -> None:
    job = last_copy_without_agent()
    while job.now_s < 128:
        answer(job, "refused")
        job.past.clear()
        job.advance_time(0.1)
        assert place(job, 0) == "a"
    if returns:
        job.send(AgentJoined(node="a", slots=2, workers=job.generation.ranks[:2], peer="a:7"))
    job.advance_time(5.0)
    assert (place(job, 0) == "a") == returns


def test_node_with_the_last_copy_is_lost_if_no_probe_reaches_it() -> None:
    job = last_copy_without_agent()
    answer(job, "silent")
    assert "node a is lost" in job.log_text()


def test_node_is_lost_at_once_when_the_replacement_has_its_copy() -> None:
    job = last_copy_without_agent()
    job.send(
        StateReceived(worker=job.generation.ranks[2], generation=1, transfer_s=0.1, bytes=1, sources=(0,))
    )
    job.advance_time(0.5)
    assert "node a is lost" in job.log_text()


def test_disconnect_plus_failure_report_loses_the_node_in_half_a_second() -> None:
    job = two_and_a_spare_node()
    job.send(AgentDisconnected(node="b", reason="reset"))
    report_failure(job, 0)
    job.advance_time(0.5)
    assert job.generation.number == 1
    assert [place(job, rank) for rank in range(4)] == ["a", "a", "c", "c"]
    (incident,) = job.persisted("incident")
    assert incident["cause"] == "node" and len(job.machine.state.incident.victims) == 2
    assert "node b is lost: its agent disconnected and rank 0: worker" in job.log_text()


def test_agent_restart_causes_no_incident() -> None:
    job = two_and_a_spare_node()
    workers = tuple(w.number for w in job.machine.state.members.of_node("b"))
    job.send(AgentDisconnected(node="b", reason="reset"))
    answer(job, "refused")
    job.advance_time(20.0)
    job.send(AgentJoined(node="b", slots=2, workers=workers, peer="b:8"))
    job.advance_time(100.0)
    assert job.generation.number == 0 and not job.persisted("incident")
    assert of(Announce, job.past)[-1].peers["b"] == "b:8"


def test_node_is_lost_if_its_agent_never_reconnects() -> None:
    job = two_and_a_spare_node(agent_wait_s=30.0)
    job.send(AgentDisconnected(node="b", reason="reset"))
    answer(job, "refused")
    job.advance_time(29.9)
    assert job.generation.number == 0
    job.advance_time(3.2)
    assert job.generation.number == 1 and "did not reconnect within 33 s" in job.log_text()


def test_job_ends_if_a_node_is_lost_after_the_last_step() -> None:
    job = two_and_a_spare_node(agent_wait_s=30.0)
    job.send(WorkerFinished(worker=0, step=5, generation=0))
    job.send(AgentDisconnected(node="b", reason="reset"))
    for worker in (0, 1, 4, 5):
        job.send(WorkerExited(worker=worker, status=0))
    job.advance_time(29.0)
    assert not of(EndJob, job.past)
    job.advance_time(30.0)
    (end,) = of(EndJob, job.past)
    assert "its code after the training loop did not run" in job.log_text() and end.exit_code == 0
    assert job.generation.number == 0


def test_silent_unreachable_node_is_lost() -> None:
    job = two_and_a_spare_node()
    job.send(HeartbeatMissed(node="b", silent_s=1.0))
    probes = of(Probe, job.last)
    assert {(probe.by, probe.node, probe.peer) for probe in probes} == {("a", "b", "b:7"), ("c", "b", "b:7")}
    stay_silent(job, "b", 6)
    assert job.generation.number == 1 and "a, c cannot reach it either" in job.log_text()


@pytest.mark.parametrize(
    ("nodes", "shards", "silent"),
    [("ab", "xx", "b"), ("abc", "xy", "b"), ("abcde", "xyy", "bc"), ("abc", "xx", "bc")],
    ids=["no spare", "the last copy", "a switch with both copies", "the controller's link"],
)
def test_node_that_cannot_be_replaced_at_once_gets_the_scripts_timeout(
    nodes: str, shards: str, silent: str
) -> None:
    job = cluster(dict.fromkeys(nodes, 1), world_size=len(shards), shards=shards)
    job.send(ScriptTimeoutsChanged(worker=0, timeout_s=60.0))
    stay_silent(job, silent, 58)
    assert not job.persisted("incident")
    stay_silent(job, silent, 2)
    assert "node b is lost" in job.log_text()
    assert job.machine.state.incident.evidence["suspicion"]["timed_out"]


def test_probes_from_an_earlier_outage_are_ignored() -> None:
    job = two_and_a_spare_node()
    job.advance_time(10.0)
    stay_silent(job, "b", 1)
    job.send(HeartbeatResumed(node="b"))
    job.advance_time(5.0)
    job.send(HeartbeatMissed(node="b", silent_s=1.0))
    assert of(Probe, job.last)
    job.advance_time(20.0)
    assert job.generation.number == 0 and job.machine.state.suspicions.pending is None


def test_silent_node_is_kept_if_any_probe_reaches_it() -> None:
    job = two_and_a_spare_node()
    for silent_s in range(1, 30):
        job.send(HeartbeatMissed(node="b", silent_s=float(silent_s)))
        job.send(ProbeAnswered(node="b", by="a", outcome="silent"))
        job.send(ProbeAnswered(node="b", by="c", outcome="reached"))
        job.advance_time(1.0)
    job.send(HeartbeatResumed(node="b"))
    assert job.generation.number == 0 and not job.persisted("incident")
    assert not job.machine.state.node_health.suspected


@pytest.mark.parametrize(
    ("shards", "still_training", "lost"),
    [("xyxy", False, True), ("xyxy", True, False), ("xxyy", False, False)],
)
def test_frozen_node_is_lost_if_training_stalls_and_its_state_is_replicated(
    shards: str, still_training: bool, lost: bool
) -> None:
    job = cluster({"a": 2, "b": 2, "c": 2}, world_size=4, shards=shards)
    for second in range(1, 33):
        step = 5 + second * still_training
        job.send(NodeProgressed(node="a", generation=0, published=step, steps={0: step}))
        job.send(HeartbeatMissed(node="b", silent_s=float(second)))
        answer(job, "reached")
        job.advance_time(1.0)
    assert job.generation.number == lost


def freeze_the_last_copy(*, saved: bool, **config: object) -> Job:
    """Return HSDP 2x2, 32 s after node b has frozen and the node of its replica was lost."""
    job = cluster(dict.fromkeys("abcdef", 1), world_size=4, shards="xyxy", **config)
    if saved:
        job.machine.state.checkpoints.totals.newest = {"name": "saved", "step": 3}
    job.send(AgentLost(node="d", reason="powered off"))
    for second in range(1, 33):
        job.send(HeartbeatMissed(node="b", silent_s=float(second)))
        answer(job, "reached")
        job.advance_time(1.0)
    return job


@pytest.mark.slow
@pytest.mark.parametrize(("max_restarts", "lost"), [(3, True), (0, False)])
def test_frozen_last_copy_is_given_up_if_the_job_can_roll_back(max_restarts: int, lost: bool) -> None:
    job = freeze_the_last_copy(saved=True, max_restarts=max_restarts)
    assert (place(job, 1) != "b") == lost


@pytest.mark.slow
@pytest.mark.parametrize(("later", "timeout_s"), [("refused", 600.0), ("reached", 44.0)])
def test_frozen_last_copy_is_kept_until_its_agent_dies_or_the_timeout(later: str, timeout_s: float) -> None:
    job = freeze_the_last_copy(saved=False, spare_timeout_s=timeout_s)
    job.send(AgentDisconnected(node="b", reason="no pong"))
    for outcome, lost in [("reached", False), (later, True)]:
        for _ in range(20):
            answer(job, outcome)
            job.advance_time(0.25)
        assert (place(job, 1) != "b") == lost
    assert job.log_text().count("for node b, which does not respond") == 1


def test_probes_without_results_do_not_lose_a_node() -> None:
    job = two_and_a_spare_node()
    job.send(HeartbeatMissed(node="b", silent_s=1.0))
    job.advance_time(60.0)
    assert job.generation.number == 0


def test_silent_node_is_kept_while_steps_are_published() -> None:
    job = two_and_a_spare_node()
    job.send(HeartbeatMissed(node="b", silent_s=1.0))
    worker = job.generation.ranks[0]
    job.send(NodeProgressed(node="a", generation=0, published=9, steps={worker: 10}))
    answer(job, "silent")
    job.advance_time(5.0)
    assert job.generation.number == 0


def test_late_progress_reports_protect_a_silent_node_only_briefly() -> None:
    job = two_and_a_spare_node()
    job.send(HeartbeatMissed(node="b", silent_s=1.0))
    job.send(NodeProgressed(node="a", generation=0, published=9, steps={0: 10}))
    stay_silent(job, "b", 7)
    assert job.generation.number == 1


def test_failure_report_is_held_briefly_for_a_suspect_node() -> None:
    job = two_and_a_spare_node(suspect_hold_s=0.8)
    job.send(HeartbeatMissed(node="b", silent_s=1.0))
    report_failure(job, 0)
    job.advance_time(0.4)
    assert job.generation.number == 0
    answer(job, "refused")
    job.advance_time(0.1)
    assert job.generation.number == 1 and job.generation.ranks == (0, 1, 2, 3)  # no known death
    assert (
        "connection reset; no worker is known to have died, but the agent of b is unreachable"
        in job.log_text()
    )


def test_replaced_workers_are_killed_when_their_node_rejoins() -> None:
    job = two_and_a_spare_node()
    old = tuple(w.number for w in job.machine.state.members.of_node("b"))
    stay_silent(job, "b", 6)
    job.send(AgentJoined(node="b", slots=2, workers=old, peer="b:7"))
    assert {kill.worker for kill in of(KillWorker, job.last)} >= set(old)
    for worker in old:
        job.die(worker)
    job.resume_all(8)
    job.advance_time(10.0)
    fresh = [order for order in of(StartWorker, job.past) if order.node == "b" and order.worker not in old]
    assert fresh and not set(old) & set(job.generation.members)


def test_lost_node_must_rejoin_when_its_heartbeats_resume() -> None:
    job = two_and_a_spare_node()
    stay_silent(job, "b", 6)
    job.send(HeartbeatResumed(node="b"))
    assert [drop.node for drop in of(DropAgent, job.last)] == ["b"]
    job.send(HeartbeatResumed(node="a"))
    assert not of(DropAgent, job.last)


def test_missing_spares_start_on_a_node_that_joins_later() -> None:
    job = two_and_a_spare_node()
    job.send(AgentLost(node="b", reason="gone"))
    job.advance_time(0.1)
    job.resume_all(8)
    job.advance_time(60.0)  # no slot is free
    sent = of(Announce, job.send(AgentJoined(node="d", slots=3, peer="d:7")))
    assert sent[-1].peers["d"] == "d:7" and sent[-1].peers["a"] == "a:7", (
        "a spare there needs the peer addresses to fetch its rank's state"
    )
    job.advance_time(10.0)
    assert [order.node for order in of(StartWorker, job.past)].count("d") == 2


def test_controller_pause_loses_no_node() -> None:
    job = two_and_a_spare_node()
    job.send(AgentDisconnected(node="b", reason="reset"))
    answer(job, "reached")
    job.send(Ticked(), after_s=60.0)
    workers = tuple(w.number for w in job.machine.state.members.of_node("b"))
    job.send(AgentJoined(node="b", slots=2, workers=workers, peer="b:7"))
    job.advance_time(5.0)
    assert job.generation.number == 0 and not job.persisted("incident")


@pytest.mark.slow
def test_disconnected_node_is_kept_while_steps_are_published() -> None:
    job = two_and_a_spare_node(agent_wait_s=30.0)
    job.send(AgentDisconnected(node="b", reason="reset"))
    for step in range(10, 60):
        answer(job, "refused")
        worker = job.generation.ranks[0]
        job.send(NodeProgressed(node="a", generation=0, published=step, steps={worker: step}))
        job.advance_time(1.0)
    assert job.generation.number == 0


def test_partition_after_an_agent_died_is_detected() -> None:
    job = two_and_a_spare_node()
    job.send(AgentDisconnected(node="b", reason="reset"))
    answer(job, "refused")
    job.advance_time(3.0)
    asked = len(of(Probe, job.past))
    assert asked >= 6  # two nodes probe it every second
    stay_silent(job, "b", 4)
    assert job.generation.number == 1


def test_silent_node_with_all_the_state_is_kept() -> None:
    job = cluster({"a": 2, "c": 2}, world_size=2, shards="xy")
    job.send(HeartbeatMissed(node="a", silent_s=1.0))
    answer(job, "silent")
    job.advance_time(20.0)
    assert job.generation.number == 0


def test_worker_that_rejoins_before_it_is_replaced_keeps_its_rank() -> None:
    job = cluster({"a": 1, "b": 2}, world_size=3, shards="xyz", max_restarts=0)
    old = tuple(w.number for w in job.machine.state.members.of_node("b"))
    job.send(AgentLost(node="b", reason="gone"))
    job.advance_time(1.0)
    job.send(AgentJoined(node="b", slots=2, workers=old, peer="b:7"))
    job.advance_time(1.0)
    assert not {kill.worker for kill in of(KillWorker, job.past)} & set(old)
    assert job.generation.number == 1 and set(old) <= set(job.generation.ranks)


def test_spares_on_a_silent_node_are_not_chosen() -> None:
    job = cluster({"a": 1, "b": 1, "c": 1, "d": 1}, world_size=2, shards="xx")
    job.send(HeartbeatMissed(node="c", silent_s=1.0))
    job.die(job.generation.ranks[0])
    job.advance_time(0.1)
    assert place(job, 0) == "d"


@pytest.mark.slow
def test_backup_nodes_for_two_thousand_nodes_are_chosen_quickly() -> None:
    nodes = {f"node{number}": 1 for number in range(2048)}
    racks = {name: f"rack{number // 16}" for number, name in enumerate(nodes)}
    job = cluster(nodes, world_size=2040, racks=racks)
    first, second = placement.backup_nodes(job.machine.state)
    assert lines_run(lambda: placement.backup_nodes(job.machine.state)) < 20_000
    for found in (first, second):
        assert len(found) == 2040 and max(Counter(found.values()).values()) <= 3
    assert all(len({racks[node], racks[first[node]], racks[second[node]]}) == 3 for node in first)


# ---- placement -----------------------------------------------------------------------------------


def test_ranks_follow_the_names_of_nodes_and_spare_nodes_come_last() -> None:
    job = Job(JobMachine(JobConfig(world_size=2, spares=1, nodes=2)))
    job.send(AgentJoined(node="node10", slots=1, peer="x:1"))
    job.send(AgentJoined(node="node1", slots=1, labels={"keepstep": "spare"}, peer="x:2"))
    assert not of(StartWorker, job.past)
    assert "1 of 2 nodes to join" in job.machine.snapshot()["waiting"]["for"]
    job.send(AgentJoined(node="node9", slots=1, peer="x:3"))
    for order in of(StartWorker, job.past):
        job.send(WorkerIdle(worker=order.worker, readiness="warm"))
    assert [place(job, rank) for rank in range(2)] == ["node9", "node10"]
    assert natural_key("node9") < natural_key("node10")


def test_a_spare_in_another_rack_comes_first_when_a_node_is_lost() -> None:
    job = cluster({"a": 1, "b": 1, "c": 1, "d": 1}, world_size=2, racks=RACKS, shards="xx")
    job.send(AgentDisconnected(node="a", reason="reset"))
    report_failure(job, 1)
    job.advance_time(0.5)
    assert place(job, 0) == "d"  # c shares the rack of a, the node that was lost


def test_spare_away_from_replicas_is_preferred_to_an_older_one() -> None:
    job = cluster({"a": 1, "b": 2, "c": 1}, world_size=2, shards="xx")
    assert [spare.node for spare in job.machine.state.spares()] == ["b", "c"]
    job.die(job.generation.ranks[0])
    job.advance_time(0.1)
    assert place(job, 0) == "c" and "all run on" not in job.log_text()


def test_a_spare_in_another_rack_comes_first_when_a_worker_dies_alone() -> None:
    job = cluster({"a": 1, "b": 1, "c": 1, "d": 1}, world_size=2, racks=RACKS)
    job.die(job.generation.ranks[0])
    job.advance_time(0.1)
    assert place(job, 0) == "d"  # c is older, and in the rack where rank 0 died


def test_avoiding_a_replicas_rack_outranks_avoiding_the_dead_workers_rack() -> None:
    job = cluster({"a": 1, "b": 1, "c": 1, "d": 1}, world_size=2, racks=RACKS, shards="xx")
    job.die(job.generation.ranks[0])
    job.advance_time(0.1)
    assert place(job, 0) == "c"


def test_replicas_on_one_node_cause_a_warning() -> None:
    job = cluster({"a": 1, "b": 2}, world_size=2, shards="xx")
    job.die(job.generation.ranks[0])
    job.advance_time(0.1)
    assert "hold the same state and all run on b" in job.log_text()


def test_backup_nodes_are_balanced_and_in_other_racks() -> None:
    job = cluster({"a": 1, "b": 1, "c": 1, "d": 1}, world_size=4, racks=RACKS)
    announce = of(Announce, job.past)[-1]
    assert all(RACKS[node] != RACKS[backup] for node, backup in announce.keepers.items())
    assert sorted(announce.keepers.values()) == ["a", "b", "c", "d"]
    assert announce.peers == {name: f"{name}:7" for name in "abcd"}


def test_the_store_is_never_on_a_node_that_is_not_connected() -> None:
    job = two_and_a_spare_node()
    assert job.generation.store == "a"
    job.send(AgentDisconnected(node="a", reason="reset"))
    answer(job, "refused")
    job.die(job.generation.ranks[2])
    job.advance_time(0.1)
    assert job.generation.number == 1 and job.generation.store != "a"


def test_recovery_stops_waiting_for_a_disconnected_node_only_if_it_is_replaceable() -> None:
    job = two_and_a_spare_node(node_stalled_s=3.0)
    job.die(job.generation.ranks[0])
    job.advance_time(0.1)
    assert job.generation.number == 1
    job.send(AgentDisconnected(node="b", reason="reset"))
    answer(job, "refused")
    job.advance_time(4.0)
    assert (
        job.generation.number == 1
    )  # one spare cannot replace two ranks, so the recovery waits for their agent
    job = cluster({"a": 2, "b": 1, "c": 2}, world_size=3, shards="xxx")
    job.die(job.generation.ranks[0])
    job.advance_time(0.1)
    job.send(AgentDisconnected(node="b", reason="reset"))
    job.advance_time(4.0)
    assert job.generation.number == 2 and place(job, 2) == "c"


def test_a_whole_node_moves_together() -> None:
    job = two_and_a_spare_node(replace_unit="node")
    victim, colocated = job.generation.ranks[2:]
    job.die(victim)
    job.advance_time(0.1)
    assert [place(job, rank) for rank in range(4)] == ["a", "a", "c", "c"]
    kinds = [type(action) for action in job.last]
    assert KillWorker in kinds and kinds.index(Announce) < kinds.index(KillWorker)
    assert colocated in {kill.worker for kill in of(KillWorker, job.past)}
    assert "moves with its node" in job.log_text()


def test_a_node_does_not_move_whole_when_a_copy_would_be_lost_with_it() -> None:
    job = cluster({"a": 2, "b": 2, "c": 2}, world_size=4, shards="xxxy", replace_unit="node")
    job.die(job.generation.ranks[2])
    job.advance_time(0.1)
    assert place(job, 3) == "b" and "hold the state of ranks 3" in job.log_text()


def test_a_node_does_not_move_whole_when_spares_are_too_few() -> None:
    job = cluster({"a": 2, "b": 2, "c": 1}, world_size=4, shards="xxxx", replace_unit="node")
    job.die(job.generation.ranks[2])
    job.advance_time(0.1)
    assert place(job, 3) == "b" and "2 spares are needed, 1 are available" in job.log_text()


def test_restarted_controller_restores_the_nodes() -> None:
    job = two_and_a_spare_node()
    entries = [action for action in job.past if isinstance(action, Persist)]
    later = JobMachine.resume(job.machine.config, entries)
    assert {node["node"] for node in later.snapshot()["nodes"]} == {"a", "b", "c"}


def test_restarted_controller_restores_the_replica_sets() -> None:
    job = cluster({"a": 2, "b": 2}, world_size=4, shards="xyxy")
    for rank, shard in enumerate("xyxy"):
        job.send(StateDescribed(worker=rank, rank=rank, step=2, shard=shard, place="", parts=()))
    later = JobMachine.resume(job.machine.config, of(Persist, job.past))
    assert [later.state.replicas_of(rank) for rank in range(4)] == [[2], [3], [0], [1]]


@pytest.mark.parametrize(
    ("away", "back"),
    [
        (HeartbeatMissed(node="c", silent_s=1.0), HeartbeatResumed(node="c")),
        (
            AgentDisconnected(node="c", reason="reset"),
            AgentJoined(node="c", slots=2, workers=(5,), peer="c:7"),
        ),
    ],
)
def test_missing_spare_starts_when_its_node_is_reachable_again(away: Event, back: Event) -> None:
    job = two_and_a_spare_node()
    job.die(4)
    job.send(away)
    job.advance_time(3.0)
    before = len(of(StartWorker, job.past))
    job.send(back)
    job.advance_time(3.0)
    assert [order.node for order in of(StartWorker, job.past)[before:]] == ["c"]
