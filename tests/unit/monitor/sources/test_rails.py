"""Faults of nodes with several rails, from sysfs through the controller's comparison to the default policy."""

from __future__ import annotations

import pytest

from keepstep.controller.health import HealthMonitor
from keepstep.core.detection.ports import FEW_NODES, PortComparison
from keepstep.core.devices import GpuIdentity
from keepstep.core.events import SignalSeen
from keepstep.core.policy.engine import AffectedRanks, PolicyEngine
from keepstep.core.policy.rules import Policy
from keepstep.inputs.nccl import nccl_settings
from keepstep.monitor.network.paths.ibnetdiscover import parse_ibnetdiscover
from keepstep.monitor.source import Place
from keepstep.monitor.sources import infiniband, rdma_ports
from tests.support.ibnetdiscover import guid_of, ibnetdiscover
from tests.support.rdma import Adapters

HALF, DOWN = "200 Gb/sec (2X NDR)", "1: DOWN"


@pytest.fixture(autouse=True)
def plain_machine(monkeypatch, tmp_path):
    monkeypatch.setattr(infiniband, "cards", tuple)
    monkeypatch.setattr("keepstep.inputs.nccl.SYSTEM_FILE", tmp_path / "nccl.conf")


class Fleet:
    """Each rail has a leaf for every two nodes. `traffic` has the counters' increases by node and rail."""

    def __init__(self, folder, nodes=3, rails=3, slots=8, **environ):
        self.nodes = [Adapters(folder / str(node), f"n{node}", rails) for node in range(nodes)]
        self.sources = [
            infiniband.InfinibandSource(Place(f"n{node}", slots), adapters.root, environ)
            for node, adapters in enumerate(self.nodes)
        ]
        self.traffic = {(n, r): {"port_xmit_packets": 10**7} for n in range(nodes) for r in range(rails)}
        leaves = {}
        for node, rail in self.traffic:
            leaves.setdefault(f"rail{rail}-leaf{node // 2}", []).append(f"n{node} HCA-{rail}")
        self.engine, self.health = PolicyEngine(Policy()), HealthMonitor(Policy(), dict, [].append)
        self.health.ports.locate = parse_ibnetdiscover(
            "", enumerate(ibnetdiscover(leaves).split("\n"))
        ).switch_port
        self.now_s, self.reasons = 0.0, ""

    def run(self, polls=6):
        """Return the action, node, device and kind of each decision."""
        found = []
        for _ in range(polls):
            for (node, rail), increases in self.traffic.items():
                self.nodes[node].count(rail, **increases)
            for node, source in enumerate(self.sources):
                if not self.now_s:
                    source.start()
                signals = self.health.ports.revise(f"n{node}", list(source.poll(self.now_s)), self.now_s)
                where = AffectedRanks(ranks=(node,), node_ranks=(node,), job_nodes=len(self.nodes))
                for signal in self.health.record(f"n{node}", signals):
                    if decision := self.engine.judge(signal, where, self.now_s):
                        self.engine.settle(decision, self.now_s)
                        found.append(f"{decision.did} {signal.node} {signal.device} {signal.kind}")
                        self.reasons += f"{decision.reason}\n"
            self.now_s += 10
        return found

    def lose(self, rail):
        """Take a port of the first node down, and return the actions."""
        self.run(2)
        self.nodes[0].set(rail, state=DOWN)
        return {decision.split()[0] for decision in self.run(5)}


@pytest.mark.parametrize(
    ("counter", "increase", "action", "kind"),
    [
        ("port_rcv_errors", 5000, "drain", "port_errors"),
        ("rx_crc_errors", 5000, "drain", "port_errors"),
        ("packet_seq_err", 5000, "alert", "port_retransmits"),
        ("rp_cnp_handled", 10**6, "alert", "port_congestion"),
        ("port_xmit_wait", 2 * 10**8, "alert", "port_xmit_wait"),
    ],
)
def test_bad_port_is_named_with_its_switch_port(tmp_path, counter, increase, action, kind):
    fleet = Fleet(tmp_path)
    fleet.traffic[1, 2][counter] = increase
    assert fleet.run() == [f"{action} n1 mlx5_2/1 {kind}"]
    assert f"{counter} +{increase}" in fleet.reasons and "cabled to rail2-leaf0 port 2" in fleet.reasons


