"""A symptom that may pass excludes no machine, and restricts its slot or node only for a while."""

from dataclasses import replace

import pytest

from keepstep.config.policy_file import check_policy, write_policy
from keepstep.core.actions import CheckSpare, ExcludeMachine, KillWorker, MeasureLink
from keepstep.core.events import (
    AgentLost,
    DrainRequested,
    HeartbeatMissed,
    HeartbeatResumed,
    LeaveAnnounced,
    LinkMeasured,
    SignalSeen,
    SpareChecked,
    StateDescribed,
    UndrainRequested,
    WorkerExited,
    WorkerIdle,
)
from keepstep.core.job.failures.worker_loss import member_lost
from keepstep.core.job.scheduling.probation import GROWTH, MEMORY_S
from keepstep.core.job.scheduling.spare_checks import RETEST_S
from keepstep.core.policy.rules import PROBATION_S, Policy
from keepstep.core.state.incident import SUSPICION
from keepstep.core.types import StatePart
from keepstep.exit_codes import EXIT_GPU_BUSY
from tests.unit.core.cluster import cluster, gpu_cluster
from tests.unit.core.harness import of
from tests.unit.core.job.scheduling.test_exclusions import is_restricted, slurm_says, xid
from tests.unit.core.job.scheduling.test_node_groups import (
    MOVED,
    UNMOVED,
    crash,
    layout,
    restart_controller,
    settle,
)


def warning(source, kind, **more):
    return SignalSeen(node="b", source=source, kind=kind, severity="warn", **more)


SLOW = warning("straggler", "slow_rank", slot=0, value=1.5)
HOT = warning("nvml", "temperature", slot=0, value=91, limit=87)
THROTTLED = warning("nvml", "clocks_thermal", slot=0, value=1)
FLAPS = warning("infiniband", "link_downed", device="mlx5_0:1")
PORT_ERRORS = warning("infiniband", "port_errors", device="mlx5_0:1")
LOSS = warning("network", "uplink_loss", value=0.05)


def running(nodes="abs", **config):
    return cluster(dict.fromkeys(nodes, 1), world_size=2, shards="xx", exclusions_dir="record", **config)


def repeat(job, signal, seconds=40):
    for _ in range(int(seconds / 5)):
        job.advance_time(5)
        job.send(signal)


def show(job, signal, seconds=40):
    """Repeat a signal, and return the layout that results."""
    repeat(job, signal, seconds)
    return settle(job)


def wait(job, seconds):
    job.advance_time(seconds)
    return settle(job)


def spare_nodes(job):
    return "".join(spare.node for spare in job.machine.state.spares())


def has_penalty(job):
    groups = job.machine.state.node_groups
    is_avoided = any(groups.avoids(place, job.now_s) for place in groups.avoided_until_s)
    return is_avoided or is_restricted(job) or bool(of(ExcludeMachine, job.past))


def periods_s(job):
    return [note["period_s"] for note in job.persisted("note") if note["about"] == "probation"]


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    "signal", [SLOW, HOT, THROTTLED, FLAPS, PORT_ERRORS, LOSS], ids=lambda signal: signal.kind
)
def test_passing_symptom_migrates_the_rank_without_a_lasting_penalty(signal, restarts):
    job = running()
    assert show(job, signal) == "as"
    assert spare_nodes(job) == ("" if signal.slot is None else "b")
    if restarts:
        restart_controller(job)
    assert has_penalty(job)
    assert wait(job, PROBATION_S) == "as"
    if restarts:
        restart_controller(job)
    assert not has_penalty(job)
    assert spare_nodes(job) == "b"


@pytest.mark.parametrize("signal", [HOT, FLAPS, LOSS], ids=lambda signal: signal.kind)
def test_probation_lasts_as_long_as_its_symptom(signal):
    job = running()
    show(job, signal)
    show(job, signal, 3 * PROBATION_S)
    assert has_penalty(job)
    assert periods_s(job) == [PROBATION_S]


def test_slot_is_cleared_at_once_if_its_rank_stays_slow():
    job = running()
    show(job, SLOW)
    assert show(job, replace(SLOW, node="s")) == "as"
    assert not has_penalty(job)


def test_rank_does_not_exchange_one_hot_gpu_for_another():
    job = running()
    show(job, HOT)
    show(job, replace(THROTTLED, node="a"))
    assert wait(job, PROBATION_S / 2) == "as"
    assert job.machine.state.moves.by_rank[0].waits == "a spare"


def test_failed_rank_uses_an_avoided_spare_only_if_there_is_no_other():
    for nodes, expected in (("abs", "sb"), ("abst", "tb")):
        job = running(nodes)
        show(job, replace(HOT, node="s"))
        assert crash(job, 0) == expected


