"""The controller assigns mirrors, tracks their coverage, and counts them as copies."""

from __future__ import annotations

import itertools
from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from keepstep.core.accounting.classify import FailureOutcome, FailureRecord, classify
from keepstep.core.actions import Announce, EndJob, KillWorker, Persist, SetProtected, StartWorker
from keepstep.core.detection.hangs import STOPPED
from keepstep.core.events import (
    AgentDisconnected,
    AgentJoined,
    AgentLost,
    DrainRequested,
    MigrationRequested,
    MigrationSourceReady,
    MigrationTargetReady,
    MirrorChanged,
    SelfCheckFailed,
    SignalSeen,
    StateDescribed,
    StateReceived,
    Ticked,
    WorkerExited,
    WorkerIdle,
    WorkerSuspected,
)
from keepstep.core.failure_reports import SCRIPT
from keepstep.core.job.machine import JobMachine
from keepstep.core.job.protection.replica_rules import past_replicas
from keepstep.core.launch import TRANSPARENT
from keepstep.core.types import StatePart
from keepstep.wire.deltas import apply_change, change_between
from tests.unit.core.cluster import answer, cluster, place, stay_silent
from tests.unit.core.harness import Job, of, report_failure, report_plan

THREE = {"a": 1, "b": 1, "c": 1}


def described(nodes: dict[str, int], shards: Any, **options: Any) -> Job:
    """Return a job whose ranks have described their state."""
    job = cluster(nodes, world_size=len(shards), **options)
    for rank, shard in enumerate(shards):
        parts = (StatePart(part="parameters", identity=shard, tensors=1, bytes=1_000_000),)
        worker = job.generation.ranks[rank]
        job.send(StateDescribed(worker=worker, rank=rank, step=2, shard=shard, place=shard, parts=parts))
    job.advance_time(0.2)
    return job


def covered(nodes: dict[str, int], shards: Any, **options: Any) -> Job:
    job = described(nodes, shards, **options)
    for rank in assigned(job):
        report(job, rank)
    return job


def assigned(job: Job) -> dict[int, str]:
    return dict(of(Announce, job.past)[-1].mirrors)


def report(job: Job, rank: int, failure: Any = "", **fields: Any) -> None:
    node = assigned(job)[rank]
    fields = {
        "node": node,
        "covered_on": "" if failure else node,
        "reason": failure and f"it {failure}",
        **fields,
    }
    sizes = {"memory_bytes": 3_000_000, "step_bytes": 500_000, "interval": 6}
    job.send(MirrorChanged(worker=job.generation.ranks[rank], rank=rank, failure=failure, **sizes, **fields))
    job.advance_time(0.2)


def uncovered(job: Job) -> list[int]:
    return job.machine.snapshot()["mirrors"]["uncovered_ranks"]


def ledger(job: Job) -> list[Persist]:
    return of(Persist, job.past)


# ---- which ranks, and where ----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("nodes", "shards", "options", "expected"),
    [
        ({"a": 3}, "xx", {}, {}),
        ({"a": 1, "b": 1}, "xx", {}, {}),
        ({"a": 2, "b": 2}, "xyxy", {}, {}),
        ({"a": 2, "b": 2}, "xxyy", {}, {0: "b", 1: "b", 2: "a", 3: "a"}),
        ({"a": 2, "b": 1}, "xyx", {}, {1: "b"}),
        ({"a": 1, "b": 1}, "xy", {}, {0: "b", 1: "a"}),
        ({"a": 3}, "xy", {}, {0: "a", 1: "a"}),
        ({"a": 3}, "xx", {"redundancy": "mirror"}, {0: "a", 1: "a"}),
        ({"a": 1, "b": 1}, "xy", {"redundancy": "off"}, {}),
        ({"a": 1, "b": 1}, "xy", {"observe": True}, {}),
    ],
)
def test_mirrored_ranks(nodes: dict[str, int], shards: str, options: dict, expected: dict[int, str]) -> None:
    job = described(nodes, shards, **options)
    first, last = of(Announce, job.past)[0], of(Announce, job.past)[-1]
    assert (last.mirrors, last.mirrors_pending) == (expected, False)
    assert (first.mirrors, first.mirrors_pending) == ((expected, False) if options else ({}, True))


