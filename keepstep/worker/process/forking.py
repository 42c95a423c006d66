"""The loop of a fork server, and the set-up of its children. See `keepstep.wire.forking`. Must not import torch."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import select
import socket
import sys
from collections.abc import Mapping
from typing import NamedTuple, NoReturn

from keepstep.core.launch import BOOTSTRAP_VARIABLE
from keepstep.wire.forking import MAX_DESCRIPTORS, MAX_MESSAGE_BYTES, ForkChannel, ForkOrder, socket_pair
from keepstep.worker.process.script_runner import set_proc_cmdline

_REAP_POLL_MS = 100

#: In a forked spare of transparent mode, the connection over which it has its drills forked.
own_server: ForkChannel | None = None


class ForkedChild(NamedTuple):
    """A child that is set up. Those that a spare has asked for are drills, and the agent's are workers."""

    order: ForkOrder
    is_worker: bool


def report(agent: socket.socket, **message: object) -> None:
    """Tell the agent how the imports have ended, or exit if it has stopped meanwhile."""
    try:
        agent.send(json.dumps(message).encode())
    except ConnectionError:
        os._exit(0)


def serve(agent: socket.socket) -> ForkedChild:
    """Answer requests, and return only in a child. The server exits when the agent disconnects."""
    children: dict[socket.socket, set[int]] = {agent: set()}  # by client
    released: set[int] = set()
    while True:
        released = {pid for pid in released if os.waitpid(pid, os.WNOHANG)[0] == 0}
        if (client := _next_client(list(children), _REAP_POLL_MS if released else None)) is None:
            continue
        data, descriptors = _receive(client)
        if not data:
            if client is agent:
                os._exit(0)
            released |= children.pop(client)
            client.close()
            continue
        match json.loads(data):
            case {"release": pid} if pid in children[client]:
                children[client].remove(pid)
                released.add(pid)
            case {"status": pid}:
                _send_status(pid, socket.socket(fileno=descriptors[0]))
            case {"fork": _}:
                link = socket.socket(fileno=descriptors[0])
                server_end, child_end = socket_pair()
                with link, child_end:
                    try:
                        pid = os.fork()
                    except OSError:  # the client sees its socket close
                        server_end.close()
                        continue
                    if pid == 0:
                        for connection in (*children, server_end):
                            connection.close()
                        return ForkedChild(_await_order(link, child_end), is_worker=client is agent)
                children[client].add(pid)
                children[server_end] = set()


def _next_client(clients: list[socket.socket], timeout_ms: int | None) -> socket.socket | None:
    poller = select.poll()
    for client in clients:
        poller.register(client, select.POLLIN)
    ready = dict(poller.poll(timeout_ms))
    return next((client for client in clients if client.fileno() in ready), None)


def _receive(connection: socket.socket) -> tuple[bytes, list[int]]:
    """Return a message with its descriptors. It is empty if the other end has closed."""
    try:
        data, descriptors, _, _ = socket.recv_fds(connection, MAX_MESSAGE_BYTES, MAX_DESCRIPTORS)
    except ConnectionError:
        return b"", []
    return data, descriptors


def _send_status(pid: int, link: socket.socket) -> None:
    with link, contextlib.suppress(OSError):
        if ended := os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            link.send(b"%d" % (ended.si_status if ended.si_code == os.CLD_EXITED else -ended.si_status))


def _await_order(link: socket.socket, server: socket.socket) -> ForkOrder:
    """Greet the client, and become the process that it orders. Closes both sockets."""
    global own_server
    os.setsid()
    with contextlib.suppress(OSError):
        link.send(b"%d" % os.getpid())
    data, received = _receive(link)
    if not data:
        os._exit(0)
    message = json.loads(data)
    order = ForkOrder(**message["order"])
    # The descriptors that are open here may have the numbers that the order assigns.
    first_free = max(message["numbers"]) + 1
    link = socket.socket(fileno=_move(link.detach(), first_free))
    if order.environment.get(BOOTSTRAP_VARIABLE) == "spare":
        own_server = ForkChannel(socket.socket(fileno=_move(server.detach(), first_free)))
    server.close()
    moved = [_move(descriptor, first_free) for descriptor in received]
    with link:
        try:
            _set_up(order, dict(zip(message["numbers"], moved, strict=True)))
        except OSError as error:
            if order.fallback is not None:
                start_normally(order, str(error))
            link.send(str(error).encode())
            os._exit(1)
    return order


def _move(descriptor: int, at_least: int) -> int:
    moved = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, at_least)
    os.close(descriptor)
    return moved


def _set_up(order: ForkOrder, descriptors: Mapping[int, int]) -> None:
    """Raises OSError, but only after the descriptors are in place."""
    in_use = [number for number in descriptors if number > 2 and os.path.lexists(f"/proc/self/fd/{number}")]
    for number, descriptor in descriptors.items():
        os.dup2(descriptor, number)
        os.close(descriptor)
    if in_use:
        raise OSError(f"a library in the fork server uses file descriptor {in_use[0]}")
    os.chdir(order.directory or ".")
    if order.cpus:
        os.sched_setaffinity(0, order.cpus)
    for name in os.environ.keys() - order.environment.keys():
        del os.environ[name]
    os.environ.update(order.environment)
    set_proc_cmdline(order.command, order.environment)
    # As in a worker that was not forked. The sandbox looks there for the directories that the script may write to.
    sys.argv = ["-c", *order.command]
    _reseed_torch()


def _reseed_torch() -> None:
    """Draw a seed as a new interpreter does, or the ranks of an unseeded script would all sample the same batches."""
    generator = sys.modules["torch"].default_generator
    # PyTorch draws 64 bits. A small seed was chosen by a preloaded module, as it would be in every rank.
    if generator.initial_seed() >= 1 << 32:
        generator.seed()


def start_normally(order: ForkOrder, reason: str) -> NoReturn:
    """Replace this child by a new interpreter, which keeps its PID, session and assigned descriptors."""
    assert order.fallback is not None
    with contextlib.suppress(OSError):  # the log's disk may be full
        print(
            f"keepstep: starting a new interpreter instead of a fork: {reason}", file=sys.stderr, flush=True
        )
    os.chdir(order.directory or ".")
    os.execve(order.fallback[0], order.fallback, order.environment)
