"""Topology files in Slurm's format and in ours."""

import pytest

from keepstep.core.network.findings import Device
from keepstep.errors import UsageError
from keepstep.monitor.network.paths.hostlist import abbreviate, expand
from keepstep.monitor.network.paths.topology import read_topology

LEAF = "SwitchName=a Nodes=n1\n"


@pytest.fixture
def read(tmp_path):
    def read(text, encoding="utf-8"):
        (tmp_path / "t.conf").write_bytes(text.encode(encoding))
        return read_topology(tmp_path / "t.conf")

    return read


def names(route):
    return [device.name for device in route]


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("tux[0-2,12],login", "tux0 tux1 tux2 tux12 login"),
        ("n[08-10]", "n08 n09 n10"),
        ("n[9-10]", "n9 n10"),
        ("r[1-2]n[01-02]", "r1n01 r1n02 r2n01 r2n02"),
        ("n[1-2]-ib,", "n1-ib n2-ib"),
    ],
)
def test_hostlist_expands_in_order(expression, expected):
    assert expand(expression, 10) == expected.split()


@pytest.mark.parametrize("text", ["s[0-3,7]", "s[08-11]", "s[9-10]", "s[1,01]", "core,s1"])
def test_abbreviation_is_the_inverse_of_expansion(text):
    assert abbreviate(reversed(expand(text, 10))) == text


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_slurm_file_with_comments_continuations_and_several_parents(read, encoding):
    topology = read(
        "# racks\r\n"
        "switchname=spine0 SWITCHES=leaf[0-1] LinkSpeed=100  # defined before its children\r\n"
        'SwitchName = spine1\tSwitches = "leaf0, leaf1"\r\n\r\n'
        "SwitchName=leaf0 \\ # comment\r\n  Nodes=gpu[01-02],\\\r\nlogin\r\n"
        "Nodes=gpu[03-04] SwitchName=leaf1",
        encoding,
    )
    assert topology.route("login", "gpu02") == (Device("leaf0", "switch"),)
    assert topology.route("gpu01", "gpu04") == (
        Device("leaf0", "switch"),
        Device("spine[0-1]", "group"),
        Device("leaf1", "switch"),
    )


def test_output_of_scontrol_does_not_attach_hosts_to_upper_switches(read):
    topology = read(
        "SwitchName=s0 Level=0 LinkSpeed=1 Nodes=n[0-1]\nSwitchName=s1 Level=0 LinkSpeed=1 Nodes=n[2-3]\n"
        "SwitchName=top Level=1 LinkSpeed=1 Nodes=n[0-3] Switches=s[0-1]\n"
    )
    assert names(topology.route("n0", "n3")) == ["s0", "top", "s1"]


def test_own_format_has_links_addresses_and_hosts_on_two_switches(read):
    topology = read(
        "switch a hosts=n[1-2] addresses=10.0.[0-1].1,FD00:0::1\nswitch b hosts=n2\nswitch c hosts=n3\n"
        "switch spine[0-1]\nlink a,b,c spine[0-1]\nswitch island hosts=n4\n"
    )
    assert topology.addresses == {"10.0.0.1": "a", "10.0.1.1": "a", "fd00::1": "a"}
    assert names(topology.route("n2", "n3")) == ["a,b", "spine[0-1]", "c"]
    assert topology.route("n1", "n4") is None
    assert topology.route("n1", "unlisted") is None


@pytest.mark.parametrize(
    ("host", "leaves"),
    [
        ("N1.example.com.", "a"),
        ("n2", "a"),
        ("n2.other.org", ""),
        ("n3", ""),
        ("n3.west", "b"),
        ("10", ""),
        ("10.0.0.1", "b"),
    ],
)
def test_short_and_qualified_names_match_unless_ambiguous(read, host, leaves):
    topology = read("switch a hosts=n1,n2.example.com,n3.east\nswitch b hosts=n3.west,10.0.0.1\n")
    assert topology.leaves(host) == set(leaves)


