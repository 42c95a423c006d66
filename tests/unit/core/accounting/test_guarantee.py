"""Failure classification and guarantee reports, mostly from ledgers written by the real `JobMachine`."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import pytest

from keepstep.core.accounting.classify import (
    SAME_FAILURES,
    Cause,
    Classification,
    FailureOutcome,
    FailureRecord,
    classify,
)
from keepstep.core.accounting.guarantee import Terms, report
from keepstep.core.accounting.job_history import SILENT_S, JobHistory, Line, read_history
from keepstep.core.actions import Persist, Prepare, ServeMigration
from keepstep.core.events import (
    DrainRequested,
    LeaveAnnounced,
    MigrationSourceReady,
    ScriptFailed,
    SignalSeen,
    StateReceived,
    StopRequested,
    UsageRejected,
    WorkerIdle,
)
from keepstep.core.state.scheduling.migrations import POLICY
from tests.unit.core import transparent_job
from tests.unit.core.harness import Job, of, report_failure, report_plan, training
from tests.unit.core.job.failures.test_node_failure import cluster
from tests.unit.core.job.scheduling.test_migration import prepare, ready, vote

DAY_S = 86_400.0
BEGAN_S = datetime(2026, 3, 1, tzinfo=UTC).timestamp()


def lines_of(job: Job, began_s: float = BEGAN_S) -> list[Line]:
    """Return the job's ledger entries, timed one second apart."""
    written = [action for action in job.past if isinstance(action, Persist)]
    return [(n, began_s + n, entry.kind, entry.body) for n, entry in enumerate(written, 1)]


def history_of(job: Job, began_s: float = BEGAN_S) -> JobHistory:
    lines = lines_of(job, began_s)
    return read_history(lines, lines[-1][1])


def only(job: Job) -> Classification:
    [failure] = history_of(job).failures
    return classify(failure)


def killed_and_rebuilt(status: int = -9, **more: Any) -> Job:
    job = training(spares=1)
    job.die(1, status, step=5, published=5, **more)
    job.advance_time(0.5)
    for worker in job.generation.ranks:
        report_plan(job, worker, 5)
    job.resume_all(6)
    return job


def rolled_back() -> Job:
    """Return a job that lost its last live copy, restarted all ranks and resumed training."""
    job = training(published=40, spares=1)
    job.die(1, step=40, published=40)
    job.advance_time(0.5)
    report_plan(job, 0, None)
    for worker in job.machine.state.members.alive():
        job.die(worker.number)
    job.advance_time(5)
    for worker in job.machine.state.members.alive():
        job.send(WorkerIdle(worker=worker.number, readiness="warm"))
    job.advance_time(30)
    job.resume_all(1)
    return job


def test_rebuilt_rank_is_resolved_without_lost_steps() -> None:
    found = only(killed_and_rebuilt())
    assert (found.outcome, found.counted, found.supported, found.resolved) == (
        *(FailureOutcome.REPLICA, True, True),
        True,
    )
    assert (found.steps_lost, found.steps_recomputed, found.at_most) == (0, 1, False)
    assert found.stalled_s > 0 and found.wasted_gpu_s == pytest.approx(3 * found.stalled_s)


@pytest.mark.parametrize(
    ("status", "more", "cause", "confidence"),
    [
        (-9, {}, Cause.HOST, "low"),
        (-9, {"oom_killed": True}, Cause.HOST, "medium"),
        (-15, {}, Cause.SCHEDULER, "medium"),
        (-7, {}, Cause.HARDWARE, "medium"),
        (-11, {}, Cause.UNKNOWN, "low"),
        (3, {}, Cause.SOFTWARE, "medium"),
        (None, {}, Cause.UNKNOWN, "low"),
    ],
)
def test_exit_status_sets_the_cause_but_never_excludes_a_failure(
    status: int, more: dict[str, Any], cause: Cause, confidence: str
) -> None:
    found = only(killed_and_rebuilt(status, **more))
    assert (found.cause, found.confidence) == (cause, confidence)
    assert found.counted and found.supported