def test_mirrors_are_spread_evenly_over_other_racks() -> None:
    nodes = {f"n{number}": 4 for number in range(16)}
    racks = {name: f"r{number // 4}" for number, name in enumerate(nodes)}
    job = described(nodes, [f"s{rank}" for rank in range(64)], racks=racks)
    assert all(racks[node] != racks[place(job, rank)] for rank, node in assigned(job).items())
    assert len(assigned(job)) == 64 and max(Counter(assigned(job).values()).values()) <= 5


def test_a_new_node_takes_over_mirrors_from_the_ranks_own_agent() -> None:
    job = covered({"a": 3}, "xxy")
    assert assigned(job) == {2: "a"}
    job.send(AgentJoined(node="b", slots=1, peer="b:7"))
    job.advance_time(0.2)
    assert assigned(job) == {0: "b", 1: "b", 2: "b"}
    assert uncovered(job) == [0, 1], "the old mirror covers rank 2 until the new one is complete"


def test_start_up_lines_give_placement_memory_and_traffic_once() -> None:
    job = covered({"a": 1, "b": 1}, "xy")
    report(job, 0)
    assert "in 2 shards; no rank has a replica; every rank is mirrored on another node" in job.log_text()
    line = (
        "mirrors: 2 ranks on 2 nodes, up to 3 MB of host memory per node; up to 500 kB per rank and step "
        "(the gradients and 1/6 of the state)"
    )
    assert job.log_text().count(line) == 1 and "roll back" not in job.log_text()


def test_deltas_carry_mirrors_and_second_backup_nodes() -> None:
    job = covered(THREE, "xy")
    job.send(AgentLost(node="c", reason="gone"))
    job.advance_time(0.2)
    announcements = of(Announce, job.past)
    for old in announcements:
        for new in announcements:
            later = replace(new, generation=replace(new.generation, fresh=False))
            assert apply_change(old, change_between(old, later)) == later


def test_each_node_has_two_backup_nodes_and_the_second_succeeds_the_first() -> None:
    job = described({"a": 1, "b": 1, "c": 1, "d": 1}, "x")
    (row,) = job.machine.replicas()["ranks"]
    first, second = row["backup_nodes"]
    job.send(AgentLost(node=first, reason="gone"))
    job.advance_time(0.2)
    last = of(Announce, job.past)[-1]
    assert last.keepers == {"a": second}
    assert {first, second, last.second_keepers["a"]} == {"b", "c", "d"}
    assert not of(Announce, described({"a": 1, "b": 1}, "xx").past)[-1].second_keepers


# ---- failures of mirrors -------------------------------------------------------------------------


def test_a_lost_mirror_is_reassigned_and_reported_once() -> None:
    job = covered(THREE, "x", require_protection=True)
    lost = assigned(job)[0]
    job.send(AgentLost(node=lost, reason="gone"))
    job.advance_time(0.2)
    assert {lost, assigned(job)[0]} == {"b", "c"} and uncovered(job) == [0]
    report(job, 0, "unreachable", node=lost)
    assert of(SetProtected, job.past)[-1].protected is False
    report(job, 0)
    assert not uncovered(job) and of(SetProtected, job.past)[-1].protected is True
    assert job.log_text().count("no mirror covers rank 0") == job.log_text().count("complete again") == 1
    assert job.generation.number == 0 and not of(EndJob, job.past)


@pytest.mark.parametrize(("nodes", "fix"), [(THREE, "--advertise INTERFACE"), ({"a": 3}, "a CPU core")])
def test_delayed_steps_are_logged_once_with_the_rate_and_the_fix(nodes: dict[str, int], fix: str) -> None:
    job = covered(nodes, "xy")
    for rank in (0, 1):
        report(job, rank, delay_percent=30 + rank, bytes_per_s=1_250_000, step_s=1.3)
    (line,) = [line for line in job.log_text().splitlines() if "mirrors delay" in line]
    assert "by at least 30%" in line and "1.25 MB/s" in line and fix in line


