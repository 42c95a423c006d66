"""A rank's failure is not blamed on the GPUs of its peers, nor an Xid on the worker that came after it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from keepstep.core.accounting.classify import Cause, classify
from keepstep.core.accounting.job_history import read_history
from keepstep.core.actions import Persist
from keepstep.core.events import AgentLost, ScriptFailed, SignalSeen, WorkerIdle
from keepstep.core.job.failures.peer_faults import SIGNAL_DELAY_S, TEARDOWN_S
from keepstep.core.policy.engine import RETRY_S
from keepstep.core.policy.rules import DEFAULT_RULES, Policy, PolicyAction, Rule
from keepstep.core.policy.xids import severity_of_xid
from keepstep.core.state.membership import WorkerStage
from keepstep.exit_codes import EXIT_PEER_LOST
from tests.unit.core.accounting.test_guarantee import lines_of
from tests.unit.core.cluster import gpu_cluster
from tests.unit.core.harness import Job, training
from tests.unit.core.job.scheduling.test_node_groups import MOVED, UNMOVED, restart_controller, settle

CONTAINED = "AcceleratorError: CUDA error: Invalid access of peer GPU memory over nvlink or a hardware error"
ECC = "AcceleratorError: CUDA error: uncorrectable ECC error encountered"
PEERS = (0, 1, 2, 4, 5, 6, 7)  # of rank 3
# A site that distrusts every GPU with an error code.
STRICT = Policy(
    rules=(
        Rule(name="any-xid", kind="xid", action=PolicyAction.QUARANTINE),
        Rule(name="any-sxid", kind="sxid", action=PolicyAction.DRAIN, quarantine="node"),
        *DEFAULT_RULES,
    )
)


def fail(job: Job, rank: int, summary: str = CONTAINED) -> None:
    worker = job.generation.ranks[rank]
    job.send(ScriptFailed(worker=worker, step=5, summary=summary, traceback="", hardware=True))


def kill(job: Job, rank: int = 3) -> None:
    job.die(job.generation.ranks[rank])


def xid(code: int, slot: int, node: str = "a", **more) -> SignalSeen:
    fields = {"source": "nvml", "kind": "xid", "severity": severity_of_xid(code), **more}
    return SignalSeen(node=node, slot=slot, code=code, **fields)


def sxid(code: int, severity: str) -> SignalSeen:
    return SignalSeen(node="a", source="kernel", kind="sxid", code=code, severity=severity)


def restricted(job: Job) -> set[int]:
    """Return the slots of node a that are avoided, quarantined or drained."""
    state = job.machine.state
    return {
        slot
        for slot in range(8)
        if state.node_groups.avoids(("a", slot), job.now_s)
        or ("a", slot) in state.members.quarantined
        or "a" in state.moves.draining
    }


def start_replacements(job: Job) -> None:
    """Let the next generation begin, but not resume."""
    number = job.generation.number
    for _ in range(8):
        job.advance_time(0.5)
        if job.generation.number > number:
            return
        for worker in reversed(job.machine.state.members.alive()):
            if worker.stage is WorkerStage.ENDING:
                job.die(worker.number)
            elif worker.stage is WorkerStage.STARTING:
                job.send(WorkerIdle(worker=worker.number, readiness="warm"))
    raise AssertionError(job.log_text())


def add_xid_to_evidence(job: Job, code: int) -> None:
    nodes = [{"node": "a", "notable": [f"NVRM: Xid (PCI:0000:3b:00): {code}, pid=7"]}]
    job.past.append(Persist(kind="note", body={"about": "evidence", "incident": 1, "nodes": nodes}))


def causes(job: Job) -> list[Cause]:
    return [classify(record).cause for record in read_history(lines_of(job), job.now_s).failures]


PEER_ERRORS = {
    "contained": fail,
    "after_abort": lambda job, rank: job.die(job.generation.ranks[rank], EXIT_PEER_LOST),
    "remote": lambda job, rank: fail(job, rank, "DistBackendError: ncclRemoteError: remote process exited"),
}


@pytest.mark.parametrize("reports_before_death", [0, 3, len(PEERS)])
@pytest.mark.parametrize("form", PEER_ERRORS)
def test_kill_is_the_only_cause_however_often_it_breaks_the_same_peers(form, reports_before_death) -> None:
    job = gpu_cluster({}, max_restarts=100)
    for victim in (3, 4):
        peers = [rank for rank in range(8) if rank != victim]
        for rank in peers[:reports_before_death]:
            PEER_ERRORS[form](job, rank)
        kill(job, victim)
        for rank in peers[reports_before_death:]:
            PEER_ERRORS[form](job, rank)
        assert settle(job) == UNMOVED and not restricted(job)
    incidents = job.persisted("incident_closed")
    assert [(incident["cause"], incident["rank"]) for incident in incidents] == [("death", 3), ("death", 4)]
    assert causes(job) == [Cause.HOST, Cause.HOST]


def test_kill_and_its_peers_use_one_restart_of_an_explicit_limit() -> None:
    job = gpu_cluster({}, max_restarts=1)
    kill(job)
    for rank in PEERS:
        fail(job, rank)
    assert settle(job) == UNMOVED and job.machine.state.restarts.counted == 1


def test_node_that_is_lost_after_its_peers_were_replaced_explains_them() -> None:
    job = gpu_cluster({"s": 8})
    fail(job, 3)
    start_replacements(job)
    job.send(AgentLost(node="b", reason="power"))
    assert settle(job) == "a" * 8 + "s" * 8 and not restricted(job)
    assert [incident["cause"] for incident in job.persisted("incident_closed")] == ["node"]


def test_restarted_controller_knows_which_victims_followed() -> None:
    job = gpu_cluster({"s": 8})
    for victim in (3, 4):
        kill(job, victim)
        fail(job, 5)
        restart_controller(job)
    assert settle(job) == UNMOVED and not restricted(job)


@pytest.mark.parametrize("is_reported_first", [True, False])
def test_gpu_that_failed_first_is_blamed_alone(is_reported_first) -> None:
    job = gpu_cluster({"s": 8}, max_restarts=100)
    for rank in (3, *PEERS) if is_reported_first else (*PEERS, 3):
        fail(job, rank, ECC if rank == 3 else CONTAINED)
    assert settle(job) == MOVED and restricted(job) == {3}
    assert job.persisted("incident_closed")[0]["rank"] == 3
    assert causes(job)[0] is Cause.HARDWARE


@pytest.mark.parametrize(("ranks", "blamed"), [((3,), {3}), ((3, 4), set())])
def test_unexplained_error_blames_a_gpu_only_if_it_was_alone(ranks, blamed) -> None:
    job = gpu_cluster({"s": 8})
    for rank in ranks:
        fail(job, rank)
    settle(job)
    assert restricted(job) == blamed and causes(job) == [Cause.HARDWARE]


def test_replacement_that_fails_alike_without_a_cause_goes_elsewhere() -> None:
    job = gpu_cluster({"s": 8})
    kill(job)
    fail(job, 4)
    start_replacements(job)
    fail(job, 4)
    assert settle(job) == MOVED and restricted(job) == {4}


def test_second_kill_in_a_recovery_explains_the_replacements_too() -> None:
    job = gpu_cluster({"s": 8})
    kill(job)
    fail(job, 4)
    start_replacements(job)
    fail(job, 4)
    kill(job, 5)
    assert settle(job) == UNMOVED and not restricted(job)


@pytest.mark.parametrize("policy", [Policy(), STRICT], ids=["default", "strict"])
@pytest.mark.parametrize("is_recovered", [False, True])
def test_xids_after_a_kill_restrict_nothing(policy, is_recovered) -> None:
    job = gpu_cluster({"s": 8}, policy=policy)
    kill(job)
    if is_recovered:
        settle(job)
    for signal in (
        *(xid(code, slot) for code in (94, 108, 137, 145) for slot in range(8)),
        sxid(12028, "warn"),
    ):
        job.send(signal)
    assert settle(job) == UNMOVED and not restricted(job)
    [incident] = job.persisted("incident_closed")
    assert len(incident["victims"]) == 1 and "follows the failure of rank 3" in job.log_text()
    assert not job.machine.state.exclusions.by_machine


@pytest.mark.parametrize(
    ("signal", "after_s", "blamed"),
    [
        (xid(94, 4), TEARDOWN_S + 1, {4}),
        (xid(94, 4, age_s=40.0), TEARDOWN_S + 1, set()),
        (xid(48, 4), 0, {4}),
        (xid(145, 4, severity="critical"), 0, {4}),
        (sxid(12020, "critical"), 0, set(range(8))),
    ],
)
def test_late_or_fatal_signal_is_not_excused(signal, after_s, blamed) -> None:
    job = gpu_cluster({"s": 8}, policy=STRICT)
    kill(job)
    settle(job)
    job.advance_time(after_s)
    job.send(signal)
    assert restricted(job) == blamed


def test_kill_does_not_excuse_a_node_without_victims() -> None:
    job = gpu_cluster({"s": 8}, policy=STRICT)
    kill(job, 11)
    job.send(xid(94, 4))
    assert restricted(job) == {4}


def test_xid_of_the_gpu_that_failed_first_is_acted_on() -> None:
    job = gpu_cluster({"s": 8}, policy=STRICT)
    fail(job, 3, ECC)
    for slot in (3, 4):
        job.send(xid(94, slot))
    assert list(job.machine.state.members.quarantined) == [("a", 3)]


def test_xid_that_overtakes_the_death_does_not_make_it_a_hardware_failure() -> None:
    job = gpu_cluster({"s": 8})
    job.send(xid(94, 4))
    kill(job)
    assert settle(job) == UNMOVED and not restricted(job)
    assert causes(job) == [Cause.HOST]


@pytest.mark.parametrize(
    ("status", "has_peer_failed", "code", "cause"),
    [
        (-9, False, 94, Cause.HOST),
        (-11, True, 145, Cause.UNKNOWN),
        (-11, False, 94, Cause.HARDWARE),
        (-9, True, 48, Cause.HARDWARE),
    ],
)
def test_guarantee_ignores_only_the_xids_that_follow(status, has_peer_failed, code, cause) -> None:
    job = gpu_cluster({"s": 8})
    job.die(3, status)
    if has_peer_failed:
        fail(job, 4)
    settle(job)
    add_xid_to_evidence(job, code)
    assert causes(job) == [cause]


def test_guarantee_does_not_ignore_the_xids_if_every_victim_may_have_followed() -> None:
    job = gpu_cluster({"s": 8})
    for rank in (3, 4):
        PEER_ERRORS["after_abort"](job, rank)
    settle(job)
    add_xid_to_evidence(job, 145)
    assert causes(job) == [Cause.HARDWARE]


# ---- signals about a process ----


def replaced_after_own_error() -> Job:
    """Return a job whose rank 3 has just started again on its slot. No failure of a peer excuses its Xids."""
    job = gpu_cluster({"s": 8})
    fail(job, 3)
    start_replacements(job)
    job.resume_all(6)
    return job


def is_rank_running(job: Job, rank: int) -> bool:
    return job.machine.state.members.workers[job.generation.ranks[rank]].active


@pytest.mark.parametrize(
    ("signal", "after_s", "is_killed"),
    [
        (xid(94, 3), 0, False),
        (xid(94, 3), SIGNAL_DELAY_S + 1, True),
        (xid(94, 3, age_s=100.0), 90, False),
        (xid(94, 4), 0, True),
        (xid(48, 3), 0, True),
    ],
)
def test_xid_of_a_process_kills_only_a_worker_that_ran_then(signal, after_s, is_killed) -> None:
    job = replaced_after_own_error()
    job.advance_time(after_s)
    job.send(signal)
    assert is_rank_running(job, signal.slot) != is_killed


def test_old_xid_does_not_hide_the_successors_own() -> None:
    job = replaced_after_own_error()
    job.send(xid(94, 3))
    assert "may concern the slot's previous worker" in job.log_text()
    job.advance_time(RETRY_S + 1)
    job.send(xid(94, 3))
    assert not is_rank_running(job, 3)


@pytest.mark.parametrize(("quarantine", "is_killed"), [("none", False), ("slot", True)])
def test_xid_that_waits_for_a_long_restart_keeps_its_time(quarantine, is_killed) -> None:
    rule = Rule(name="own", kind="xid", codes=(31,), action=PolicyAction.REBUILD, quarantine=quarantine)
    job = training(world_size=2, spares=1, policy=replace(Policy(), rules=(rule,)))
    job.die(0)
    job.die(1)
    job.advance_time(1)
    assert job.machine.state.lifecycle.restarting
    job.send(xid(31, 1, node="here"))
    job.advance_time(10 * SIGNAL_DELAY_S)
    settle(job)
    [decision] = [note for note in job.persisted("note") if note["about"] == "policy"]
    assert (decision["did"] == "rebuild") == is_killed