def test_script_exception_counts_but_is_not_supported() -> None:
    job = training(published=7)
    job.send(ScriptFailed(worker=1, summary="ValueError: x", traceback="", step=7, published=7))
    job.die(1, 1)
    found = only(job)
    assert (found.cause, found.confidence, found.outcome) == (Cause.SOFTWARE, "high", FailureOutcome.LOST)
    assert found.counted and not found.supported and not found.resolved
    assert found.steps_lost == 7 and found.at_most


def test_usage_error_is_unsupported_only_during_setup() -> None:
    early, late = training(published=2), training(published=900)
    for job in (early, late):
        job.send(UsageRejected(worker=0, message="no"))
    assert not only(early).supported
    assert only(late).supported and not only(late).resolved


def same_failure(status: int) -> Job:
    job = training(spares=3)
    while job.machine.state.lifecycle.over is None:
        job.die(job.generation.ranks[1], status, step=5, published=5)
        job.advance_time(0.5)
    return job


def test_repeated_failure_on_several_slots_blames_the_script_unless_sigkill() -> None:
    segfault, killed = only(same_failure(-11)), only(same_failure(-9))
    assert (segfault.cause, segfault.confidence) == (Cause.SOFTWARE, "high") and not segfault.supported
    assert killed.supported and killed.outcome is FailureOutcome.LOST and not killed.resolved


def test_crashes_of_restored_workers_alone_stay_supported() -> None:
    job = transparent_job.training(spares=3)
    for status in (-9, -11, -11, -11):
        job.die(job.generation.ranks[1], status)
        job.advance_time(0.5)
        transparent_job.wait_for_ranks(job)
        worker, number = job.generation.ranks[1], job.generation.number
        job.send(StateReceived(worker=worker, generation=number, transfer_s=0.0, bytes=1, sources=()))
    assert only(job).outcome is FailureOutcome.LOST and only(job).supported


def test_repeated_failure_on_one_slot_stays_supported() -> None:
    job = training(spares=0)
    while job.machine.state.lifecycle.over is None:
        job.die(job.generation.ranks[1], -11, step=5, published=5)
        job.advance_time(0.5)
        for worker in job.machine.state.members.alive():
            if worker.number > 2:  # started on the dead worker's slot, the only free one
                job.send(WorkerIdle(worker=worker.number, readiness="warm"))
    [failure] = history_of(job).failures
    victims = [victim["worker"] for victim in failure.victims]
    assert len(victims) == SAME_FAILURES and {failure.places[worker] for worker in victims} == {("here", 1)}
    found = classify(failure)
    assert (found.counted, found.supported, found.resolved, found.confidence) == (True, True, False, "medium")


def test_rollback_is_unresolved_and_counts_lost_steps() -> None:
    found = only(rolled_back())
    assert (found.outcome, found.counted, found.supported) == (FailureOutcome.ROLLBACK, True, True)
    assert not found.resolved and found.steps_lost == 40 and found.at_most
    assert found.wasted_gpu_s > 3 * found.stalled_s


@pytest.mark.parametrize(
    ("resolution", "outcome", "resolved"),
    [
        ("moved", FailureOutcome.MIGRATED, True),
        ("rebuilt", FailureOutcome.REPLICA, True),
        ("buddy", FailureOutcome.BUDDY, True),
        ("degraded", FailureOutcome.DEGRADED, False),
        ("rollback", FailureOutcome.ROLLBACK, False),
        ("unresolved", FailureOutcome.LOST, False),
        ("value from a later version", FailureOutcome.LOST, False),
    ],
)
def test_resolution_determines_the_outcome(resolution: str, outcome: FailureOutcome, resolved: bool) -> None:
    body = {"number": 1, "cause": "death", "resolution": resolution, "total_s": 1.0}
    found = classify(FailureRecord(number=1, time_s=0.0, entries=[1], incident=body, closed=True))
    assert (found.outcome, found.resolved) == (outcome, resolved)
    # A lost step, more than one recomputed step or an inexact recovery also makes it unresolved.
    for price in ({"steps_lost": 1}, {"steps_recomputed": 2}, {"bit_exact": False}):
        costly = FailureRecord(number=1, time_s=0.0, entries=[1], incident=body | price, closed=True)
        assert not classify(costly).resolved


