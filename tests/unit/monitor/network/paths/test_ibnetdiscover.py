"""The output of ibnetdiscover as a topology."""

import pytest

from keepstep.config import network
from keepstep.errors import UsageError
from keepstep.monitor.network.paths.topology import read_topology
from tests.support.ibnetdiscover import guid_of, ibnetdiscover

UNNAMED = "MT4129 ConnectX7   Mellanox Technologies"
TEXT = ibnetdiscover(
    {
        "leaf0": ["n1 mlx5_0", "n2 HCA-1", "spine", "spine"],
        "leaf1": ["N1.example.com mlx5_9", "n1 mlx5_1", UNNAMED, "n4.example.com mlx5_1", "spine"],
        "spine": ["leaf0", "leaf0", "leaf1"],
    }
)


@pytest.fixture
def read(tmp_path):
    def read(text, encoding="utf-8"):
        (tmp_path / "fabric").write_bytes(text.encode(encoding))
        return read_topology(tmp_path / "fabric")

    return read


@pytest.mark.parametrize(
    ("host", "port_id", "expected"),
    [
        ("n1", "mlx5_1/1", ("leaf1", "2")),
        ("N4", "mlx5_1/1", ("leaf1", "4")),
        ("n1", "mlx5_1/2", None),
        ("n2", "mlx5_0/1", None),  # HCA-1 need not be mlx5_0
        ("n2", f"mlx5_0/1 {guid_of('n2 HCA-1')}", ("leaf0", "2")),
        ("n1", f"mlx5_0/1 {guid_of(UNNAMED)}", ("leaf1", "3")),
    ],
)
def test_port_is_found_by_guid_or_else_by_name(read, host, port_id, expected):
    assert read(TEXT).switch_port(host, port_id) == expected


def test_description_that_two_adapters_share_matches_neither(read):
    assert read(TEXT.replace("n2 HCA-1", "n1 mlx5_0")).switch_port("n1", "mlx5_0/1") is None


def test_rail_has_routes_with_port_numbers(read):
    rail = read(TEXT).for_rail({"n1": "mlx5_0/1", "pod-3": f"mlx5_0/1 {guid_of(UNNAMED)}"})
    assert [device.name for device in rail.route("n1", "pod-3")] == ["leaf0", "spine", "leaf1"]
    assert rail.port_label("pod-3", "leaf1") == rail.port_label("leaf1", "pod-3") == "leaf1 port 3"
    assert rail.port_label("leaf0", "spine") == "leaf0 port 3 or 4 to spine port 1 or 2"
    assert read(TEXT).for_rail({"n1": "eth0"}) is None


@pytest.mark.parametrize(
    ("description", "name"),
    [
        ("MF0;core:MCS8500/L01/U1", "core/L01"),
        ('rack #4 "top"', 'rack #4 "top"'),
        *(
            (text, f"S-{guid_of('spine')}")
            for text in ("leaf0", "Quantum Mellanox Technologies", "\x1b[2J", "")
        ),
    ],
)
def test_switch_is_named_by_a_unique_description_or_its_guid(read, description, name):
    assert list(read(TEXT.replace("MF0;spine:MQM9700/U1", description)).neighbours)[2] == name


def test_warnings_headings_and_further_subnets_are_accepted(read):
    other = ibnetdiscover({"leaf2": ["n1 mlx5_2"]}).replace('[1]\t"H', '[1][ext 7]  "H')
    text = f"ibwarn: [12] timeout\nChassis 1 (guid 0x12)\n{TEXT}Non-Chassis Nodes\n{other}{TEXT}"
    topology = read(text.replace("\n", "\r\n"), "utf-16")
    assert topology.switch_port("n1", "mlx5_0/1") == ("leaf0", "1")
    assert topology.switch_port("n1", "mlx5_2/1") == ("leaf2", "1 (external 7)")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (TEXT[: TEXT.rindex("Switch")], "line 11: the switch S-.* has no record"),
        (TEXT[: TEXT.index("H-") + 5], "line 9: expected a Switch"),
        (TEXT[TEXT.index("caguid") :], "lists no adapter on a switch"),
        (TEXT + ibnetdiscover({"leaf0": ["n7 mlx5_0"]}), "port 1 of S-.* has two cables"),
        ("CA    4  1 0x0c42a10300000001 4x NDR - SW 1 1", "without --ports"),
        ('Switch\t : 0x0c42a10300000001 ports 65 "leaf0"', "or --list"),
    ],
    ids=["cut", "cut in a line", "no switch", "recabled", "ports", "list"],
)
def test_bad_output_is_refused_with_the_cause(read, text, message):
    with pytest.raises(UsageError, match=message):
        read(text)


def test_jobs_size_limit_counts_only_what_is_read(read, tmp_path, monkeypatch):
    whole = read(TEXT)
    settings = {"net_monitor": True, "net_topology": tmp_path / "fabric", "net_window": None}
    monkeypatch.setattr(network, "MAX_JOB_TOPOLOGY_BYTES", len(TEXT) // 2)
    kept = read(network.resolve_network(settings).topology)
    assert (kept.cables, kept.ports) == (whole.cables, whole.ports)
    monkeypatch.setattr(network, "MAX_JOB_TOPOLOGY_BYTES", 100)
    with pytest.raises(UsageError, match="larger than the limit"):
        network.resolve_network(settings)