def test_requested_drain_may_use_an_avoided_spare():
    job = running()
    show(job, HOT)
    job.send(DrainRequested(node="a", reason="new fan"))
    assert wait(job, PROBATION_S / 2) == "bs"


def test_node_on_probation_is_a_last_resort():
    job = running()
    show(job, FLAPS)
    job.send(AgentLost(node="a", reason="gone"))
    assert settle(job) == "bs"


@pytest.mark.parametrize("signal", [HOT, FLAPS], ids=lambda signal: signal.kind)
@pytest.mark.parametrize("has_fault", [False, True])
def test_migration_without_a_target_outlasts_its_symptom_only_for_a_fault(signal, has_fault):
    job = running("ab")
    show(job, signal)
    assert job.machine.state.moves.by_rank
    if has_fault:
        job.send(xid("b", 74))
    wait(job, PROBATION_S)
    assert bool(job.machine.state.moves.by_rank) == has_fault
    assert bool(of(ExcludeMachine, job.past)) == has_fault


@pytest.mark.parametrize("has_fault", [False, True])
def test_migration_whose_source_never_answers_outlasts_its_symptom_only_for_a_fault(has_fault):
    """In transparent mode, a source answers only once it has a snapshot."""
    job = running()
    repeat(job, SLOW)
    assert job.machine.state.moves.targets()
    if has_fault:
        job.send(xid("b", 74))
    job.advance_time(PROBATION_S + 1)
    assert bool(job.machine.state.moves.targets()) == has_fault
    assert not of(KillWorker, job.past)


def test_rank_returns_to_a_really_slow_gpu_only_a_few_times_a_week():
    job = gpu_cluster({"s": 1}, policy=Policy(moves_per_rank_per_hour=100))
    while job.now_s < 7 * 86_400:
        assert layout(job) == UNMOVED
        show(job, SLOW)
        assert wait(job, PROBATION_S / 2) == "a" * 8 + "s" + "b" * 7
        wait(job, periods_s(job)[-1])
    assert len(periods_s(job)) == 6
    wait(job, MEMORY_S)
    show(job, SLOW)
    assert periods_s(job)[-1] == PROBATION_S


def test_spare_node_is_complete_again_after_a_node_group_has_left_a_hot_gpu():
    job = gpu_cluster({"s": 8})
    assert show(job, replace(HOT, node="a")) == MOVED
    assert spare_nodes(job) == "a" * 8


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("signal", [HOT, FLAPS], ids=lambda signal: signal.kind)
@pytest.mark.parametrize("is_earlier", [False, True])
@pytest.mark.parametrize(
    "event",
    [xid("b", 74), xid("b", 79), slurm_says("b", "warn"), DrainRequested(node="b", reason="new fan")],
    ids=["slot", "node", "scheduler", "user"],
)
def test_another_restriction_outlasts_a_probation(event, is_earlier, signal, restarts):
    job = running()
    if is_earlier:
        job.send(event)
    show(job, signal)
    if not is_earlier:
        show(job, event, 45)
    if restarts:
        restart_controller(job)
    wait(job, 2 * PROBATION_S)
    assert is_restricted(job)
    assert spare_nodes(job) == ""


@pytest.mark.parametrize(
    "events", [[UndrainRequested(node="b")], [slurm_says("b", "warn"), slurm_says("b", "info")]]
)
def test_user_or_scheduler_can_end_a_drain_early(events):
    job = running()
    show(job, FLAPS)
    for event in events:
        job.send(event)
    assert not has_penalty(job)


def test_own_rule_without_a_probation_excludes_until_the_slot_is_cleared():
    policy, _ = check_policy(write_policy(Policy()).replace(f"probation_s = {PROBATION_S}\n", ""))
    job = running(policy=policy)
    show(job, SLOW)
    wait(job, 2 * PROBATION_S)
    assert of(ExcludeMachine, job.past)
    assert spare_nodes(job) == ""
    show(job, replace(SLOW, node="s"))
    assert spare_nodes(job) == "b"


def test_dry_run_begins_no_probation():
    job = running(policy=Policy(dry_run=True))
    assert show(job, HOT) == "ab"
    assert not has_penalty(job)


@pytest.mark.parametrize("value", ["-1", "inf", '"soon"'])
def test_invalid_probation_is_rejected(value):
    _, [error] = check_policy(f'[[rule]]\nname = "x"\naction = "drain"\nprobation_s = {value}\n')
    assert error.line == 4
    assert "probation_s" in error.text


# ---- spares' checks ------------------------------------------------------------------------------


def pass_test(job, free_bytes=0):
    [spare] = job.machine.state.spares()
    job.send(SpareChecked(worker=spare.number, ok=True, free_bytes=free_bytes))


def time_out(job):
    pass_test(job)
    job.advance_time(job.machine.config.spare_check_s + job.machine.config.spare_check_timeout_s + 1)