def test_requested_stop_is_not_a_failure() -> None:
    stopped = training()
    stopped.send(StopRequested(signal="SIGTERM", hard=True))
    stopped.advance_time(60)
    assert not only(stopped).counted
    # A scheduler's SIGTERM reaches the workers first.
    torn_down = training(spares=0)
    torn_down.die(0, -15)
    torn_down.send(StopRequested(signal="SIGTERM", hard=True))
    torn_down.advance_time(60)
    assert not only(torn_down).counted
    # A worker that died before the stop still counts.
    lost_worker = training(spares=0)
    lost_worker.die(0, -9)
    lost_worker.send(StopRequested(signal="SIGINT", hard=True))
    lost_worker.advance_time(60)
    assert only(lost_worker).counted and not only(lost_worker).resolved


@pytest.mark.parametrize(("stuck_s", "failed"), [(1.0, False), (45.0, True)])
def test_stuck_migration_counts_even_if_the_job_is_stopped(stuck_s: float, failed: bool) -> None:
    job = training(spares=1)
    ready(job, prepare(job, 1))
    job.advance_time(stuck_s)
    for worker in range(4):
        job.die(worker, -15)
    job.send(StopRequested(signal="SIGTERM", hard=True))
    job.advance_time(60)
    found = only(job)
    assert found.counted is failed and found.outcome is FailureOutcome.LOST


def test_manual_migration_is_not_a_failure() -> None:
    job = training(spares=1)
    ready(job, prepare(job, 1))
    for worker in (0, 1, 2, 3):
        vote(job, worker)
    job.resume_all(7)
    found = only(job)
    assert (found.cause, found.outcome, found.counted) == (Cause.OPERATOR, FailureOutcome.MIGRATED, False)


@pytest.mark.parametrize(
    ("source", "kind", "cause", "counted"),
    [
        ("kernel", "xid", Cause.HARDWARE, True),
        ("infiniband", "link_down", Cause.NETWORK, True),
        ("straggler", "slow_rank", Cause.UNKNOWN, False),
    ],
)
def test_policy_migration_counts_unless_it_is_for_a_straggler(
    source: str, kind: str, cause: Cause, counted: bool
) -> None:
    job = killed_and_rebuilt()
    lines = lines_of(job)
    why = f"rule: {kind} on gpu1 of here"
    moved = {"number": 9, "cause": "migration", "reason": f"rank 1 moves ({why})", "resolution": "moved"}
    moved |= {"evidence": {"moves": [{"by": "the policy", "reason": why}]}, "total_s": 0.1, "victims": []}
    signal = {"source": source, "kind": kind, "detail": "as read"}
    lines.append((90, BEGAN_S + 90, "note", {"about": "policy", "reason": why, "signal": signal}))
    lines.append((91, BEGAN_S + 91, "incident_closed", moved))
    found = classify(read_history(lines, BEGAN_S + 92).failures[-1])
    assert (found.cause, found.outcome, found.counted) == (cause, FailureOutcome.MIGRATED, counted)


@pytest.mark.parametrize("dead", [0, 1])
def test_death_during_migration_becomes_the_incident_cause(dead: int) -> None:
    job = training(spares=2)
    ready(job, prepare(job, 1))
    job.die(dead, -15, step=6)
    job.advance_time(0.5)
    job.resume_all(7)
    [closed] = job.persisted("incident_closed")
    assert (closed["cause"], closed["resolution"]) == ("death", "rebuilt")
    assert closed["reason"] == closed["victims"][0]["reason"] and closed["evidence"]["moves"]
    found = only(job)
    assert (found.cause, found.outcome, found.counted) == (Cause.SCHEDULER, FailureOutcome.REPLICA, True)


