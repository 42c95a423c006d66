"""The prefork server loop, which forks one process per requested command.

Each process has its own environment, standard streams, signals and exit status.
"""

from __future__ import annotations

import contextlib
import gc
import json
import os
import select
import signal
import socket
import sys
from collections.abc import Iterator
from typing import Any, NoReturn

from keepstep.worker.process import script_runner
from keepstep.worker.process.forked_exit import keep_inherited, run_and_exit
from keepstep.worker.process.heap import freeze_inherited

MAX_REQUEST_BYTES = 1 << 20


def accept_clients(listener: socket.socket) -> Iterator[socket.socket]:
    """Yield client connections until stdin closes, which happens when the last user has exited."""
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # the parent reads only the "ready" line
    while True:
        ready, _, _ = select.select([listener, sys.stdin.fileno()], [], [])
        if listener not in ready:
            return
        yield listener.accept()[0]


def fork_commands(path: str) -> NoReturn:
    """Serve requests on the socket at `path`, and run each command in a forked process."""
    gc.collect()
    freeze_inherited()
    inherited = keep_inherited()
    python, *args = _serve(path)
    run_and_exit(lambda: script_runner.run([python, "-u", *args]), inherited)


def _serve(path: str) -> list[str]:
    """Fork twice per client: a monitor that reports the exit status, and the command. Returns in the latter."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(path)
        listener.listen(64)
        print("ready", flush=True)
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        for client in accept_clients(listener):
            if os.fork() == 0:
                break
            client.close()
        else:
            os._exit(0)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    data, descriptors, _, _ = socket.recv_fds(client, MAX_REQUEST_BYTES, 3)
    if not data:  # the client exited before sending a request
        os._exit(0)
    request = json.loads(data)
    pid = os.fork()
    if pid == 0:
        client.close()
        _apply_request(request, descriptors)
        return list(request["command"])
    for descriptor in descriptors:
        os.close(descriptor)
    with contextlib.suppress(OSError):  # the client has disconnected
        client.send(str(pid).encode())
        client.send(str(os.waitpid(pid, 0)[1]).encode())
    os._exit(0)


def _apply_request(request: dict[str, Any], descriptors: list[int]) -> None:
    if request["session"]:
        os.setsid()
    os.chdir(request["directory"])
    for number, descriptor in enumerate(descriptors):
        os.dup2(descriptor, number)
        os.close(descriptor)
    sys.stdin, sys.stdout = os.fdopen(0, closefd=False), os.fdopen(1, "w", closefd=False)
    sys.stderr = os.fdopen(2, "w", buffering=1, errors="backslashreplace", closefd=False)
    os.environ.clear()
    os.environ.update(request["environment"])
    script_runner.set_proc_cmdline(request["command"], request["environment"])
