"""A prefork server that imports torch once per test session and forks each job's fork server.

Run as `python -m tests.prefork.workers SOCKET MODULES`. On start-up, a job's fork server (`keepstep run
--preload`) passes its agent socket and network namespace here and then only waits (see sitecustomize.py). A
copy of this process serves standalone test scripts at SOCKET + SCRIPTS.
"""

from __future__ import annotations

import gc
import importlib
import os
import signal
import socket
import sys

from keepstep.worker import forkserver
from keepstep.worker.process.heap import freeze_inherited
from tests.prefork.forking import accept_clients, fork_commands
from tests.support.namespaces import enter_network

SCRIPTS = "-scripts"


def main(path: str, modules: str) -> None:
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the fork servers' exit statuses are not needed
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(path)
        listener.listen(64)  # early clients queue during the imports
        for name in (
            *modules.split(","),
            forkserver.MODEL_AWARE_API,
            "torch.utils.data",
            "torch.distributed.fsdp",
        ):
            importlib.import_module(name)
        forkserver.preload_keepstep()
        gc.collect()
        freeze_inherited()
        if os.fork() == 0:
            listener.close()
            fork_commands(path + SCRIPTS)
        for client in accept_clients(listener):
            wanted, [agent, network], _, _ = socket.recv_fds(client, 4096, 2)
            if os.fork() == 0:
                listener.close()
                with open(os.devnull) as nothing:
                    os.dup2(nothing.fileno(), sys.stdin.fileno())
                enter_network(network)
                os.close(network)
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                os.setsid()
                # `client` stays open until this process exits, which is how the client detects the exit.
                forkserver.main(socket.socket(fileno=agent), wanted.decode())
                return
            os.close(agent)
            os.close(network)
            client.close()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2])