def test_a_slow_mirror_stays_and_does_not_flood_the_log_or_the_ledger() -> None:
    job = covered(THREE, "x")
    before, entries = assigned(job), len(ledger(job))
    for _ in range(20):
        report(job, 0, "unreachable")
        report(job, 0)
    assert assigned(job) == before
    assert job.log_text().count("no mirror covers") == 1 and len(ledger(job)) == entries + 2


@pytest.mark.parametrize("disconnected", [False, True])
def test_an_unreachable_mirror_moves_at_once_only_if_its_agent_is_gone_too(disconnected: bool) -> None:
    job = covered(THREE, "x")
    before = assigned(job)
    if disconnected:
        job.send(AgentDisconnected(node=before[0], reason="reset"))
        job.advance_time(0.2)
        assert assigned(job) == before, "the agent may still be serving the worker"
    report(job, 0, "unreachable")
    assert (assigned(job) != before) == disconnected
    job.send(Ticked(), 16.0)
    assert assigned(job) != before


@pytest.mark.parametrize(
    ("held", "refilled", "expected"), [((0,), False, []), ((), False, [0]), ((), True, [])]
)
def test_a_restarted_agent_no_longer_covers_its_ranks(
    held: tuple, refilled: bool, expected: list[int]
) -> None:
    job = covered({"a": 1, "b": 1}, "x")
    job.send(AgentDisconnected(node="b", reason="reset"))
    if refilled:
        report(job, 0)
    job.send(AgentJoined(node="b", slots=1, peer="b:7", workers=(1,), mirrors=held))
    assert uncovered(job) == expected


def test_a_mirror_leaves_a_drained_node() -> None:
    job = covered(THREE, "x")
    before = assigned(job)
    job.send(DrainRequested(node=before[0]))
    job.advance_time(0.2)
    assert assigned(job) != before and not uncovered(job)


def test_a_refused_mirror_tries_the_other_nodes_then_its_own_then_waits_for_a_new_one() -> None:
    job, tried = described(THREE, "x"), []
    while assigned(job):
        tried.append(assigned(job)[0])
        report(job, 0, "refused")
    assert sorted(tried[:2]) == ["b", "c"] and tried[2:] == ["a"]
    assert job.log_text().count("cannot mirror rank 0: it refused") == 1 and not of(EndJob, job.past)
    table = job.machine.replicas()
    assert table["ranks"][0]["mirror"] == "unavailable" and "roll back" in table["line"]
    job.send(AgentJoined(node="d", slots=1, peer="d:7"))
    job.advance_time(0.2)
    assert assigned(job) == {0: "d"}


def test_a_refusing_agent_is_asked_again_after_its_restart() -> None:
    job = described({"a": 1}, "x")
    report(job, 0, "refused")
    job.send(AgentDisconnected(node="a", reason="reset"))
    job.send(AgentJoined(node="a", slots=1, peer="a:7", workers=job.generation.ranks))
    job.advance_time(0.2)
    assert assigned(job) == {0: "a"}


def test_a_refused_mirror_is_requested_again_ever_more_rarely() -> None:
    job, asked_s = described({"a": 1}, "x"), []
    for _ in range(80):
        if assigned(job):
            asked_s.append(job.now_s)
            report(job, 0, "refused")
        job.advance_time(1.0)
        job.send(Ticked(), 29.0)
        job.advance_time(0.2)
    waits_s = [later - earlier for earlier, later in itertools.pairwise(asked_s)]
    assert waits_s == pytest.approx([330, 630, 1230], abs=30)


def test_a_mirror_on_a_node_that_does_not_respond_is_not_shown_as_covering() -> None:
    job = covered(THREE, "x")
    job.send(AgentDisconnected(node=(node := assigned(job)[0]), reason="reset"))
    mirrors = job.machine.snapshot()["mirrors"]
    assert (mirrors["covered"], mirrors["uncovered_ranks"]) == (0, [0])
    assert mirrors["reason"] == f"{node} does not respond"