def test_target_death_before_the_switch_counts_as_a_reconnect() -> None:
    job = training(spares=1)
    order = prepare(job, 1)
    ready(job, order)
    job.die(order.worker, -15)
    job.advance_time(0.5)
    job.resume_all(7)
    [closed] = job.persisted("incident_closed")
    assert (closed["cause"], closed["resolution"]) == ("migration", "same_map")
    found = only(job)
    assert (found.cause, found.outcome, found.counted) == (Cause.SCHEDULER, FailureOutcome.RECONNECTED, True)


@pytest.mark.parametrize(("dead", "cause"), [(0, Cause.HOST), (1, Cause.HARDWARE)])
def test_migration_signal_explains_only_the_migrating_ranks_death(dead: int, cause: Cause) -> None:
    job = training(spares=2)
    order = prepare(job, 1)
    move = job.machine.state.moves.by_rank[1]
    move.by = POLICY
    move.decision = 1
    ready(job, order)
    signal = {"source": "kernel", "kind": "xid", "detail": "as read"}
    job.past.insert(1, Persist(kind="note", body={"about": "policy", "decision": 1, "signal": signal}))
    job.die(dead, step=6)
    job.advance_time(0.5)
    job.resume_all(7)
    assert only(job).cause is cause


def test_policy_rebuild_takes_its_cause_from_the_signal() -> None:
    job = training(spares=1)
    job.send(
        SignalSeen(
            node="here", source="kernel", kind="xid", severity="critical", slot=1, code=48, detail="DBE"
        )
    )
    found = only(job)
    assert (found.cause, found.confidence, found.because) == (Cause.HARDWARE, "high", "kernel: xid DBE")
    assert found.outcome is FailureOutcome.OPEN and not found.counted


def test_failed_connection_is_a_network_failure() -> None:
    job = training()
    report_failure(job, 0)
    job.advance_time(5)
    for worker in job.generation.ranks:
        report_plan(job, worker, 5)
    job.resume_all(6)
    found = only(job)
    assert (found.cause, found.outcome, found.resolved) == (Cause.NETWORK, FailureOutcome.RECONNECTED, True)


def test_abandoned_ledger_counts_as_a_failure() -> None:
    lines = lines_of(training())
    assert not read_history(lines, lines[-1][1] + SILENT_S / 2).failures
    [failure] = read_history(lines, lines[-1][1] + 2 * SILENT_S).failures
    found = classify(failure)
    assert found.counted and found.supported and not found.resolved
    job = training(spares=0)
    job.die(0)
    lines = lines_of(job)
    [failure] = read_history(lines, lines[-1][1] + 2 * SILENT_S).failures
    assert classify(failure).outcome is FailureOutcome.LOST and failure.number == 1


def corrected(job: Job, **body: Any) -> Classification:
    lines = lines_of(job)
    number = next(line[3]["number"] for line in lines if line[2] == "incident")
    note = {"about": "correction", "incident": number, "reason": "RMA 17", "by": "ops", **body}
    return classify(read_history([*lines, (99, BEGAN_S + 99, "note", note)], BEGAN_S + 99).failures[0])


def test_correction_can_only_worsen_the_rate() -> None:
    assert not only(same_failure(-11)).supported
    assert corrected(same_failure(-11), cause="hardware").supported
    assert corrected(same_failure(-9), cause="software of the user").supported
    assert not corrected(killed_and_rebuilt(), resolved=False).resolved
    assert not corrected(rolled_back(), resolved=True).resolved


