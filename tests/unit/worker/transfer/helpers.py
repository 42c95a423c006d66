"""Sources, targets and proxies for the transfer tests."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import torch

from keepstep.wire.messages import PROTOCOL_VERSION, PeerHello
from keepstep.wire.transport.bulk import BulkConnection
from keepstep.wire.transport.dial import dial
from keepstep.wire.transport.listener import ThreadedListener
from keepstep.worker.tensors.buffers import view
from keepstep.worker.transfer import (
    Received,
    StateServer,
    TensorSpec,
    TransferManifest,
    receive,
)
from keepstep.worker.transfer.client import CONNECT_TIMEOUT_S
from keepstep.worker.transfer.protocol import CHUNK_BYTES
from tests.prefork.commands import WITH_TORCH

TOKEN, KEY = "secret", "generation 2"
DYING = Path(__file__).with_name("dying_source.py")
SIZES = (3, CHUNK_BYTES, 0, 2 * CHUNK_BYTES + 4321, 20_000, 5 * CHUNK_BYTES)


def make_state(seed: int = 0) -> list[torch.Tensor]:
    generator = torch.Generator().manual_seed(seed)
    return [torch.randint(0, 256, (size,), dtype=torch.uint8, generator=generator) for size in SIZES]


def manifest_of(state: Sequence[torch.Tensor], values: bytes = b"values") -> TransferManifest:
    specs = [
        TensorSpec(f"t{index}", "uint8", tuple(tensor.shape), tensor.nbytes)
        for index, tensor in enumerate(state)
    ]
    return TransferManifest(tensors=tuple(specs), values=values, step=7, lineage="ab" * 16)


def offer(server: StateServer, key: str = KEY) -> None:
    state = make_state()
    server.offer(key, manifest_of(state), [view(tensor) for tensor in state])


@contextlib.contextmanager
def serving(host: str = "127.0.0.1", key: str = KEY, **options: Any) -> Iterator[StateServer]:
    server = StateServer(host, TOKEN, **options)
    offer(server, key)
    try:
        yield server
    finally:
        server.close()


def copy(
    sources: Sequence[str],
    *,
    token: str = TOKEN,
    key: str = KEY,
    deadline_s: float = 20.0,
    stall_s: float = 5.0,
    cancelled: threading.Event | None = None,
    tls: ssl.SSLContext | None = None,
) -> tuple[Received, list[torch.Tensor]]:
    state = [torch.zeros(size, dtype=torch.uint8) for size in SIZES]
    views = [view(tensor) for tensor in state]
    event = cancelled or threading.Event()
    try:
        received = receive(
            sources,
            token,
            key,
            manifest_of(state),
            views,
            deadline_s,
            event,
            stall_s=stall_s,
            tls=tls,
        )
        return received, state
    finally:
        assert_no_later_writes(state)


def assert_no_later_writes(state: Sequence[torch.Tensor]) -> None:
    """A stream that was still connecting may outlive the transfer, but must exit without writing."""
    left = [thread for thread in threading.enumerate() if thread.name.startswith("keepstep-transfer-in")]
    if not left:
        return
    received = [tensor.clone() for tensor in state]
    for tensor in state:
        tensor.zero_()
    for thread in left:
        thread.join(CONNECT_TIMEOUT_S + 1)
        assert not thread.is_alive(), "a thread may still write into the target's memory"
    assert not any(tensor.any() for tensor in state), "a thread wrote after the transfer had ended"
    for tensor, before in zip(state, received, strict=True):
        tensor.copy_(before)


def matches_source(state: Sequence[torch.Tensor]) -> bool:
    return all(map(torch.equal, state, make_state()))


@contextlib.contextmanager
def source_process(chunks_until_death: int) -> Iterator[tuple[str, subprocess.Popen[str]]]:
    """Start a source process that sends `chunks_until_death` chunks and then kills itself."""
    command, pipe = [sys.executable, str(DYING), str(chunks_until_death)], subprocess.PIPE
    with subprocess.Popen(
        command, stdin=pipe, stdout=pipe, text=True, env={**os.environ, **WITH_TORCH}
    ) as process:
        try:
            assert process.stdout is not None
            yield process.stdout.readline().strip(), process
        finally:
            process.kill()


def connect(address: str) -> socket.socket:
    """Return an authenticated connection to a source."""
    hello = PeerHello(version=PROTOCOL_VERSION, node="", to=address, role="transfer")
    return dial(hello, TOKEN, None, lambda sock: None, 10.0)


@contextlib.contextmanager
def listening(serve: Callable[[BulkConnection, PeerHello], None]) -> Iterator[str]:
    """Run a listener that authenticates targets as a source does."""
    listener = ThreadedListener(
        "127.0.0.1", TOKEN, "transfer", serve, tls=None, hello_timeout_s=60.0, max_connections=64
    )
    try:
        yield listener.address
    finally:
        listener.close(0.0)


def proxy(address: str, corrupt: Callable[[bytearray], None]) -> contextlib.AbstractContextManager[str]:
    """Run a proxy that has the token, and passes each block from the source through `corrupt`."""

    def pump(
        source: socket.socket, target: socket.socket, change: Callable[[bytearray], None] | None
    ) -> None:
        with contextlib.suppress(OSError):
            while data := bytearray(source.recv(1 << 16)):
                if change is not None:
                    change(data)
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def serve(near: BulkConnection, hello: PeerHello) -> None:
        with connect(address) as far:
            far.settimeout(60.0)
            threading.Thread(target=pump, args=(near.socket, far, None), daemon=True).start()
            pump(far, near.socket, corrupt)

    return listening(serve)


def stay_silent(peer: socket.socket) -> None:
    """Send nothing until the peer disconnects."""
    while peer.recv(4096):
        pass


def slowly(data: bytearray) -> None:
    time.sleep(0.002)


def fake_source(behave: Callable[[socket.socket], object]) -> contextlib.AbstractContextManager[str]:
    """Run a source that accepts the handshake and request, and then calls `behave`."""

    def serve(connection: BulkConnection, hello: PeerHello) -> None:
        if json.loads(connection.receive_frame())["op"] == "stream":
            connection.send_frame(b'{"ready": true}')
        behave(connection.socket)

    return listening(serve)
