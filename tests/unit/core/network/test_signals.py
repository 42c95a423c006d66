"""Network findings drain a node only when that helps, alert once otherwise, and steer the choice of spares."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from keepstep.core.accounting.health_warnings import Meaning, meaning_of
from keepstep.core.actions import Persist, StartWorker
from keepstep.core.events import AgentJoined, MigrationRequested, NetworkRated, Progressed, WorkerIdle
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.core.network.confirmation import FindingTracker
from keepstep.core.network.findings import Component, Device, FabricLink, NetworkFinding, Symptom
from keepstep.core.network.signals import MAX_DETAIL_CHARS, NetworkSignals, impairments
from keepstep.core.policy.engine import signal_body
from keepstep.core.policy.rules import DEFAULT_RULES, Policy
from tests.unit.core.harness import Job, of

LEAF0, LEAF1, LEAF2, SPINE = (Device(name, "switch") for name in ("leaf0", "leaf1", "leaf2", "spine"))
LEAVES = {"n0": LEAF0, "n1": LEAF0, "s0": LEAF1, "s1": LEAF2}
SWITCHES = {name: (leaf,) for name, leaf in LEAVES.items()}
WINDOW_S = 2.0


def up(host: str) -> FabricLink:
    return FabricLink(Device(host, "host"), LEAVES[host])


def down(host: str) -> FabricLink:
    return FabricLink(LEAVES[host], Device(host, "host"))


def finding(
    component: Component, symptom: Symptom = "loss", value: float = 0.02, **more: Any
) -> NetworkFinding:
    evidence = {"score": 50.0, "flows": 48, "bad_flows": 20, "probes": 2000, "lost": 40}
    return NetworkFinding(
        component=component, symptom=symptom, value=value, **evidence, **{"hosts": (*LEAVES,), **more}
    )


class MonitoredJob(Job):
    """Ranks on n0 and n1, and a slot on each of `spare_nodes`. The first `spares` of those hold hot spares."""

    def __init__(self, spare_nodes: Sequence[str] = ("s0", "s1"), spares: int | None = None, **config: Any):
        spares = len(spare_nodes) if spares is None else spares
        super().__init__(JobMachine(JobConfig(world_size=2, spares=spares, nodes=2, **config)))
        self.signals, self.nodes = NetworkSignals(), ["n0", "n1", *spare_nodes]
        for name in reversed(self.nodes):
            self.send(AgentJoined(node=name, slots=1, labels={"keepstep": "spare"} if name[0] == "s" else {}))
        for worker in range(2 + spares):
            self.send(WorkerIdle(worker=worker, readiness="warm"))
        self.advance_time(1.0)
        self.send(Progressed(worker=0, generation=0, step=5, published=5))
        for worker in range(2, 2 + spares):
            self.send(WorkerIdle(worker=worker, readiness="hot"))

    def observe(self, *findings: NetworkFinding, windows: int = 10) -> None:
        for _ in range(windows):
            self.send(NetworkRated(impaired=impairments(findings, SWITCHES)), WINDOW_S)
            for signal in self.signals.update(findings, self.nodes):
                self.send(signal)

    def decisions(self) -> list[tuple[str, str]]:
        return [(note["rule"], note["did"]) for note in self.persisted("note") if note["about"] == "policy"]

    def drained(self) -> list[str]:
        return list(self.machine.state.moves.draining)

    def target(self, rank: int) -> str:
        state = self.machine.state
        return state.members.workers[state.moves.by_rank[rank].target].node

    def replace_rank_1(self) -> str:
        self.die(self.generation.ranks[1])
        self.advance_time(0.1)
        return self.machine.state.node_of_rank(1)


@pytest.mark.parametrize(
    "found",
    [
        finding(up("n1")),
        finding(down("n1")),
        finding(up("n1"), "corruption"),
        finding(Device("n1", "host"), alternatives=(up("n1"), down("n1"))),
    ],
)
def test_a_bad_uplink_drains_its_host_once(found: NetworkFinding) -> None:
    job = MonitoredJob()
    job.observe(found, windows=400)
    assert job.decisions() == [("network-uplink", "drain")]
    assert job.drained() == ["n1"] and job.target(1) == "s0"


@pytest.mark.parametrize(("lossy_windows", "drained"), [(2, []), (3, ["n1"])])
def test_an_outage_across_the_end_of_one_long_window_drains_nothing(
    lossy_windows: int, drained: list
) -> None:
    job, confirmation = MonitoredJob(), FindingTracker()
    for window in range(5):
        job.observe(*confirmation.update([finding(up("n1"))] if window < lossy_windows else []), windows=1)
        job.advance_time(7.0)
    assert job.drained() == drained


def test_a_network_that_the_job_does_not_use_only_alerts() -> None:
    job, unused = MonitoredJob(), finding(up("n1"), network="eth0", used=False)
    job.observe(unused)
    assert job.decisions() == [("network-unused", "alert")] and "on eth0: n1 -> leaf0" in job.log_text()
    assert not job.drained() and not impairments([unused], SWITCHES)


def test_brief_losses_do_not_add_up_to_a_drain() -> None:
    job = MonitoredJob()
    for _ in range(5):
        job.observe(finding(up("n1")), windows=2)
        job.observe(windows=1)
    assert not job.decisions()


@pytest.mark.parametrize(
    ("found", "decisions"),
    [
        (finding(up("n1"), "congestion", 0.2), []),
        (finding(up("n1"), "delay", 0.01), [("others", "alert")]),
        (finding(up("n1"), value=0.0005), [("others", "alert")]),
        (finding(up("n1"), alternatives=(down("n0"),)), [("network-fabric", "alert")]),
        (finding(up("n1"), alternatives=(LEAF0,)), [("network-fabric", "alert")]),
        (finding(FabricLink(Device("n0", "host"), Device("n1", "host"))), [("network-fabric", "alert")]),
    ],
)
def test_harmless_or_ambiguous_findings_drain_nothing(found: NetworkFinding, decisions: list) -> None:
    job = MonitoredJob()
    job.observe(found)
    assert (job.decisions(), job.drained()) == (decisions, [])


def test_each_fabric_fault_raises_one_alert_that_lists_the_hosts() -> None:
    job, link = MonitoredJob(), FabricLink(LEAF0, SPINE)
    job.observe(finding(link, hosts=("s0", "n1", "n0")))
    assert "on leaf0 -> spine, seen by network" in job.log_text() and "affects n0, n1, s0" in job.log_text()
    job.observe(finding(link, hosts=("n1", "s0")))  # now reported on another node
    assert job.decisions() == [("network-fabric", "alert")]
    job.observe(finding(link), finding(LEAF2))
    assert job.decisions() == [("network-fabric", "alert")] * 2 and not job.drained()


def test_a_restarted_controller_does_not_repeat_a_fabric_alert() -> None:
    job = MonitoredJob()
    job.observe(finding(SPINE))
    state = JobMachine.resume(job.machine.config, of(Persist, job.past)).state
    state.policy.restore(job.now_s)
    assert state.policy.cooldown_until_s == job.machine.state.policy.cooldown_until_s


def test_suspects_that_swap_places_remain_one_alert() -> None:
    job = MonitoredJob()
    job.observe(finding(up("n1"), alternatives=(down("n0"),)))
    job.observe(finding(down("n0"), alternatives=(up("n1"),)))
    assert len(job.decisions()) == 1


def test_the_alert_of_a_large_fleet_counts_the_hosts_that_do_not_fit() -> None:
    hosts = tuple(f"host{number:04}" for number in range(1000))
    (signal,) = NetworkSignals().update([finding(SPINE, hosts=hosts)], hosts)
    assert len(signal.detail) <= MAX_DETAIL_CHARS
    assert signal.detail.count("host") + int(signal.detail.split()[-2]) == len(hosts)


@pytest.mark.parametrize("spare_fault", [up("s0"), FabricLink(SPINE, LEAF1), LEAF1])
def test_a_drain_waits_for_a_better_place(spare_fault: Component) -> None:
    job = MonitoredJob(["s0"])
    job.observe(finding(up("n1")), finding(spare_fault, value=0.015))
    assert not job.drained() and "too few spares and free slots have a better network" in job.log_text()
    job.observe(finding(up("n1")), windows=40)
    assert job.target(1) == "s0"


def test_a_much_smaller_loss_is_a_better_place() -> None:
    job = MonitoredJob(["s0"])
    job.observe(finding(up("n1"), value=0.2), finding(up("s0"), value=0.002))
    assert job.drained() == ["n1"] and job.target(1) == "s0"


def test_two_bad_hosts_do_not_count_on_the_same_spare() -> None:
    job = MonitoredJob()
    job.observe(finding(up("n0")), finding(up("n1")), finding(up("s0")))
    assert job.drained() == ["n0"] and job.target(0) == "s1"


@pytest.mark.parametrize("unit", ["rank", "node"])
@pytest.mark.parametrize(
    "found", [finding(down("s0")), finding(FabricLink(LEAF1, SPINE)), finding(up("s0"), "delay")]
)
def test_recovery_and_migration_avoid_a_spare_behind_a_bad_link(found: NetworkFinding, unit: str) -> None:
    recovering, migrating = MonitoredJob(replace_unit=unit), MonitoredJob(replace_unit=unit)
    recovering.observe(found)
    assert recovering.replace_rank_1() == "s1"
    migrating.observe(found)
    migrating.send(MigrationRequested(rank=1, reason="test", by="user"))
    assert migrating.target(1) == "s1"


def test_a_spare_behind_a_bad_link_is_used_if_there_is_no_other() -> None:
    job = MonitoredJob(["s0"])
    job.observe(finding(up("s0")))
    assert job.decisions() == [("network-uplink", "alert")] and not job.drained()
    assert job.replace_rank_1() == "s0"


def test_a_spare_is_used_normally_once_the_finding_clears() -> None:
    job = MonitoredJob()
    job.observe(finding(up("s0")))
    job.observe(windows=1)
    assert job.replace_rank_1() == "s0"


def test_migration_prefers_a_healthy_free_slot_to_a_hot_spare_behind_a_bad_link() -> None:
    job = MonitoredJob(spares=1)
    job.observe(finding(up("n1")), finding(up("s0")))
    assert job.target(1) == "s1"


def test_a_new_worker_starts_on_a_healthy_free_slot() -> None:
    job = MonitoredJob(spares=0)
    job.observe(finding(LEAF0), finding(up("s0")))
    job.replace_rank_1()
    assert of(StartWorker, job.past)[-1].node == "s1"


def test_a_policy_without_the_network_rules_alerts_once_and_still_avoids_spares() -> None:
    saved = Policy(rules=tuple(rule for rule in DEFAULT_RULES if rule.source != "network"))
    job = MonitoredJob(policy=saved)
    job.observe(finding(up("n1")), finding(LEAF1), finding(up("n0"), "congestion"))
    assert job.decisions() == [("others", "alert")] * 2
    assert job.replace_rank_1() == "s1"


def test_a_dry_run_drains_nothing() -> None:
    job = MonitoredJob(policy=Policy(dry_run=True))
    job.observe(finding(up("n1")))
    assert "would drain n1" in job.log_text() and not job.drained()


@pytest.mark.parametrize(
    ("symptom", "meaning"),
    [("loss", Meaning.FAULT), ("delay", Meaning.UNCLEAR), ("congestion", Meaning.UNCLEAR)],
)
def test_only_loss_counts_as_a_fault_whatever_the_hosts_are_called(
    symptom: Symptom, meaning: Meaning
) -> None:
    (signal,) = NetworkSignals().update([finding(up("n1"), symptom)], LEAVES)
    for name in ("maintenance-1", "broken-1"):
        assert meaning_of(signal_body(replace(signal, detail=name))) is meaning
