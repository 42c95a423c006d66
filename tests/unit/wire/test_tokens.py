"""Secrets are compared in constant time."""

from __future__ import annotations

import ast
import asyncio
import hmac
import os
import socket
import time
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

import keepstep
from keepstep.agent.peers import bandwidth
from keepstep.agent.peers.store import GenerationStore
from keepstep.agent.workers import cleanup, state_file
from keepstep.agent.workers.membership import Membership
from keepstep.agent.workers.server import WorkerSocket
from keepstep.errors import WireError
from keepstep.transfer import protocol
from keepstep.wire import auth
from keepstep.wire.codec import decode, encode
from keepstep.wire.framing import read_frame, write_frame
from keepstep.wire.messages import PROTOCOL_VERSION, Fenced, Hello, JobSpec

TOKEN, WRONG_TOKEN = "t" * 32, "w" * 32


def test_same_token_accepts_only_an_exact_match() -> None:
    assert auth.same_token("über", "über")
    assert not auth.same_token("ube", "uber") and not auth.same_token(auth.read_token("uber"), "uber")


# Each of these functions presents `token` to one check that expects TOKEN, and returns whether it was accepted.


def bearer_token(token: str, _: Path) -> bool:
    return auth.same_token(token, TOKEN)


def peer_greeting(token: str, _: Path) -> bool:
    banner = auth.make_banner()
    return auth.verify_greeting(TOKEN, banner, auth.greet(token, banner, b"hello")) is not None


def peer_reply(token: str, _: Path) -> bool:
    banner = auth.make_banner()
    greeting = auth.greet(TOKEN, banner, b"hello")
    try:
        auth.verify_reply(TOKEN, banner, greeting, auth.reply(token, banner, greeting, b"welcome"))
    except WireError:
        return False
    return True


def worker_socket(token: str, directory: Path) -> bool:
    async def connect() -> bool:
        service = Mock()
        service.rejection_reason.return_value = None
        service.connected.side_effect = lambda link: link.close()
        server = WorkerSocket(directory / "sock", TOKEN, service, GenerationStore())
        await server.open()
        reader, writer = await asyncio.open_unix_connection(server.path)
        hello = Hello(version=PROTOCOL_VERSION, token=token, worker=0, pid=os.getpid(), role="control")
        await write_frame(writer, encode(hello))
        reply = await asyncio.wait_for(read_frame(reader), 20)
        writer.close()
        await server.close()
        assert reply is None or isinstance(decode(reply), Fenced)
        return service.connected.called

    return asyncio.run(connect())


def bandwidth_listener(token: str, _: Path) -> bool:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
        listener.accept()[0] as connection,
    ):
        client.sendall(token.encode() + b"." * bandwidth.PINGS)
        client.shutdown(socket.SHUT_WR)
        return bandwidth._serve_one(connection, TOKEN.encode(), time.monotonic() + 20)


def agent_state_file(token: str, directory: Path) -> bool:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cleanup, "SHARED_MEMORY", directory)
        segments = cleanup.make_segment_dir("job", "node")
        state_file.StateFile(
            segments,
            node="node",
            run_dir=directory,
            token=TOKEN,
            spec=JobSpec(job="job", script="train.py", args=(), world_size=1),
            socket=directory / "sock",
            describe=lambda: {"workers": [], "announcements": Membership().to_state(), "peer": ""},
        ).write_now()
        saved = state_file.load_state("node", directory, token)
        cleanup.remove(segments)
    if saved is not None:
        os.close(saved.lock)
    return saved is not None


def transfer_greeting(token: str, _: Path) -> bool:
    return protocol.is_greeting(protocol.greeting(token), TOKEN)


@pytest.mark.parametrize(
    "accepts",
    [
        bearer_token,
        peer_greeting,
        peer_reply,
        worker_socket,
        bandwidth_listener,
        agent_state_file,
        transfer_greeting,
    ],
)
def test_compare_digest_alone_decides_each_token_check(
    accepts: Callable[[str, Path], bool],
    tmp_path_factory: pytest.TempPathFactory,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Inverting `hmac.compare_digest` must invert the result. Any other comparison would still reject a token."""
    directory = tmp_path_factory.mktemp("token")  # short enough for a Unix socket path
    assert accepts(TOKEN, directory)
    assert not accepts(WRONG_TOKEN, directory)

    compare_digest = hmac.compare_digest
    monkeypatch.setattr(hmac, "compare_digest", lambda left, right: not compare_digest(left, right))
    assert not accepts(TOKEN, directory)
    assert accepts(WRONG_TOKEN, directory)


def test_no_secret_is_compared_with_equality_operators() -> None:
    """`==` stops at the first difference, which leaks how much of a guess was right."""
    package = Path(keepstep.__file__).parent
    for path in set(package.rglob("*.py")) - set((package / "sim").iterdir()):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Compare) and isinstance(node.ops[0], (ast.Eq, ast.NotEq)):
                names = {
                    getattr(side, "attr", getattr(side, "id", "")) for side in (node.left, *node.comparators)
                }
                assert not names & {"token", "secret"}, f"{path}:{node.lineno} must use hmac.compare_digest"