def test_busy_fabric_beside_idle_spare_nodes_is_healthy(tmp_path):
    fleet = Fleet(tmp_path, nodes=4, rails=2)
    for (node, rail), increases in fleet.traffic.items():
        increases.update(rp_cnp_handled=10**6 * (1 + node + rail), packet_seq_err=2000, port_rcv_errors=node)
        if node >= 2:
            increases.clear()
    assert fleet.run() == []


def test_one_burst_of_errors_is_tolerated(tmp_path):
    fleet = Fleet(tmp_path, nodes=1)
    fleet.run(1)
    fleet.nodes[0].count(0, port_rcv_errors=9000)
    assert fleet.run() == []


def test_saturated_counter_is_reported_and_is_no_reference(tmp_path):
    fleet = Fleet(tmp_path, nodes=1, rails=2)
    fleet.nodes[0].set(0, port_xmit_wait=2**32 - 1)
    fleet.traffic[0, 1]["port_xmit_wait"] = 2 * 10**8
    assert fleet.run() == []
    fleet.nodes[0].set(0, port_rcv_errors=65535)
    assert fleet.run() == ["alert n0 mlx5_0/1 counter_saturated"]


@pytest.mark.parametrize("spares", [0, 3])
def test_errors_on_a_whole_rail_drain_nothing(tmp_path, spares):
    fleet = Fleet(tmp_path, nodes=3 + spares, rails=2)
    fleet.health.ports = PortComparison()
    fleet.traffic = {key: increases for key, increases in fleet.traffic.items() if key[0] < 3}
    for node in range(3):
        fleet.traffic[node, 1]["port_rcv_errors"] = 5000
    decisions = fleet.run()
    assert {decision.split()[0] for decision in decisions} == {"alert"}
    assert spares or len(decisions) == 1


@pytest.mark.parametrize(
    ("nodes", "rails", "fault", "reference"),
    [
        (1, 3, {"rate": HALF}, "the node's other ports"),
        (3, 1, {"rate": HALF}, "other nodes"),
        (3, 2, {"state": DOWN}, "other nodes"),
    ],
)
def test_port_that_is_slow_from_boot_alerts(tmp_path, nodes, rails, fault, reference):
    fleet = Fleet(tmp_path, nodes, rails)
    fleet.nodes[0].set(0, **fault)
    assert fleet.run() == ["alert n0 mlx5_0/1 port_rate"]
    assert f"400 Gb/s on {reference}" in fleet.reasons


@pytest.mark.parametrize("port", [{"rate": HALF}, {"state": DOWN}])
def test_extra_port_that_is_alike_on_all_nodes_is_healthy(tmp_path, port):
    fleet = Fleet(tmp_path, slots=2)
    for adapters in fleet.nodes:
        adapters.set(2, **port)
    assert fleet.run(2) == []


def test_large_job_finds_its_slow_port():
    comparison, slow = PortComparison(), set()
    for now_s in (0.0, 10.0):
        for node in map(str, range(2 * FEW_NODES)):
            rate = {"kind": "port_rate", "device": "mlx5_0/1", "value": 200.0 if node == "0" else 400.0}
            signal = SignalSeen(node=node, source="infiniband", severity="info", **rate)
            slow |= {
                item.node for item in comparison.revise(node, [signal], now_s) if item.severity == "warn"
            }
    assert slow == {"0"}


def test_failed_leaf_is_one_alert_until_only_one_port_stays_down(tmp_path):
    fleet = Fleet(tmp_path, nodes=6, rails=1)
    fleet.run(2)
    for node in (2, 3):
        fleet.nodes[node].set(0, state=DOWN)
    assert fleet.run() == ["alert n3 rail0-leaf1 switch_ports"]
    fleet.nodes[3].set(0, state="4: ACTIVE")
    assert fleet.run(10) == ["drain n2 mlx5_0/1 port_state"]