@pytest.mark.parametrize(
    ("event", "cause", "counted"),
    [
        (DrainRequested(node="n1", reason="bad GPU", by="root"), Cause.OPERATOR, False),
        (LeaveAnnounced(node="n1", reason="SIGTERM"), Cause.OPERATOR, False),
        (("slurm", "state", "MIXED+DRAIN: planned firmware update"), Cause.SCHEDULER, False),
        (("slurm", "state", "MIXED+DRAIN: NHC: 12 ECC errors"), Cause.SCHEDULER, True),
        (("kubernetes", "taint", "node.kubernetes.io/unschedulable:NoSchedule"), Cause.SCHEDULER, False),
        (("report", "maintenance", ""), Cause.OPERATOR, False),
        (("report", "nhc", "12 ECC errors"), Cause.HARDWARE, True),
    ],
)
@pytest.mark.parametrize("dies", [False, True])
def test_drain_counts_only_after_a_fault(event: Any, cause: Cause, counted: bool, dies: bool) -> None:
    if isinstance(event, tuple):
        event = SignalSeen(node="n1", source=event[0], kind=event[1], detail=event[2], severity="critical")
    job = cluster({"n0": 1, "n1": 1, "n2": 1}, world_size=2, shards="xx")
    [serve] = of(ServeMigration, job.send(event))
    if dies:  # the node is shut down before its rank has left
        job.die(serve.worker, -15, step=5, published=5)
        job.advance_time(0.5)
        for worker in job.generation.ranks:
            report_plan(job, worker, 5)
    else:
        [order] = of(
            Prepare, job.send(MigrationSourceReady(worker=serve.worker, target=serve.target, address="x:1"))
        )
        ready(job, order)
        for worker in (*job.generation.ranks, serve.worker):
            vote(job, worker)
    job.resume_all(7)
    found = only(job)
    assert (found.outcome, found.counted) == (
        FailureOutcome.REPLICA if dies else FailureOutcome.MIGRATED,
        counted,
    )
    assert dies or found.cause is cause


def test_corrected_migration_can_only_become_an_unresolved_failure() -> None:
    moved = {"number": 1, "cause": "migration", "reason": "asked for", "resolution": "moved", "total_s": 0.1}

    def found(*corrections: dict[str, Any]) -> Classification:
        seen = FailureRecord(
            number=1, time_s=0.0, entries=[1], incident=moved, closed=True, corrections=list(corrections)
        )
        return classify(seen)

    assert not found().counted and not found({"cause": "hardware"}).counted
    denied = found({"resolved": False}, {"cause": "operator", "resolved": True})
    assert denied.counted and not denied.resolved


# ---- the cause ------------------------------------------------------------------------------------


@pytest.mark.parametrize(("node", "cause"), [("here", Cause.HARDWARE), ("there", Cause.HOST)])
def test_only_kernel_logs_of_the_victims_node_set_the_cause(node: str, cause: Cause) -> None:
    line = "NVRM: Xid (PCI:0000:3b:00): 79, GPU has fallen off the bus"
    nodes = [{"node": node, "folder": f"evidence/incident-1/{node}", "notable": [line]}, {"node": "silent"}]
    note = {"about": "evidence", "incident": 1, "blame": {"kind": "nobody"}, "nodes": nodes}
    lines = [*lines_of(killed_and_rebuilt()), (99, BEGAN_S + 99, "note", note)]
    [failure] = read_history(lines, BEGAN_S + 99).failures
    assert failure.entries[-1] == 99 and failure.folders == [f"evidence/incident-1/{node}"]
    found = classify(failure)
    assert found.cause is cause and (line in found.because) is (node == "here")


