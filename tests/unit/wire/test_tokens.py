"""Secrets are compared in constant time."""

from __future__ import annotations

import ast
import asyncio
import contextlib
import hmac
import json
import os
from collections.abc import Callable
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

import keepstep
from keepstep.agent.peers import bandwidth
from keepstep.agent.store import GenerationStore
from keepstep.agent.workers import cleanup, state_file
from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.agent.workers.server import WorkerSocket
from keepstep.errors import WireError
from keepstep.transparent.sandbox.history import History
from keepstep.transparent.sandbox.inputs.sharing import SharedHistories
from keepstep.wire.codec import decode, encode
from keepstep.wire.messages import PROTOCOL_VERSION, Fenced, Fetched, Hello, JobSpec, PeerHello
from keepstep.wire.transport import auth
from keepstep.wire.transport.framing import read_frame, write_frame
from keepstep.wire.transport.handshake import CallerHandshake, ListenerHandshake
from keepstep.worker.transfer import StateServer, TransferError, fetch_manifest
from tests.unit.worker.transfer.helpers import KEY, offer

TOKEN, WRONG_TOKEN = "a" * 64, "b" * 64  # hexadecimal, like the secret of a bandwidth measurement
HELLO = PeerHello(version=PROTOCOL_VERSION, node="x", to="127.0.0.1:1", role="agent")


def test_same_token_accepts_only_an_exact_match() -> None:
    assert auth.same_token("über", "über")
    assert not auth.same_token("ube", "uber") and not auth.same_token(auth.read_token("uber"), "uber")


# Each of these functions presents `token` to one check that expects TOKEN, and returns whether it was accepted.


def bearer_token(token: str, _: Path) -> bool:
    return auth.same_token(token, TOKEN)


def peer_greeting(token: str, _: Path) -> bool:
    listener = ListenerHandshake(TOKEN, "a", HELLO.to, ["agent"])
    try:
        listener.answer(CallerHandshake(token, listener.banner, HELLO).greeting, lambda hello: None)
    except WireError:
        return False
    return True


def peer_reply(token: str, _: Path) -> bool:
    listener = ListenerHandshake(token, "a", HELLO.to, ["agent"])
    caller = CallerHandshake(TOKEN, listener.banner, HELLO)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(hmac, "compare_digest", lambda left, right: True)  # this listener answers any caller
        reply = listener.answer(caller.greeting, lambda hello: None)[1]
    try:
        caller.verify(reply)
    except WireError:
        return False
    return True


def worker_socket(token: str, directory: Path) -> bool:
    async def connect() -> bool:
        service = Mock(wait_for_start=AsyncMock())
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


def _fetch_history(directory: Path, *, reader_token: str, signer_token: str) -> bool:
    def histories(token: str) -> SharedHistories:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("KEEPSTEP_SOCKET", str(directory / "sock"))
            patch.setenv("KEEPSTEP_TOKEN", token)
            return SharedHistories()

    async def fetch() -> bool:
        reply = Fetched(request=0, data=histories(signer_token).signed(0, History(1).encode()))
        service = Mock(wait_for_start=AsyncMock(), fetch=lambda request, answer: answer(reply))
        server = WorkerSocket(directory / "sock", TOKEN, service, GenerationStore())
        await server.open()
        history = await asyncio.to_thread(histories(reader_token).fetch, 0)
        await server.close()
        return history == History(1)

    return asyncio.run(fetch())


def test_history_needs_the_token_of_both_its_reader_and_its_author(tmp_path_factory) -> None:
    directory = tmp_path_factory.mktemp("token")  # a socket's path must be short
    assert _fetch_history(directory, reader_token=TOKEN, signer_token=TOKEN)
    assert not _fetch_history(directory, reader_token=WRONG_TOKEN, signer_token=WRONG_TOKEN)
    assert not _fetch_history(directory, reader_token=TOKEN, signer_token=WRONG_TOKEN)


def bandwidth_listener(token: str, _: Path) -> bool:
    async def measure() -> bool:
        service = bandwidth.BandwidthService("127.0.0.1")
        listener = json.loads(await service._listen({"secret": TOKEN}))
        for secret in (token, WRONG_TOKEN if token is TOKEN else TOKEN):  # the accepted one ends the listener
            with contextlib.suppress(WireError):
                await service._send({**listener, "secret": secret, "bytes": 1, "seconds": 1.0})
                return secret is token
        raise AssertionError("the listener rejected both secrets")

    return asyncio.run(measure())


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
            describe=lambda: {"workers": [], "announcements": AnnouncedMembership().to_state(), "peer": ""},
        ).write_now()
        saved = state_file.load_state("node", directory, token)
        cleanup.remove(segments)
    if saved is not None:
        os.close(saved.lock)
    return saved is not None


def transfer_greeting(token: str, _: Path) -> bool:
    with contextlib.closing(StateServer("127.0.0.1", TOKEN)) as server:
        offer(server)
        try:
            fetch_manifest(server.address, token, KEY, 20.0)
        except TransferError:
            return False
    return True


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


@pytest.mark.slow
def test_no_secret_is_compared_with_equality_operators() -> None:
    """`==` stops at the first difference, which leaks how much of a guess was right."""
    package = Path(keepstep.__file__).parent
    for path in set(package.rglob("*.py")) - set((package / "sim").rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Compare) and isinstance(node.ops[0], (ast.Eq, ast.NotEq)):
                names = {
                    getattr(side, "attr", getattr(side, "id", "")) for side in (node.left, *node.comparators)
                }
                assert not names & {"token", "secret"}, f"{path}:{node.lineno} must use hmac.compare_digest"