@pytest.mark.parametrize(
    ("options", "port", "expected"),
    [
        ({}, {}, {"drain"}),
        ({"NCCL_IB_HCA": "^mlx5_2"}, {}, set()),
        ({"NCCL_IB_DISABLE": "1"}, {}, set()),
        ({"NCCL_IB_DISABLE": "1", "GLOO_SOCKET_IFNAME": "ib2"}, {}, {"alert"}),
        ({}, {"link_layer": "Ethernet"}, {"alert"}),
        ({}, {"rate": "100 Gb/sec (4X EDR)"}, {"alert"}),
        ({"slots": 2, "NCCL_IB_HCA": "mlx5"}, {}, {"alert"}),
        ({"slots": 2, "NCCL_IB_HCA": "=mlx5_0,mlx5_1,mlx5_2:1"}, {}, {"drain"}),
    ],
)
def test_only_a_port_of_the_job_drains(tmp_path, options, port, expected):
    fleet = Fleet(tmp_path, nodes=1, **options)
    fleet.nodes[0].set(2, **port)
    assert fleet.lose(2) == expected


@pytest.mark.parametrize(("rail", "action"), [(0, "drain"), (1, "alert"), (2, "alert")])
def test_only_the_adapter_beside_the_jobs_gpu_drains(tmp_path, monkeypatch, rail, action):
    fleet = Fleet(tmp_path, nodes=1, slots=1)
    gpus = [GpuIdentity(index=index, bus=f"0000:2{index}:00") for index in range(2)]
    monkeypatch.setattr(infiniband, "cards", lambda: gpus)
    (devices := fleet.nodes[0].folder / "bus/pci/devices").mkdir(parents=True)
    for gpu in gpus:
        (devices / f"{gpu.bus}.0").symlink_to(fleet.nodes[0].switch(gpu.index) / f"{gpu.bus}.0")
    assert fleet.lose(rail) == {action}


@pytest.mark.parametrize(("idle", "action"), [((0,), "drain"), ((0, 1, 2), "alert")])
def test_idle_port_drains_only_if_other_nodes_use_its_rail(tmp_path, idle, action):
    fleet = Fleet(tmp_path, rails=1)
    for node in idle:
        fleet.traffic[node, 0].clear()
    assert fleet.lose(0) == {action}


@pytest.mark.parametrize(
    ("selection", "expected"),
    [
        ("", "1/1 1/2 10/1 2/1"),
        ("mlx5_1", "1/1 1/2 10/1"),
        ("=mlx5_1", "1/1 1/2"),
        ("=mlx5_1:2,mlx5_2::0:1,", "1/2 2/1"),
        ("^mlx5_1", "2/1"),
        ("^=mlx5_1", "10/1 2/1"),
    ],
)
def test_ports_are_selected_as_nccl_does(selection, expected):
    ports, settings = ["1/1", "1/2", "10/1", "2/1"], {"NCCL_IB_HCA": selection}
    assert [port for port in ports if rdma_ports.nccl_selects(f"mlx5_{port}", settings)] == expected.split()


def test_environment_overrides_the_users_and_the_systems_nccl_files(tmp_path):
    (tmp_path / "nccl.conf").write_text("NCCL_A=system\nNCCL_B=system\nNCCL_C==system\n#NCCL_D=1\n")
    (tmp_path / ".nccl.conf").write_text("NCCL_A=user\r\nNCCL_B=user\r\n")
    settings = nccl_settings({"HOME": str(tmp_path), "NCCL_A": "own"})
    assert settings == {"NCCL_A": "own", "NCCL_B": "user", "NCCL_C": "=system"}


def test_interface_leads_to_its_port(tmp_path):
    adapters = Adapters(tmp_path, "n0", 1)
    (tmp_path / "ib0").mkdir()
    (tmp_path / "ib0" / "device").symlink_to(adapters.root / "mlx5_0" / "device")
    assert rdma_ports.port_of_interface("ib0", tmp_path) == f"mlx5_0/1 {guid_of('n0 HCA-0')}"
    assert rdma_ports.port_of_interface("eth0", tmp_path) == "eth0"