@pytest.mark.parametrize(
    ("text", "line", "problem"),
    [
        (LEAF + "\n# c\nSwitchName=b Node=n2", 4, "did you mean Nodes?"),
        (LEAF + "SwitchName=b \\\nNodes=n[2-", 2, "unbalanced brackets"),
        (LEAF + "SwitchName=b Nodes=n[[2]]", 2, "unbalanced brackets"),
        (LEAF + "SwitchName=b Nodes=n[3-2]", 2, "runs backwards"),
        (LEAF + "SwitchName=b Nodes=n[a-c]", 2, "not a number or a range"),
        (LEAF + "SwitchName=b Nodes=n2, n3", 2, "without spaces"),
        (LEAF + "SwitchName=b Nodes=n2;n3", 2, "separate names with commas"),
        (LEAF + "SwitchName=b Nodes=n[2\u20133]", 2, "U+2013"),
        (LEAF + "SwitchName=b Nodes=n\x1b2", 2, "n\\x1b2"),
        (LEAF + "SwitchName= Nodes=n2", 2, "SwitchName has no value"),
        (LEAF + "SwitchName=b Nodes=,", 2, "contains no name"),
        (LEAF + "SwitchName=b Nodes=n2 nodes=n3", 2, "appears twice"),
        (LEAF + "SwitchName=b[1-2] Nodes=n2", 2, "one switch"),
        (LEAF + "Nodes=n2", 2, "SwitchName is missing"),
        (LEAF + LEAF, 2, "already defined on line 1"),
        (LEAF + "SwitchName=b Nodes=n2 Switches=a", 2, "either Nodes or Switches"),
        (LEAF + "SwitchName=b Nodes=n2 LinkSpeed=100G", 2, "whole number"),
        ("SwitchName=top Switches=laef1\nSwitchName=leaf1 Nodes=n1", 1, "did you mean 'leaf1'?"),
        (LEAF + "SwitchName=b Switches=a,c\nSwitchName=c Switches=b", 3, "below itself"),
        (LEAF + "SwitchName=b Nodes=n2 \\", 2, "ends after a backslash"),
        (LEAF + "switch b", 2, "cannot be mixed"),
        ("BlockName=b1 Nodes=n[1-4]", 1, "block topology does not describe switches"),
        ("RingName=r Nodes=n[1-4]", 1, "ring topology"),
        ("Include other.conf", 1, "scontrol show topology"),
        ("---\n- topology: t", 1, "YAML"),
        ("switch hosts=n1", 1, "has no name"),
        ("switch", 1, "has no name"),
        ("switch s[0-1] hosts=n1", 1, "its own line"),
        ("switch a hosts=n1\nlink a", 2, "two lists"),
        ("switch a hosts=n1\nlink a a", 2, "to itself"),
        ("switch a addresses=10.0.0.1/31", 1, "not an IP address"),
        ("switch a addresses=10.0.0.1\nswitch b addresses=10.0.0.1", 2, "already belongs to 'a'"),
        ("switch a hosts=n[0-999999999999999999]", 1, "limit of 262,144 names"),
        ("switch a hosts=n" + "[0-9]" * 100, 1, "limit of 262,144 names"),
        ("switch a hosts=" + "n" * 300 + "[0-99999]", 1, "limit of 255 characters"),
        ("link a[0-999] b[0-999]", 1, "limit of 262,144 links"),
    ],
    ids=lambda value: str(value)[-24:],
)
def test_bad_file_gets_one_line_with_its_number(read, text, line, problem):
    with pytest.raises(UsageError) as raised:
        read(text)
    message = str(raised.value)
    assert f"t.conf, line {line}: " in message
    assert problem in message
    assert message.isprintable()


def test_limit_on_names_applies_to_the_whole_file(read, monkeypatch):
    monkeypatch.setattr("keepstep.monitor.network.paths.topology.MAX_TOPOLOGY_ITEMS", 100)
    with pytest.raises(UsageError, match=r"line 2: .* limit of 100 names"):
        read("switch a hosts=n[1-60]\nswitch b hosts=m[1-60]")


def test_file_without_hosts_is_refused(read):
    with pytest.raises(UsageError, match="lists no hosts"):
        read("# nothing yet\n")


@pytest.mark.parametrize("rest", ["", " Level=0 LinkSpeed=1", " Level=0 LinkSpeed=1 Nodes=", " Nodes=(null)"])
def test_empty_leaf_is_accepted(read, rest):
    assert read(f"SwitchName=top Switches=a,b\n{LEAF}SwitchName=b{rest}").hosts == {"n1": {"a"}}


def test_rails_select_each_hosts_leaf(read):
    text = "switch a hosts=n[1-2] rail=eth1,mlx5_1\nswitch b hosts=n[1-2] rail=eth2\n"
    topology = read(text)
    for port_id, interface, leaf in (("eth2", "", "b"), ("mlx5_1/1", "", "a"), ("mlx5_2/1", "eth2", "b")):
        assert names(topology.for_rail({"n1": port_id, "n2": port_id}, interface).route("n1", "n2")) == [leaf]
    assert topology.for_rail({"n1": "eth0"}) is None
    assert topology.switch_port("n1", "mlx5_1/1") == ("a", "")
    with pytest.raises(UsageError, match="line 3: the switch 'c' has no rail"):
        read(text + "switch c hosts=n3")