def measure_slow_link(job):
    pass_test(job)
    for peer in "ab":
        job.send(LinkMeasured(node="s", to=peer, bytes_per_s=1))


def lack_memory(job):
    job.send(WorkerIdle(worker=job.machine.state.spares()[0].number, readiness="warm"))
    part = StatePart(part="parameters", identity="p", tensors=1, bytes=1000)
    for rank in range(2):
        job.send(StateDescribed(worker=rank, rank=rank, step=2, shard="x", place="", parts=(part,)))
    pass_test(job, free_bytes=1)


@pytest.mark.parametrize("fail", [time_out, measure_slow_link, lack_memory])
def test_slot_returns_after_checks_that_prove_no_fault(fail):
    job = running()
    for spares in ("s", ""):
        fail(job)
        settle(job)
        assert spare_nodes(job) == spares
    restart_controller(job)
    assert is_restricted(job)
    wait(job, GROWTH * RETEST_S)
    assert spare_nodes(job) == "s"
    assert not has_penalty(job)
    assert not job.machine.state.members.failed_checks["s", 0]


@pytest.mark.parametrize(("between_ranks", "is_kept"), [(4_000_000, True), (4_100_000, False), (0, False)])
def test_slow_spare_is_kept_only_if_the_ranks_links_are_as_slow(between_ranks, is_kept):
    job = running()
    pass_test(job)
    [reference] = of(MeasureLink, job.send(LinkMeasured(node="s", to="a", bytes_per_s=1_000_000)))
    assert (reference.node, reference.to) == ("a", "b")
    [second] = of(MeasureLink, job.send(LinkMeasured(node="a", to="b", bytes_per_s=between_ranks)))
    assert second.node == "s"
    actions = job.send(LinkMeasured(node="s", to=second.to, bytes_per_s=1_000_000))
    assert bool(of(KillWorker, actions)) != is_kept
    assert not job.machine.state.spare_pool.links.slow


def test_link_is_measured_again_soon():
    job = running()
    measure_slow_link(job)
    settle(job)
    pass_test(job)
    assert of(MeasureLink, job.advance_time(RETEST_S))


def test_checks_during_an_outage_are_repeated_afterwards():
    job = running(spare_check_s=10, spare_check_timeout_s=5)
    pass_test(job)
    assert of(CheckSpare, job.advance_time(11))
    job.send(HeartbeatMissed(node="s", silent_s=1.0))
    for peer in "ab":
        job.send(LinkMeasured(node="s", to=peer, bytes_per_s=1))
    job.advance_time(8)
    assert of(CheckSpare, job.send(HeartbeatResumed(node="s")))
    assert not of(KillWorker, job.past)


# ---- suspected ranks -----------------------------------------------------------------------------


@pytest.mark.parametrize(("symptom", "layouts"), [("stopped", [UNMOVED, MOVED]), ("stalled", [MOVED])])
def test_slot_of_a_suspected_rank_is_avoided_only_for_a_probation(symptom, layouts):
    job = gpu_cluster({"s": 8})
    state = job.machine.state
    for expected in layouts:
        worker = state.members.workers[job.generation.ranks[3]]
        member_lost(state, worker, "suspicion", "is considered failed", job.now_s, None)
        state.incident.evidence[SUSPICION] = {"symptom": symptom}
        state.kill(worker.number, symptom)
        assert settle(job) == expected
    wait(job, PROBATION_S)
    assert not has_penalty(job)


def test_gpu_that_is_busy_after_an_abort_is_only_suspected():
    job = gpu_cluster({"s": 8})
    job.send(WorkerExited(worker=job.generation.ranks[3], status=EXIT_GPU_BUSY))
    assert [victim.cause for victim in job.machine.state.incident.victims] == ["suspicion"]
    assert settle(job) == MOVED
    wait(job, PROBATION_S)
    assert not has_penalty(job)


def test_measurements_of_several_slow_spares_come_to_an_end():
    job = running("abst")
    pending = [MeasureLink(node=node, to="a") for node in "st"]
    measured = []
    while pending and len(measured) < 50:
        link = min(pending, key=lambda link: link.node != "a")  # the ranks' link answers first
        pending.remove(link)
        measured.append(link.node)
        pending += of(MeasureLink, job.send(LinkMeasured(node=link.node, to=link.to, bytes_per_s=1_000_000)))
    assert (measured.count("s"), measured.count("t")) == (2, 2)
    assert job.machine.state.spare_pool.links.good == {"s", "t"}


def test_node_on_probation_that_shuts_down_is_leaving():
    job = running()
    show(job, FLAPS)
    job.send(LeaveAnnounced(node="b", reason="SIGTERM"))
    assert job.machine.snapshot()["leaving"] == ["b"]