def test_required_protection_ends_a_job_that_cannot_be_mirrored() -> None:
    job = described(THREE, "x", require_protection=True)
    report(job, 0, "unsupported")
    assert "no mirror" in of(EndJob, job.past)[0].reason


def test_a_restarted_controller_keeps_the_assignments_and_the_coverage() -> None:
    job = covered({"a": 2, "b": 2, "c": 2, "d": 2}, "wxyz")
    job.send(DrainRequested(node="c"))
    job.advance_time(0.2)
    again = Job(JobMachine.resume(job.machine.config, ledger(job)))
    for node in "dbac":
        workers = tuple(worker.number for worker in job.machine.state.members.of_node(node))
        again.send(AgentJoined(node=node, slots=2, peer=f"{node}:7", workers=workers))
        again.advance_time(0.2)
    assert all(one.mirrors == assigned(job) for one in of(Announce, again.past)) and assigned(again)
    assert not uncovered(again) and "mirror" not in again.log_text()
    past = past_replicas((entry.kind, entry.body) for entry in ledger(job))
    assert [row["mirror_node"] for row in past["ranks"]] == list(assigned(job).values())
    assert past["line"] == job.machine.replicas()["line"]


# ---- recovery ------------------------------------------------------------------------------------


def test_a_rebuild_is_recorded_and_counts_as_resolved() -> None:
    job = covered({"a": 1, "b": 2}, "xy")
    job.die(job.generation.ranks[0])
    job.advance_time(0.1)
    worker = job.generation.ranks[0]
    assert place(job, 0) == "b" and assigned(job)[0] == "a", "the mirror leaves the replacement's node"
    report_plan(job, worker, 5, "rebuild")
    job.send(
        StateReceived(
            worker=worker, generation=1, transfer_s=0.1, bytes=9, sources=(), mirror="b", replayed=4
        )
    )
    job.resume_all(6)
    (incident,) = job.persisted("incident_closed")
    assert incident["rebuilt_from_mirrors"] == {"0": "b"} and incident["members"][0]["replayed"] == 4
    found = classify(FailureRecord(number=1, time_s=0.0, entries=[], incident=incident, closed=True))
    assert found.outcome is FailureOutcome.MIRROR and found.resolved


@pytest.mark.parametrize("mirror_node", ["b", "c"])
@pytest.mark.parametrize("migrates", [False, True])
def test_a_successor_avoids_the_node_of_its_mirror(mirror_node: str, migrates: bool) -> None:
    job = described(THREE, "x")
    report(job, 0, covered_on=mirror_node)
    job.send(MigrationRequested(rank=0) if migrates else WorkerExited(worker=0, status=-9))
    job.advance_time(0.1)
    state = job.machine.state
    successor = state.moves.by_rank[0].target if migrates else job.generation.ranks[0]
    assert {state.members.workers[successor].node, mirror_node} == {"b", "c"}


def test_a_mirror_that_is_no_longer_needed_stays_until_the_recovery_has_ended() -> None:
    job = covered({"a": 2, "b": 1, "c": 1}, "xx")
    job.send(AgentLost(node="a", reason="gone"))
    job.advance_time(0.2)
    assert {place(job, 0), place(job, 1)} == {"b", "c"} and assigned(job).keys() == {0, 1}
    job.resume_all(6)
    job.advance_time(0.2)
    assert not assigned(job)


