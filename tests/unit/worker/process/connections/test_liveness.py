"""Liveness sockets reveal a killed process long before the kernel reports its exit."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from keepstep.agent.workers import pidfd
from keepstep.agent.workers.liveness import detect_fatal_signal
from tests.support.polling import readable

HEAVY_BYTES = 1 << 30
HEAVY = f"""
import sys, time
from keepstep.worker.process.connections import liveness
liveness.LivenessSockets(sys.argv[1], b"hello")
memory = bytearray({HEAVY_BYTES})
memory[::4096] = bytes(len(memory[::4096]))  # touch each page so that the kernel allocates it
print("ready", flush=True)
while True:
    pass
"""


@pytest.mark.slow
def test_liveness_socket_closes_before_killed_process_is_freed(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as agent:
        agent.bind(str(tmp_path / "agent"))
        agent.listen()
        agent.settimeout(30)
        command = [sys.executable, "-c", HEAVY, str(tmp_path / "agent")]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as heavy:
            connections = [agent.accept()[0] for _ in range(2)]
            assert all(len(connection.recv(64)) > len(b"hello") for connection in connections)
            assert heavy.stdout is not None and heavy.stdout.readline() == b"ready\n"
            assert not readable(connections, 0.1)
            assert asyncio.run(detect_fatal_signal(heavy.pid)) is None, "the process is still alive"

            gone = pidfd.open_process(heavy.pid)
            killed_s = time.monotonic()
            heavy.kill()
            assert readable(connections, 10)
            assert not readable([gone], 0), "invalid test: the process has already exited"
            assert asyncio.run(detect_fatal_signal(heavy.pid)) == signal.SIGKILL
            detected_s = time.monotonic() - killed_s
            readable([gone], 10)
            print(f"felt after {detected_s:.4f} s, gone after {time.monotonic() - killed_s:.4f} s")
            os.close(gone)
        assert asyncio.run(detect_fatal_signal(heavy.pid)) is None, "the process no longer exists"
        for connection in connections:
            connection.close()


RECONNECTING = """
import gc, os, sys, time
from keepstep.worker.process.connections import liveness
blind = []
gc.callbacks.append(lambda *_: os.path.exists("/proc/thread-self/fd/2") or blind.append(True))
gc.set_threshold(1)
held = liveness.LivenessSockets(sys.argv[1], b"hello")
while print(len(blind), flush=True) or sys.stdin.readline():
    held.reconnect_now()
"""


@pytest.fixture
def reconnect(tmp_path: Path):
    """Yield a function that has a worker reconnect. It returns the collections without stderr, and the sockets."""
    command = [sys.executable, "-c", RECONNECTING, str(tmp_path / "agent")]
    with (
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as worker,
        socket.socket(socket.AF_UNIX) as agent,
        contextlib.ExitStack() as accepted,
    ):
        assert worker.stdout.readline()  # it has found no agent
        agent.bind(command[-1])
        agent.listen()
        agent.settimeout(30)

        def call():
            worker.stdin.write(b"\n")
            connections = [accepted.enter_context(agent.accept()[0]) for _ in range(2)]
            assert all(connection.recv(64).endswith(b"hello") for connection in connections)
            return int(worker.stdout.readline()), connections

        yield call


def test_reconnect_closes_the_earlier_sockets(reconnect) -> None:
    (_, earlier), (_, later) = reconnect(), reconnect()
    assert all(readable([connection], 30) for connection in earlier)
    assert not readable(later, 0.1)


@pytest.mark.slow
def test_garbage_is_never_collected_with_a_private_descriptor_table(reconnect) -> None:
    for _ in range(20):
        blind_collections, connections = reconnect()
        assert blind_collections == 0
        for connection in connections:
            connection.close()
