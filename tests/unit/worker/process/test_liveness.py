"""Liveness sockets reveal a killed process long before the kernel reports its exit."""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

from keepstep.agent.workers import pidfd
from keepstep.agent.workers.liveness import detect_fatal_signal

HEAVY_BYTES = 1 << 30
HEAVY = f"""
import sys, time
from keepstep.worker.process import liveness
liveness.LivenessSockets(sys.argv[1], b"hello")
memory = bytearray({HEAVY_BYTES})
memory[::4096] = bytes(len(memory[::4096]))  # touch each page so that the kernel allocates it
print("ready", flush=True)
while True:
    pass
"""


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
            assert not select.select(connections, [], [], 0.1)[0]
            assert asyncio.run(detect_fatal_signal(heavy.pid)) is None, "the process is still alive"

            gone = pidfd.open_process(heavy.pid)
            killed_s = time.monotonic()
            heavy.kill()
            assert select.select(connections, [], [], 10)[0]
            assert not select.select([gone], [], [], 0)[0], "invalid test: the process has already exited"
            assert asyncio.run(detect_fatal_signal(heavy.pid)) == signal.SIGKILL
            detected_s = time.monotonic() - killed_s
            select.select([gone], [], [], 10)
            print(f"felt after {detected_s:.4f} s, gone after {time.monotonic() - killed_s:.4f} s")
            os.close(gone)
        assert asyncio.run(detect_fatal_signal(heavy.pid)) is None, "the process no longer exists"
        for connection in connections:
            connection.close()


def test_liveness_sockets_reconnect_without_leaking_descriptors(tmp_path: Path) -> None:
    path, code = (
        tmp_path / "agent",
        "import sys, time; from keepstep.worker.process import liveness; ",
    )
    code += "liveness.RETRY_S = 0.01; liveness.LivenessSockets(sys.argv[1], b'hello'); print(flush=True); time.sleep(60)"
    with subprocess.Popen([sys.executable, "-c", code, str(path)], stdout=subprocess.PIPE) as worker:
        assert worker.stdout is not None and worker.stdout.readline() == b"\n"
        time.sleep(0.3)  # a few dozen attempts
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as agent:
            agent.bind(str(path))
            agent.listen()
            agent.settimeout(30)
            for _ in range(4):  # two at a time
                agent.accept()[0].close()
        tables = [len(os.listdir(table)) for table in Path(f"/proc/{worker.pid}/task").glob("*/fd")]
        assert len(tables) == 3 and sorted(tables)[:2] <= [1, 1], tables
        worker.kill()


def test_agent_restart_triggers_immediate_reconnect(tmp_path: Path) -> None:
    path, code = (
        tmp_path / "agent",
        "import sys; from keepstep.worker.process import liveness; liveness.RETRY_S = 600.0; ",
    )
    code += "held = liveness.LivenessSockets(sys.argv[1], b'hello')\nfor _ in sys.stdin: held.reconnect_now()"
    command = [sys.executable, "-c", code, str(path)]
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as agent:
        agent.bind(str(path))
        agent.listen()
        agent.settimeout(0.2)
        with subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0) as worker:
            assert worker.stdin is not None
            for _ in range(2):  # each time they are closed, and reconnect when notified
                connections: list[socket.socket] = []
                deadline_s = time.monotonic() + 60
                while len(connections) < 2:
                    assert time.monotonic() < deadline_s, "no liveness socket"
                    worker.stdin.write(b"\n")
                    with contextlib.suppress(TimeoutError):
                        connections.append(agent.accept()[0])
                for connection in connections:
                    connection.close()
            worker.kill()