@pytest.mark.parametrize(
    ("spares", "options", "failure", "rebuilds"),
    [
        (2, {}, "", True),
        (0, {"default_restart_budget": True}, "", True),
        (0, {"max_restarts": 1}, "", False),
        (2, {}, "unreachable", False),
    ],
)
def test_losing_all_ranks_restarts_only_if_mirrors_or_workers_are_missing(
    spares: int, options: dict, failure: str, rebuilds: bool
) -> None:
    job = covered({"a": 2 + spares}, "xy", **options)
    report(job, 1, failure)
    for worker in job.generation.ranks:
        job.die(worker)
    job.advance_time(0.1)
    for order in of(StartWorker, job.past):
        job.send(WorkerIdle(worker=order.worker, readiness="warm"))
    assert ("no live copy is left" not in job.log_text()) == rebuilds
    assert (job.generation.number == 1 and not job.generation.fresh) == rebuilds


def test_a_migration_source_keeps_its_mirror_until_the_switch() -> None:
    job = covered({"a": 1, "b": 1}, "x")
    job.send(MigrationRequested(rank=0))
    job.send(MigrationSourceReady(worker=0, target=1, address="a:9"))
    job.send(MigrationTargetReady(worker=1, rank=0))
    assert job.generation.planned and assigned(job) == {0: "b"}
    report_plan(job, 1, 6)
    job.advance_time(0.2)
    assert assigned(job) == {0: "a"}
    job.send(MirrorChanged(worker=0, rank=0, node="b", failure="unreachable"))
    assert not uncovered(job), "the source no longer speaks for the rank"


@pytest.mark.parametrize("failure", ["", "unreachable"])
def test_a_stopped_worker_or_a_failed_device_is_replaced_only_if_its_mirror_covers_it(failure: str) -> None:
    events = (
        WorkerSuspected(worker=0, reason="stopped", evidence={"state": STOPPED}),
        SignalSeen(node="a", source="kernel", kind="xid", severity="critical", slot=0, code=79),
    )
    for event in events:
        job = covered(THREE, "xy")
        report(job, 0, failure)
        job.send(event)
        job.advance_time(7.0)
        assert bool(of(KillWorker, job.past)) == (not failure), job.log_text()


@pytest.mark.parametrize("failure", ["", "unreachable"])
def test_a_failed_node_is_replaced_at_once_only_if_mirrors_elsewhere_cover_its_ranks(failure: str) -> None:
    job = covered(THREE, "xy")
    report(job, 0, failure)
    job.send(AgentDisconnected(node="a", reason="reset"))
    answer(job, "refused")
    report_failure(job, job.generation.ranks[1])
    job.advance_time(0.5)
    assert ("node a is lost" in job.log_text()) == (not failure)


@pytest.mark.parametrize(("nodes", "holder"), [({"a": 2}, "a"), ({"a": 1, "b": 1}, "b")])
def test_replica_that_requires_a_mirror_keeps_one(nodes: dict[str, int], holder: str) -> None:
    job = described(nodes, ("same", "same"))
    assert assigned(job) == {}
    job.send(MirrorChanged(worker=job.generation.ranks[0], rank=0, node="", required=True))
    job.advance_time(0.2)
    report(job, 0, "unreachable")  # a review, after a report that does not repeat the request
    assert assigned(job) == {0: holder}


@pytest.mark.parametrize("redundancy", ["auto", "mirror"])
def test_mirrors_are_withdrawn_when_transparent_protection_ends_for_good(redundancy: str) -> None:
    job = covered(THREE, "xyz", redundancy=redundancy)
    job.machine.state.members.launch.mode = TRANSPARENT
    job.send(SelfCheckFailed(worker=job.generation.ranks[1], check=SCRIPT, reason="DeepEP"))
    job.advance_time(0.2)
    assert not assigned(job)


@pytest.mark.slow
def test_silent_spare_node_is_kept_while_a_rebuild_needs_its_mirror() -> None:
    job = covered(dict.fromkeys("abcd", 1), "xy")
    rank, node = next(item for item in job.machine.state.mirrors.assigned().items() if item[1] in "cd")
    stay_silent(job, node, 1)
    job.die(job.generation.ranks[rank])
    stay_silent(job, node, 590)
    assert job.machine.snapshot()["awaited"]["for"] == f"node {node}, which does not respond"
    stay_silent(job, node, 10)
    assert f"node {node} is lost" in job.log_text()
