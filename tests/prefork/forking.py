"""What a process does that has imported what others need: it forks one for each command that it is handed.

Each is a process of its own all the same, with its own environment, output, signals and exit status.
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

from keepstep.trainer import forkserver
from keepstep.trainer.runtime.forked_exit import keep_inherited, work_and_end

MOST_BYTES = 1 << 20


def visitors(door: socket.socket) -> Iterator[socket.socket]:
    """Whoever comes, until all who use this process are gone: its stdin ends then."""
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # whoever waited for the first word reads no other
    while True:
        ready, _, _ = select.select([door, sys.stdin.fileno()], [], [])
        if door not in ready:
            return
        yield door.accept()[0]


def fork_commands(path: str) -> NoReturn:
    """Serve at this socket; in each forked process, be the command."""
    gc.collect()
    gc.freeze()
    inherited = keep_inherited()
    python, *words = _serve(path)
    work_and_end(lambda: forkserver.run([python, "-u", *words]), inherited)


def _serve(path: str) -> list[str]:
    """Fork twice for each visitor: one stays and tells how the command has ended. Returns in the command's process."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as door:
        door.bind(path)
        door.listen(64)
        print("ready", flush=True)
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        for visitor in visitors(door):
            if os.fork() == 0:
                break
            visitor.close()
        else:
            os._exit(0)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    data, descriptors, _, _ = socket.recv_fds(visitor, MOST_BYTES, 3)
    if not data:  # the visitor was ended before it said anything
        os._exit(0)
    order = json.loads(data)
    pid = os.fork()
    if pid == 0:
        visitor.close()
        _become(order, descriptors)
        return list(order["command"])
    for descriptor in descriptors:
        os.close(descriptor)
    with contextlib.suppress(OSError):  # nobody wants to know any more
        visitor.send(str(pid).encode())
        visitor.send(str(os.waitpid(pid, 0)[1]).encode())
    os._exit(0)


def _become(order: dict[str, Any], descriptors: list[int]) -> None:
    if order["session"]:
        os.setsid()
    os.chdir(order["directory"])
    for number, descriptor in enumerate(descriptors):
        os.dup2(descriptor, number)
        os.close(descriptor)
    sys.stdin, sys.stdout = os.fdopen(0, closefd=False), os.fdopen(1, "w", closefd=False)
    sys.stderr = os.fdopen(2, "w", buffering=1, errors="backslashreplace", closefd=False)
    os.environ.clear()
    os.environ.update(order["environment"])
    forkserver.show_as(order["command"], order["environment"])