@pytest.mark.parametrize(
    ("incident", "more", "cause", "confidence"),
    [
        ({}, {"kernel": ["NVRM: Xid (PCI:0000:3b:00): 79, off the bus"]}, Cause.HARDWARE, "medium"),
        ({}, {"kernel": ["mce: [Hardware Error]: CPU 3"]}, Cause.HARDWARE, "medium"),
        ({}, {"kernel": ["NVRM: Xid (PCI:0000:3b:00): 13, the script's"]}, Cause.HOST, "low"),
        ({}, {"blame": {"kind": "mismatch", "text": "x"}}, Cause.SOFTWARE, "medium"),
        ({}, {"blame": {"kind": "deadlock", "text": "x"}}, Cause.SOFTWARE, "medium"),
        ({"cause": "hardware"}, {}, Cause.HARDWARE, "medium"),
        ({"cause": "node"}, {}, Cause.HOST, "medium"),
        ({"cause": "complaint"}, {}, Cause.NETWORK, "medium"),
        ({"cause": "suspicion", "evidence": {"1": {"state": "T"}}}, {}, Cause.OPERATOR, "medium"),
        ({"cause": "suspicion", "evidence": {"1": {"state": "D"}}}, {}, Cause.HOST, "medium"),
        ({"cause": "suspicion", "evidence": {"1": {"state": "S"}}}, {}, Cause.HOST, "low"),
        (
            {},
            {"health": {"source": "slurm", "kind": "state", "detail": "DRAIN: Xid 79"}},
            Cause.SCHEDULER,
            "high",
        ),
        (
            {},
            {"health": {"source": "kubernetes", "kind": "taint", "detail": "not-ready"}},
            Cause.SCHEDULER,
            "high",
        ),
        ({}, {"health": {"source": "host", "kind": "memory_used"}}, Cause.HOST, "high"),
        ({"cause": "later"}, {}, Cause.UNKNOWN, "low"),
    ],
)
def test_first_matching_evidence_sets_the_cause(
    incident: dict[str, Any], more: dict[str, Any], cause: Cause, confidence: str
) -> None:
    victim = {"worker": 1, "rank": 1, "status": -9, "cause": "death"}
    body = {"number": 1, "cause": "death", "reason": "r", "victims": [victim], "resolution": "rebuilt"}
    found = classify(
        FailureRecord(number=1, time_s=0.0, entries=[1], incident=body | incident, closed=True, **more)
    )
    assert (found.cause, found.confidence) == (cause, confidence)
    assert found.counted and found.supported, "only script failures are excluded"


def test_migration_in_the_policys_name_does_not_count_without_a_signal() -> None:
    evidence = {"moves": [{"by": POLICY}]}
    body = {"number": 1, "cause": "migration", "resolution": "moved", "evidence": evidence}
    found = classify(FailureRecord(number=1, time_s=0.0, entries=[1], incident=body, closed=True))
    assert (found.cause, found.counted) == (Cause.UNKNOWN, False)


def test_observed_failure_is_not_supported() -> None:
    body = {"number": 1, "cause": "death", "resolution": "observed"}
    found = classify(FailureRecord(number=1, time_s=0.0, entries=[1], incident=body, closed=True))
    assert (found.outcome, found.counted, found.supported) == (FailureOutcome.OBSERVED, True, False)


# ---- reports -------------------------------------------------------------------------------------


def script_failed() -> Job:
    job = training()
    job.send(ScriptFailed(worker=1, summary="ValueError: x", traceback="", step=7, published=7))
    job.die(1, 1)
    return job


def counted(terms: Terms, *jobs: tuple[Callable[[], Job], float], until_days: float) -> dict[str, Any]:
    histories = [history_of(make(), BEGAN_S + days * DAY_S) for make, days in jobs]
    until_s = BEGAN_S + until_days * DAY_S
    return report(histories, terms, 0.0, until_s, until_s)


def test_report_has_rates_for_all_and_for_supported_failures() -> None:
    found = counted(
        Terms(),
        *((killed_and_rebuilt, day) for day in (0, 1, 2)),
        (script_failed, 3),
        (lambda: same_failure(-9), 4),
        until_days=10,
    )
    total = found["total"]
    assert (total["failures"], total["resolved"], total["rate_of_all"]) == (5, 3, 0.6)
    assert (total["supported_failures"], total["rate_of_supported"]) == (4, 0.75)
    assert [one["counted"] for one in found["incidents"]] == [True] * 5


def test_contract_years_are_evaluated_separately_from_the_start_date() -> None:
    start_s = datetime(2026, 2, 28, tzinfo=UTC).timestamp()
    found = counted(
        Terms(target=0.9, credit=0.3, start_s=start_s),
        (killed_and_rebuilt, 5),
        (lambda: same_failure(-9), 400),
        (killed_and_rebuilt, 800),
        until_days=900,
    )
    years = found["years"]
    assert [year["from"] for year in years] == ["2026-02-28", "2027-02-28", "2028-02-28"]
    assert [(year["met"], year["credit"], year["over"]) for year in years] == [
        (True, 0.0, True),
        (False, 0.3, True),
        (True, 0.0, False),
    ]


