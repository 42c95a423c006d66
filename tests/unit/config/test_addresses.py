"""Endpoints as people write them, and names that stand for several addresses."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from keepstep.agent.control.client import CONNECT_TIMEOUT_S, ControllerConnection
from keepstep.cli.main import run
from keepstep.client.connect import Meeting, NotThere, check_way
from keepstep.config.addresses import Endpoint, node_name, own_address, parse_endpoint, parse_join
from keepstep.controller.api.server import bind
from keepstep.core.events import StopRequested
from keepstep.errors import UsageError
from tests.unit.controller.scripted import END, HELLO, Job, ScriptedMachine, play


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
def test_an_endpoint_is_read_in_every_usual_form(text: str, host: str, port: int) -> None:
    found = parse_endpoint(text)
    assert found == Endpoint(host, port)
    assert parse_endpoint(str(found)) == found


@pytest.mark.parametrize("text", ["", ":29400", "a:b", "a:70000", "a b:1", "http://a:1", "a:1:2", "[::1:5"])
def test_what_is_no_endpoint_says_so(text: str) -> None:
    with pytest.raises(ValueError, match="must be HOST:PORT"):
        parse_endpoint(text)


def test_join_takes_an_endpoint_or_a_url_that_says_whether_it_is_tls() -> None:
    assert parse_join("node0:1") == (Endpoint("node0", 1), None)
    assert parse_join("http://node0:1") == (Endpoint("node0", 1), False)
    assert parse_join("wss://[::1]:1/agent") == (Endpoint("::1", 1), True)
    for text in ("ftp://node0:1", "http://node0:1/other", "http://user:secret@node0:1"):
        with pytest.raises(ValueError, match="must"):
            parse_join(text)


def resolves_to(monkeypatch: pytest.MonkeyPatch, *addresses: str) -> None:
    """The name `several` stands for these."""
    real = socket.getaddrinfo

    def resolve(host: Any, port: Any, *args: Any, **named: Any) -> Any:
        hosts = addresses if host == "several" else (host,)
        return [found for one in hosts for found in real(one, port, *args, **named)]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)


def test_of_a_name_with_several_addresses_the_local_one_is_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    resolves_to(monkeypatch, "198.51.100.1", "127.0.0.9")
    with bind("several", 0) as sock:
        assert sock.getsockname()[0] == "127.0.0.9"
    assert own_address("several", "--advertise") == "127.0.0.9"


def test_a_name_without_a_local_address_is_one_clear_line(monkeypatch: pytest.MonkeyPatch) -> None:
    resolves_to(monkeypatch, "198.51.100.1", "198.51.100.2")
    said = r"several \(198.51.100.1, 198.51.100.2\): not an address of this machine"
    with pytest.raises(UsageError, match=said):
        bind("several", 0)
    with pytest.raises(UsageError, match="an outside address of a translating router"):
        own_address("several", "--advertise")


def test_a_name_that_means_loopback_on_its_own_machine_is_refused_where_others_are_to_come(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """As Debian writes a machine's own name into /etc/hosts."""
    resolves_to(monkeypatch, "127.0.1.1")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KEEPSTEP_JOB_TOKEN", "a-token-of-the-tests-only")
    (tmp_path / "train.py").touch()
    where = ("--rdzv-endpoint", "several:29400", "--bind", "several:0")
    assert run(["run", "--nnodes", "2", "--node-rank", "0", *where, "train.py"]) == 2
    said = capsys.readouterr().err
    assert "several is 127.0.1.1 on this machine" in said and "--bind ADDRESS:PORT" in said
    assert said.count("\n") == 1


def test_both_families_are_bound_and_a_port_in_use_is_said() -> None:
    for host in ("127.0.0.1", "::1"):
        with bind(host, 0) as sock, pytest.raises(UsageError, match="is in use: choose another"):
            bind(host, sock.getsockname()[1])
    with pytest.raises(UsageError, match="neither an address nor a name"):
        bind("no-such-host.invalid", 0)
    with pytest.raises(UsageError, match="is no address that others could reach"):
        own_address("0.0.0.0", "--advertise")


def test_a_node_joins_only_where_it_reaches_the_agent_beside_the_controller_too() -> None:
    def beside(address: str | None) -> None:
        check_way(Meeting(job="j", local_address="", beside=address), Endpoint("outside", 29400))

    beside(None)  # a controller alone
    with pytest.raises(NotThere):
        beside("")
    with bind("::1", 0) as sock:
        inside = f"[::1]:{sock.getsockname()[1]}"
        beside(inside)
    with pytest.raises(
        UsageError, match=r"outside:29400 answers, but .+ with --advertise ADDRESS"
    ) as refused:
        beside(inside)
    assert f"{inside} (Connection refused)" in str(refused.value)


@contextlib.contextmanager
def black_hole(host: str, port: int) -> Iterator[None]:
    """An address that refuses nobody and never answers: its queue of connections is full."""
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


def test_an_agent_finds_its_controller_behind_a_name_whose_first_address_is_dead(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolves_to(monkeypatch, "127.0.0.9", "127.0.0.1")

    async def story(job: Job, running: asyncio.Task[int]) -> None:
        port = int(job.server.url.rpartition(":")[2])
        welcomed = asyncio.Event()
        connection = ControllerConnection(
            f"ws://several:{port}/agent", lambda: HELLO, lambda welcome: welcomed.set(), lambda action: None
        )
        with black_hole("127.0.0.9", port):
            speaking = asyncio.create_task(connection.run())
            await asyncio.wait_for(welcomed.wait(), CONNECT_TIMEOUT_S)
        job.controller.request_stop("SIGTERM")
        connection.leave("the test is over")
        await speaking

    play(tmp_path, ScriptedMachine({StopRequested: END}), story)


def test_a_node_without_a_name_is_called_by_its_address() -> None:
    named = [node_name(address) for address in ("10.0.0.7", "::1", "fe80::1%eth0")]
    assert named == ["node-10.0.0.7", "node-1", "node-fe80--1-eth0"]
