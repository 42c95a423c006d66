"""Parsing endpoints, and resolving names that have several addresses."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from keepstep.agent.control.client import CONNECT_TIMEOUT_S, ControllerConnection
from keepstep.cli.main import run
from keepstep.client.connect import ControllerInfo, NotReachable, check_agent_reachable
from keepstep.config.addresses import Endpoint, node_name, own_address, parse_endpoint, parse_join
from keepstep.controller.api.server import bind
from keepstep.core.events import StopRequested
from keepstep.errors import UsageError
from keepstep.inputs.redaction import Redactor
from tests.unit.controller.scripted import END, HELLO, TOKEN, Job, ScriptedMachine, run_scenario


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("node0:29400", "node0", 29400),
        ("node0", "node0", 29400),
        ("10.0.0.1:0", "10.0.0.1", 0),
        ("[::1]:29401", "::1", 29401),
        ("[::1]", "::1", 29400),
        ("fd00::7", "fd00::7", 29400),
        ("[fd00::7]:0", "fd00::7", 0),
    ],
)
def test_endpoint_formats_are_parsed(text: str, host: str, port: int) -> None:
    found = parse_endpoint(text)
    assert found == Endpoint(host, port)
    assert parse_endpoint(str(found)) == found


@pytest.mark.parametrize("text", ["", ":29400", "a:b", "a:70000", "a b:1", "http://a:1", "a:1:2", "[::1:5"])
def test_invalid_endpoint_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="must be HOST:PORT"):
        parse_endpoint(text)


def test_join_accepts_endpoint_or_url_with_tls_scheme() -> None:
    assert parse_join("node0:1") == (Endpoint("node0", 1), None)
    assert parse_join("http://node0:1") == (Endpoint("node0", 1), False)
    assert parse_join("wss://[::1]:1/agent") == (Endpoint("::1", 1), True)
    for text in ("ftp://node0:1", "http://node0:1/other", "http://user:secret@node0:1"):
        with pytest.raises(ValueError, match="must"):
            parse_join(text)


def resolves_to(monkeypatch: pytest.MonkeyPatch, *addresses: str) -> None:
    """Make the host name `several` resolve to these addresses."""
    real = socket.getaddrinfo

    def resolve(host: Any, port: Any, *args: Any, **named: Any) -> Any:
        hosts = addresses if host == "several" else (host,)
        return [found for one in hosts for found in real(one, port, *args, **named)]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)


def test_name_with_several_addresses_binds_the_local_one(monkeypatch: pytest.MonkeyPatch) -> None:
    resolves_to(monkeypatch, "198.51.100.1", "127.0.0.9")
    with bind("several", 0) as sock:
        assert sock.getsockname()[0] == "127.0.0.9"
    assert own_address("several", "--advertise") == "127.0.0.9"


def test_name_without_local_address_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    resolves_to(monkeypatch, "198.51.100.1", "198.51.100.2")
    message = r"several \(198.51.100.1, 198.51.100.2\): not an address of this machine"
    with pytest.raises(UsageError, match=message):
        bind("several", 0)
    with pytest.raises(UsageError, match="the external address of a NAT router"):
        own_address("several", "--advertise")


def test_name_resolving_to_loopback_is_rejected_for_multi_node_job(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Debian maps a machine's own name to 127.0.1.1 in /etc/hosts."""
    resolves_to(monkeypatch, "127.0.1.1")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KEEPSTEP_JOB_TOKEN", "a-token-of-the-tests-only")
    (tmp_path / "train.py").touch()
    where = ("--rdzv-endpoint", "several:29400", "--bind", "several:0")
    assert run(["run", "--nnodes", "2", "--node-rank", "0", *where, "train.py"]) == 2
    message = capsys.readouterr().err
    assert "several resolves to 127.0.1.1 on this machine" in message and "--bind ADDRESS:PORT" in message
    assert message.count("\n") == 1


def test_bind_supports_both_families_and_reports_errors() -> None:
    for host in ("127.0.0.1", "::1"):
        with bind(host, 0) as sock, pytest.raises(UsageError, match="is in use: choose another"):
            bind(host, sock.getsockname()[1])
    with pytest.raises(UsageError, match="not an IP address or a resolvable host name"):
        bind("no-such-host.invalid", 0)
    with pytest.raises(UsageError, match="is not an address that other nodes can reach"):
        own_address("0.0.0.0", "--advertise")


def test_join_requires_a_reachable_embedded_agent() -> None:
    def check(address: str | None) -> None:
        check_agent_reachable(
            ControllerInfo(job="j", local_address="", agent_address=address), Endpoint("outside", 29400)
        )

    check(None)  # no embedded agent
    with pytest.raises(NotReachable):
        check("")
    with bind("::1", 0) as sock:
        inside = f"[::1]:{sock.getsockname()[1]}"
        check(inside)
    with pytest.raises(
        UsageError, match=r"outside:29400 responds, but .+ with --advertise ADDRESS"
    ) as refused:
        check(inside)
    assert f"{inside} (Connection refused)" in str(refused.value)


@contextlib.contextmanager
def black_hole(host: str, port: int) -> Iterator[None]:
    """Listen with a full backlog, so that connections neither succeed nor are refused."""
    with contextlib.ExitStack() as held, socket.socket() as deaf:
        deaf.bind((host, port))
        deaf.listen(0)
        while True:
            caller = held.enter_context(socket.socket())
            caller.settimeout(0.2)
            try:
                caller.connect((host, port))
            except TimeoutError:
                yield
                return


@pytest.mark.slow
def test_agent_connects_when_first_address_of_name_is_unresponsive(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolves_to(monkeypatch, "127.0.0.9", "127.0.0.1")

    async def scenario(job: Job, running: asyncio.Task[int]) -> None:
        port = int(job.server.url.rpartition(":")[2])
        welcomed = asyncio.Event()
        connection = ControllerConnection(
            f"ws://several:{port}/agent",
            lambda: HELLO,
            lambda welcome: welcomed.set(),
            AsyncMock(),
            token=TOKEN,
            redactor=Redactor(),
        )
        with black_hole("127.0.0.9", port):
            speaking = asyncio.create_task(connection.run())
            await asyncio.wait_for(welcomed.wait(), CONNECT_TIMEOUT_S)
        job.controller.request_stop("SIGTERM")
        connection.leave("the test is over")
        await speaking

    run_scenario(tmp_path, ScriptedMachine({StopRequested: END}), scenario)


def test_default_node_name_derives_from_address() -> None:
    named = [node_name(address) for address in ("10.0.0.7", "::1", "fe80::1%eth0")]
    assert named == ["node-10.0.0.7", "node-1", "node-fe80--1-eth0"]