def test_report_period_does_not_truncate_contract_years() -> None:
    histories = [
        history_of(make(), BEGAN_S + days * DAY_S)
        for make, days in (
            (lambda: same_failure(-9), 5),
            (killed_and_rebuilt, 200),
            (killed_and_rebuilt, 500),
        )
    ]
    now_s = BEGAN_S + 600 * DAY_S
    whole = report(histories, Terms(), 0.0, now_s, now_s)
    later = report(histories, Terms(), BEGAN_S + 100 * DAY_S, now_s, now_s)
    assert later["total"]["failures"] == 2 and later["years"] == whole["years"]
    assert [(year["met"], year["credit"]) for year in whole["years"]] == [(False, 0.25), (True, 0.0)]
    last = report(histories, Terms(), BEGAN_S + 400 * DAY_S, now_s, now_s)
    assert last["years"] == whole["years"][1:]


def test_contract_can_start_on_a_leap_day() -> None:
    start_s = datetime(2024, 2, 29, tzinfo=UTC).timestamp()
    years = counted(Terms(start_s=start_s), (killed_and_rebuilt, 0), until_days=1)["years"]
    assert [year["from"] for year in years] == ["2024-02-29", "2025-02-28", "2026-02-28"]


def test_only_failures_within_the_report_period_count() -> None:
    histories = [history_of(killed_and_rebuilt(), BEGAN_S + day * DAY_S) for day in range(4)]
    found = report(histories, Terms(), BEGAN_S + 0.5 * DAY_S, BEGAN_S + 2.5 * DAY_S, BEGAN_S + 9 * DAY_S)
    assert found["total"]["failures"] == 2 and found["jobs"]["all"] == 2


def test_lost_node_is_down_until_a_worker_starts_on_it() -> None:
    node = {"about": "node", "node": "n1", "slots": 1}
    victim = {"worker": 1, "rank": 1, "node": "n1", "cause": "node", "step": 1}
    lost = {"number": 1, "cause": "node", "reason": "n1 is lost", "victims": [victim]}
    lines: list[Line] = [
        (1, 0.0, "job", {"job": "a", "world_size": 2}),
        (2, 0.0, "note", node),
        (3, 0.0, "note", {**node, "node": "n2"}),
        (4, 60.0, "incident", lost),
        (5, 61.0, "incident_closed", {**lost, "resolution": "rebuilt"}),
        (6, 70.0, "note", {"about": "worker", "worker": 7, "node": "n1", "slot": 0}),
        (7, 100.0, "end", {"exit_code": 0, "reason": "", "steps": 9}),
    ]
    nodes = read_history(lines, 100.0).nodes
    assert (nodes.member_s, nodes.down_s) == (200.0, 10.0)


STALL = {"about": "stalled_at_stop", "seconds": 90.0}
LAST_SAVE = {"about": "checkpoint", "event": "saved", "step": 5, "seconds": 1.0, "trigger": "stop"}


@pytest.mark.parametrize(
    ("notes", "outcome", "counts"),
    [
        ([], "", False),
        ([STALL], "", True),
        ([STALL, LAST_SAVE], "", False),
        ([], "; the last step could not be saved, and there is no checkpoint", True),
    ],
)
def test_a_stop_hides_neither_a_stall_nor_a_failed_save(
    notes: list[dict], outcome: str, counts: bool
) -> None:
    job = training()
    end = {"exit_code": 143, "reason": f"stopped by SIGTERM{outcome}", "steps": 5, "by": "stop"}
    job.past += [*(Persist(kind="note", body=note) for note in notes), Persist(kind="end", body=end)]
    found = only(job)
    assert (found.counted, found.supported, found.resolved) == (counts, True, False)
