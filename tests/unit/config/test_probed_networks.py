"""The networks that a host probes, and those that may drain it. No packet is sent."""

import pytest

from keepstep.config import interfaces, probed_networks
from keepstep.config.interfaces import InterfaceAddress
from keepstep.config.probed_networks import find_networks
from keepstep.errors import UsageError
from keepstep.launcher.prober import unused_rdma_ports
from keepstep.monitor.source import Place
from tests.support.rdma import Adapters

ADDRESSES = {"lo": "127.0.0.1", "eth0": "10.0.0.1", "eth1": "10.1.0.1", "ib0": "10.2.0.1", "ib1": "10.2.1.1"}


@pytest.fixture(autouse=True)
def gpu_node(monkeypatch, tmp_path):
    for module in (interfaces, probed_networks):
        monkeypatch.setattr(
            module, "local_interfaces", lambda: [InterfaceAddress(*entry) for entry in ADDRESSES.items()]
        )
    ports = {"ib0": "mlx5_0/1 0c42a10300000001", "ib1": "mlx5_1/1 0c42a10300000002"}
    monkeypatch.setattr(probed_networks, "port_of_interface", lambda name: ports.get(name, name))
    monkeypatch.setattr(probed_networks, "DEVICES", tmp_path)
    (tmp_path / "infiniband").touch()
    (tmp_path / "nvidiactl").touch()


def find(selection=None, control="eth0", data="ib0", traffic_class=None, unused_ports=(), **environ):
    return find_networks(
        selection, ADDRESSES[control], ADDRESSES.get(data), traffic_class, environ, unused_ports
    ).values()


def listed(**options):
    """List the interfaces, with the unused ones in parentheses."""
    return " ".join(
        network.interface if network.used else f"({network.interface})" for network in find(**options)
    )


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, "(eth0) ib0 ib1"),
        ({"data": "eth0"}, "eth0 ib0 ib1"),
        ({"data": None}, "eth0 ib0 ib1"),
        ({"NCCL_IB_HCA": "^mlx5_1"}, "(eth0) ib0"),
        ({"NCCL_SOCKET_IFNAME": "eth"}, "(eth0) ib0 ib1"),
        ({"data": "eth0", "NCCL_IB_DISABLE": "1", "NCCL_SOCKET_IFNAME": "^ib"}, "eth0 eth1"),
        ({"control": "lo", "data": "lo", "GLOO_SOCKET_IFNAME": "eth1"}, "lo"),
        ({"control": "lo", "data": None, "NCCL_SOCKET_IFNAME": "eth"}, "lo"),
        ({"selection": "eth0,eth1,10.2.0.0/16"}, "(eth0) (eth1) ib0 ib1"),
        ({"selection": "eth1", "data": "eth0", "NCCL_IB_DISABLE": "1"}, "eth1"),
    ],
)
def test_networks_follow_the_jobs_settings(options, expected):
    assert listed(**options) == expected


def test_a_job_without_gpus_uses_no_rdma(tmp_path):
    (tmp_path / "nvidiactl").unlink()
    assert listed(data="eth0") == "eth0"


def test_a_storage_port_is_probed_but_not_used(tmp_path):
    adapters = Adapters(tmp_path, "node", 2)
    adapters.set(1, rate="100 Gb/sec (4X EDR)")
    assert listed(unused_ports=unused_rdma_ports(Place("node"), adapters.root)) == "(eth0) ib0 (ib1)"


@pytest.mark.parametrize(
    ("selection", "names"),
    [(None, ["", "ib0", "ib1"]), ("ib1", [""]), ("10.2.0.0/24,ib1", ["10.2.0.0/24", "ib1"])],
)
def test_names_pair_the_hosts(selection, names):
    assert [network.name for network in find(selection)] == names


@pytest.mark.parametrize(("given", "nccl", "expected"), [(None, "106", 106), (8, "106", 8), (None, "x", 0)])
def test_only_the_jobs_networks_get_the_traffic_class(given, nccl, expected):
    assert [network.traffic_class for network in find(traffic_class=given, NCCL_IB_TC=nccl)] == [
        0,
        expected,
        expected,
    ]


def test_too_many_networks_are_refused(monkeypatch):
    monkeypatch.setattr(probed_networks, "MAX_NETWORKS", 2)
    for selection in (None, "10.0.0.0/8"):
        with pytest.raises(UsageError, match="select at most 2"):
            find(selection)


@pytest.mark.parametrize(
    ("selection", "data", "environ", "expected"),
    [
        (None, "eth0", {}, ["ib0", "ib1"]),
        (None, "ib0", {"NCCL_IB_HCA": "^mlx5_1"}, ["ib0"]),
        (None, "ib0", {"NCCL_IB_DISABLE": "1", "NCCL_SOCKET_IFNAME": "^docker"}, ["ib0", "ib1"]),
        ("eth0", "eth0", {}, ["eth0"]),
        ("10.2.0.0/16", "ib0", {}, ["ib0", "ib1"]),
        (None, "eth1", {}, []),
        (None, "lo", {}, []),
    ],
)
def test_mirrors_use_the_jobs_fastest_networks(monkeypatch, tmp_path, selection, data, environ, expected):
    monkeypatch.setattr(probed_networks, "INTERFACES", tmp_path)
    for name, speed in {"eth0": 1000, "eth1": -1, "ib0": 400_000, "ib1": 400_000}.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "speed").write_text(f"{speed}\n")
    rails = probed_networks.mirror_rails(selection, ADDRESSES[data], environ)
    assert list(rails) == [ADDRESSES[name] for name in expected]
