"""Every Python that a test starts spends less on looking for garbage, and a job's fork server need not import torch.

Importing torch makes a million objects that live to the end. With Python's own setting the collector looks through
them many times (0.4 s of a worker's 3.3 s of CPU) and once more at exit (0.7 s). Tests put this folder on PYTHONPATH;
garbage is collected during training as before, only at a coarser grain. The import itself (3 s of CPU) is done once for a
test session, by nursery.py beside this file; for torchrun's workers and `keepstep doctor`, too.
"""

from __future__ import annotations

import atexit
import gc
import os
import sys

THRESHOLD = 10_000
FORK_SERVER = "keepstep.trainer.forkserver"
PIECES = "keepstep.trainer.torch_compat"  # what `keepstep doctor` asks
FORKED_FROM = {FORK_SERVER, "tests.prefork.workers", "tests.prefork.commands"}


def _leave_it_to_the_nursery(path: str) -> None:
    """This process is a job's fork server: another one, with everything imported, takes its socket and its work."""
    import socket

    number, modules = sys.orig_argv[-2:]
    with (
        socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as nursery,
        open("/proc/self/ns/net") as network,
    ):
        nursery.connect(path)
        socket.send_fds(nursery, [modules.encode()], [int(number), network.fileno()])
        os.close(int(number))
        nursery.recv(1)  # ends with that process
    os._exit(0)


def _stand_for_a_fork(path: str) -> None:
    """One with everything imported does this process's work, and this one ends alike."""
    import json
    import signal
    import socket

    python, *words = sys.orig_argv
    order = {
        "command": [python, *(words[1:] if words[0] == "-u" else words)],
        "environment": dict(os.environ),
        "directory": os.getcwd(),
        "session": False,
    }
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as scripts:
        scripts.connect(path)
        socket.send_fds(scripts, [json.dumps(order).encode()], [0, 1, 2])
        pid = int(scripts.recv(64))
        signal.signal(signal.SIGTERM, lambda number, _: os.kill(pid, number))
        code = os.waitstatus_to_exitcode(int(scripts.recv(64)))
    if code < 0:
        signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)


gc.set_threshold(THRESHOLD, 10, 10)
# Forked workers look for the garbage of their script alone.
if not FORKED_FROM & set(sys.orig_argv):
    atexit.register(gc.freeze)
if nursery := os.environ.get("TEST_NURSERY"):
    if FORK_SERVER in sys.orig_argv:
        _leave_it_to_the_nursery(nursery)
    elif PIECES in sys.orig_argv or (
        "TORCHELASTIC_RUN_ID" in os.environ
        and "KEEPSTEP_WORKER" not in os.environ
        and sys.orig_argv[1] == "-u"
    ):
        _stand_for_a_fork(f"{nursery}-scripts")
