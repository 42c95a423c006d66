"""Selecting a node's address by interface, by subnet, and by gloo's and NCCL's settings."""

from __future__ import annotations

from pathlib import Path

import pytest

from keepstep.config import interfaces, parsers
from keepstep.config.addresses import node_addresses, own_address, parse_bind, training_address
from keepstep.config.interfaces import GLOO_VARIABLE, NCCL_VARIABLE, InterfaceAddress
from keepstep.errors import UsageError

MANAGEMENT = "10.0.0.7"
MACHINE = [
    InterfaceAddress("lo", "127.0.0.1"),
    InterfaceAddress("eth0", MANAGEMENT),
    InterfaceAddress("ib0", "10.1.0.7", is_up=False),
    InterfaceAddress("ib10", "10.1.10.7"),
    InterfaceAddress("ib1", "10.1.1.7"),
    InterfaceAddress("ib1", "fd00::7"),
]


@pytest.fixture(autouse=True)
def _machine(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(interfaces, "local_interfaces", lambda: MACHINE)
    monkeypatch.setattr("keepstep.inputs.nccl.SYSTEM_FILE", tmp_path / "nccl.conf")


def chosen(environ: dict[str, str], control_address: str = MANAGEMENT) -> str:
    return training_address(control_address, environ, lambda text, level: None)


@pytest.mark.parametrize(
    ("pattern", "address"),
    [
        ("ib", "10.1.10.7"),
        ("ib1", "10.1.10.7"),
        ("=ib1", "10.1.1.7"),
        ("=ib1:1,", "10.1.1.7"),
        ("ib,eth", MANAGEMENT),
        ("^eth", "10.1.10.7"),
        ("^=eth0,ib10", "10.1.1.7"),
        ("^=eth", MANAGEMENT),
        ("", MANAGEMENT),
    ],
)
def test_nccl_syntax(pattern: str, address: str) -> None:
    assert chosen({NCCL_VARIABLE: pattern}) == address


def test_nccl_family() -> None:
    assert chosen({NCCL_VARIABLE: "ib", "NCCL_SOCKET_FAMILY": "AF_INET6"}) == "fd00::7"


def test_gloo_names_are_exact_and_precede_nccls() -> None:
    assert chosen({GLOO_VARIABLE: "ib1,eth0", NCCL_VARIABLE: "eth"}) == "10.1.1.7"


def test_environment_precedes_the_users_file_and_then_the_systems(tmp_path: Path) -> None:
    (tmp_path / "nccl.conf").write_text(f"#{NCCL_VARIABLE}=eth\n\n{NCCL_VARIABLE}==ib1\n")
    assert chosen({}) == "10.1.1.7"
    (tmp_path / ".nccl.conf").write_text(f"{NCCL_VARIABLE}=ib10")
    assert chosen({"HOME": str(tmp_path)}) == "10.1.10.7"
    assert chosen({NCCL_VARIABLE: "eth"}) == MANAGEMENT


def test_job_on_loopback_stays_there() -> None:
    assert chosen({GLOO_VARIABLE: "ib1"}, "127.0.0.1") == "127.0.0.1"


@pytest.mark.parametrize("name", ["ib", "ib0", "lo"])
def test_unusable_interface_is_ignored_with_a_warning(name: str) -> None:
    lines: list[tuple[str, str]] = []
    assert training_address(MANAGEMENT, {GLOO_VARIABLE: name}, lambda *line: lines.append(line)) == MANAGEMENT
    ((text, level),) = lines
    assert level == "warning" and f"={name}," in text and "ib0 (10.1.0.7, down)" in text


@pytest.mark.parametrize(
    ("text", "address"), [("ib1", "10.1.1.7"), ("10.1.0.0/16", "10.1.10.7"), ("fd00::/64", "fd00::7")]
)
def test_flags_accept_an_interface_or_a_subnet(text: str, address: str) -> None:
    assert node_addresses(parsers.address(text), MANAGEMENT, print) == (address, MANAGEMENT)
    assert (parse_bind(text).host, parse_bind(f"{text}:7").host, parse_bind(f"{text}:7").port) == (
        address,
        address,
        7,
    )


def test_foreign_subnet_is_rejected_with_the_choices() -> None:
    with pytest.raises(
        UsageError, match=r"--advertise 10\.9\.0\.0/16 contains no address .* eth0 \(10\.0\.0\.7\)"
    ):
        own_address("10.9.0.0/16", "--advertise")
