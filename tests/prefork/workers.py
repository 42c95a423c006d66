"""One process for all jobs of a test session, from which their fork servers are forked: torch is imported once.

`python -m tests.prefork.workers SOCKET MODULES`. A job's fork server (`keepstep run --preload`) hands its end of the agent's
socket and its network over as soon as it starts (sitecustomize.py beside this file), and merely waits from then on.
Single scripts of tests are forked from a copy of this process, at SOCKET + SCRIPTS.
"""

from __future__ import annotations

import gc
import importlib
import os
import signal
import socket
import sys

from keepstep.trainer import forkserver
from tests.prefork.forking import fork_commands, visitors
from tests.support.namespaces import enter_network

SCRIPTS = "-scripts"


def main(path: str, modules: str) -> None:
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # nobody asks how a fork server has ended
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as door:
        door.bind(path)
        door.listen(64)  # who comes early waits
        for name in (*modules.split(","), *forkserver.OWN, "torch.utils.data", "torch.distributed.fsdp"):
            importlib.import_module(name)
        gc.collect()
        gc.freeze()
        if os.fork() == 0:
            door.close()
            fork_commands(path + SCRIPTS)
        for visitor in visitors(door):
            wanted, [agent, network], _, _ = socket.recv_fds(visitor, 4096, 2)
            if os.fork() == 0:
                door.close()
                with open(os.devnull) as nothing:
                    os.dup2(nothing.fileno(), sys.stdin.fileno())
                enter_network(network)
                os.close(network)
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                os.setsid()
                # `visitor` stays open until this process ends: by that the one that came knows.
                forkserver.main(socket.socket(fileno=agent), wanted.decode())
                return
            os.close(agent)
            os.close(network)
            visitor.close()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2])
